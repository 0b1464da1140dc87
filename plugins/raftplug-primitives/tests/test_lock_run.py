"""Tests for `raftplug lock run`, above all that no process of the job outlives the lock."""

import os
import signal
import subprocess
import sys

import pytest
from raftplug_primitives import Lock, Primitives

from raftplug import Client, Node
from raftplug.transport.embedded_server import EmbeddedServer
from support.servers import PATIENCE_S
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.slow]

STUBBORN = """sh -c 'trap "" TERM; echo $$; exec sleep 100' & wait"""


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    options = {"data_dir": tmp_path_factory.mktemp("run") / "n1", "state_machine": Primitives(), "bootstrap": True}
    with EmbeddedServer() as server, Node("n1", peers=["n1"], url=server.url, **options):
        yield server.url


@pytest.fixture
def lock(url, request):
    with Client(url) as client:
        yield Lock(client, request.node.name)


@pytest.fixture
def run(url, lock):
    started = []

    def start(*words):
        command = [sys.executable, "-m", "raftplug", "lock", "run", "--redis", url, lock.name, *words]
        started.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


@pytest.mark.parametrize(
    ("number", "job", "code"),
    [
        (signal.SIGKILL, STUBBORN, -9),
        (signal.SIGSTOP, STUBBORN, 1),
        (signal.SIGTERM, "sleep 100 & echo $!; wait", 143),
        (0, "sleep 100 & echo $!; exit 7", 7),
    ],
    ids=["killed", "stopped", "terminated", "exited"],
)
@pytest.mark.every_commit
def test_lock_run_job_processes_have_ended_before_the_next_holder_gets_the_lock(run, lock, number, job, code):
    runner = run("--ttl", "3s", "--", "sh", "-c", job)
    worker = int(runner.stdout.readline())
    runner.send_signal(number)
    with lock, pytest.raises(ProcessLookupError):
        os.kill(worker, 0)
    runner.send_signal(signal.SIGCONT)
    assert runner.wait(PATIENCE_S) == code


def test_lock_run_kills_all_job_processes_when_the_lock_is_broken(run, lock):
    runner = run("--ttl", "3s", "--", "sh", "-c", STUBBORN)
    assert runner.stdout.readline() and lock.break_lock()
    assert "was lost" in runner.communicate(timeout=PATIENCE_S)[1]  # The worker has closed the pipes too.
    assert runner.returncode == 1


def test_lock_run_command_stops_waiting_and_leaves_the_lock_queue_on_sigterm(run, lock):
    with lock:
        runner = run("--ttl", "1h", "true")
        wait_until(lambda: len(lock.contenders()) == 2, "it waits")
        runner.terminate()
        assert runner.wait(PATIENCE_S) == 143 and len(lock.contenders()) == 1


def test_hold_at_least_keeps_the_lock_after_the_command_has_exited(run):
    assert run("./missing").wait(PATIENCE_S) == 127
    assert run("--hold-at-least", "1h", "--ttl", "2", "true").wait(PATIENCE_S) == 0
    assert run("--wait", "2500ms", "--conflict-exit-code", "75", "true").wait(PATIENCE_S) == 75
