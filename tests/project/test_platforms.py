"""What differs on other systems and Pythons.  The calls of macOS are imitated."""

import errno
import fcntl
import os
import runpy
import sys
from types import SimpleNamespace

import pytest

import raftplug
from raftplug import facade
from raftplug._machine import machine_factory
from raftplug._util import syncs
from support.servers import Sum

F_FULLFSYNC = 51


@pytest.fixture
def system(monkeypatch):
    """Imitate a system without Linux's calls, and return the list of its syncs."""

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
        monkeypatch.setattr(syncs, "fcntl", SimpleNamespace(fcntl=control))
        found = runpy.run_path(syncs.__file__)
        for name in ("_FULL", "_HAS_DATA_SYNC"):
            monkeypatch.setattr(syncs, name, found[name])
        return calls

    return imitate


class Length(Sum):
    def apply_transition(self, transition):
        return super().apply_transition(len(transition))


@pytest.mark.parametrize(("full", "call"), [(True, F_FULLFSYNC), (False, "fsync")])
def test_a_node_syncs_only_by_the_strongest_call_of_its_system(system, full, call, tmp_path):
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


def test_a_file_system_without_full_sync_gets_fsync(system):
    calls = system(error=errno.ENOTSUP)
    syncs.sync_data(-1)
    assert calls == [F_FULLFSYNC, "fsync"]


def test_a_failed_full_sync_is_not_covered_by_fsync(system):
    calls = system(error=errno.EIO)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        syncs.sync_data(-1)
    assert calls == [F_FULLFSYNC]


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated at once before Python 3.14")
def test_annotations_may_name_what_only_a_type_checker_imports():
    class Stock:
        def __init__(self, directory: Unknown):  # noqa: F821
            pass

        @raftplug.replicated
        def add(self, count: Unknown) -> Unknown:  # noqa: F821
            return count

    def _steps(self, count: Unknown) -> Unknown[int]:  # noqa: F821
        yield

    client = SimpleNamespace(propose=lambda request, _: Stock(None).apply_transition(request))
    assert raftplug.proxy(Stock, client).add(count=3) == 3
    assert machine_factory.asked(Stock) == ("directory",)
    assert "count" in facade.sync(_steps).__annotations__
