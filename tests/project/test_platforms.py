"""Tests behavior that differs between operating systems and Python versions.  macOS and Windows are simulated."""

import errno
import fcntl
import os
import runpy
import select
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import raftplug
from raftplug import facade
from raftplug import system as syncs
from raftplug.machine import machine_factory
from support.servers import Sum

F_FULLFSYNC = 51
PLATFORMS = Path(__file__).parents[1] / "platforms"


@pytest.fixture
def system(monkeypatch):
    """Return a function that simulates a system without Linux's sync calls, and returns a list that records syncs."""

    def imitate(full=True, error=0):
        calls = []

        def control(descriptor, command):
            calls.append(command)
            if error:
                raise OSError(error, os.strerror(error))

        for name in ("fdatasync", "posix_fallocate", "posix_fadvise"):
            monkeypatch.delattr(os, name, raising=False)
        monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
        monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC if full else None, raising=False)
        monkeypatch.setattr(syncs, "fcntl", SimpleNamespace(**{**vars(fcntl), "fcntl": control}))
        found = runpy.run_path(syncs.__file__)
        for name in ("_FULL", "_HAS_DATA_SYNC"):
            monkeypatch.setattr(syncs, name, found[name])
        return calls

    return imitate


class Length(Sum):
    def apply_transition(self, transition):
        return super().apply_transition(len(transition))


@pytest.mark.slow_cases
@pytest.mark.parametrize(("full", "call"), [(True, F_FULLFSYNC), (False, "fsync")])
def test_node_syncs_with_f_fullfsync_if_available_and_otherwise_with_fsync(system, full, call, tmp_path):
    calls = system(full)
    options = {"peers": ["n1"], "url": f"memory://{tmp_path}", "data_dir": tmp_path / "n1"}
    with raftplug.Node("n1", state_machine=Length(), bootstrap=True, **options) as node:
        for _ in range(40):
            before = len(calls)
            node.propose(bytes(500_000), timeout=60).result()
            assert len(calls) > before
    with raftplug.Node("n1", state_machine=Length(), **options) as node:
        assert node.propose(b"x", timeout=60).result() == 20_000_001
    assert set(calls) == {call}


def test_sync_data_falls_back_to_fsync_if_f_fullfsync_is_unsupported(system):
    calls = system(error=errno.ENOTSUP)
    syncs.sync_data(-1)
    assert calls == [F_FULLFSYNC, "fsync"]


def test_sync_data_raises_an_io_error_of_f_fullfsync_without_trying_fsync(system):
    calls = system(error=errno.EIO)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        syncs.sync_data(-1)
    assert calls == [F_FULLFSYNC]


@pytest.mark.slow
@pytest.mark.process
def test_simulated_windows_imports_modules_and_runs_test_clusters_but_refuses_data_dirs():
    path = os.pathsep.join(filter(None, [str(PLATFORMS / "windows"), os.environ.get("PYTHONPATH")]))
    command = ["env", f"PYTHONPATH={path}", "RAFTPLUG_CORE=python", sys.executable, PLATFORMS / "windows_program.py"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_select_fallback_reports_the_same_events_as_poll(monkeypatch):
    ours, theirs = socket.socketpair()
    polls = [syncs.poll()]
    monkeypatch.delattr(select, "poll")
    polls.append(syncs.poll())
    with ours, theirs:
        for has_data in (False, True):
            theirs.sendall(b"x" * has_data)
            for poll in polls:
                poll.register(ours.fileno(), 0)
            for mask in (0, syncs.POLLIN, syncs.POLLOUT, syncs.POLLIN | syncs.POLLOUT):
                ready = mask if has_data else mask & ~syncs.POLLIN
                for poll in polls:
                    poll.modify(ours.fileno(), mask)
                    assert poll.poll(0) == [(ours.fileno(), ready)] * bool(ready)
        for poll in polls:
            poll.unregister(ours.fileno())
            assert poll.poll(0) == []


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated at once before Python 3.14")
def test_annotations_may_use_names_that_are_undefined_at_run_time():
    class Stock(raftplug.Replicated):
        def __init__(self, directory: Unknown):  # noqa: F821
            pass

        @raftplug.replicated
        def add(self, count: Unknown) -> Unknown:  # noqa: F821
            return count

    def _steps(self, count: Unknown) -> Unknown[int]:  # noqa: F821
        yield

    assert Stock(None).add(count=3) == 3
    assert machine_factory.asked(Stock) == ("directory",)
    assert "count" in facade.sync(_steps).__annotations__
