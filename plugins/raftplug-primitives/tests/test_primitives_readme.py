"""Tests for the manual's quick start, the lock commands and the demo, with real processes and a real server."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys

import pytest
from raftplug_primitives import Election, Lock

from raftplug import Client
from raftplug.errors import InvalidArgument
from support.dev import dev
from support.manual import section

pytestmark = pytest.mark.process

EXAMPLES = section("primitives.md")
WORKER = """
import sys
import threading
import time
from raftplug import Client
from raftplug_primitives import Election, Lock

with Client(sys.argv[1], "primitives") as client:
    lock = Lock(client, "report", ttl=1)
    lock.acquire()
    print(lock.is_held(), lock.token, flush=True)
    sys.stdin.readline()
    print(lock.is_held(), lock.token, flush=True)
"""


def blocks(language):
    return "".join(re.findall(rf"^```{language}\n(.*?)^```$", EXAMPLES, re.MULTILINE | re.DOTALL))


@pytest.fixture(scope="module")
def cluster():
    with dev("--nodes", "1") as running:
        yield running


@pytest.fixture
def url(cluster):
    return cluster.redis


@pytest.mark.slow
@pytest.mark.every_commit
def test_the_quick_start_runs_as_printed(cluster, tmp_path, capsys):
    assert "\nreport " in cluster.shell(blocks("sh"), tmp_path)
    for _ in range(2):
        exec(cluster.localized(blocks("python")), {})  # noqa: S102
    first, second = map(int, re.findall(r"token (\d+)", capsys.readouterr().out))
    assert first < second


@pytest.mark.slow
def test_lock_and_election_errors_name_the_groups_state_machine_if_it_is_the_wrong_one(url):
    with Client(url, "default") as client:
        for call in (Lock(client, "a").acquire, Lock(client, "a").locked, Election(client, "a").observe().__next__):
            with pytest.raises(InvalidArgument, match="group runs the state machine 'kv'"):
                call()


@pytest.mark.slow
@pytest.mark.every_commit
def test_a_paused_process_knows_that_it_lost_its_lock(url: str) -> None:
    command = [sys.executable, "-c", WORKER, url]
    with Client(url, "primitives") as client, subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as worker:
        assert worker.stdin is not None and worker.stdout is not None
        is_held, first = worker.stdout.readline().split()
        assert is_held == "True"
        worker.send_signal(signal.SIGSTOP)
        with Lock(client, "report") as lock:
            worker.send_signal(signal.SIGCONT)
            worker.stdin.write("\n")
            worker.stdin.flush()
            assert worker.stdout.readline().split() == ["False", first]
            assert lock.token > int(first)


@pytest.mark.slow
def test_lock_ls_info_and_run_and_election_ls_work_against_a_cluster(url: str) -> None:
    def raftplug(*words: str) -> subprocess.CompletedProcess[str]:
        command = [
            sys.executable,
            "-m",
            "raftplug",
            words[0],
            words[1],
            "--redis",
            url,
            "--group",
            "primitives",
            *words[2:],
        ]
        return subprocess.run(command, capture_output=True, text=True, timeout=60)

    with Client(url, "primitives") as client:
        report = Lock(client, "report", holder="worker 1")
        with report:
            assert "worker 1" in raftplug("lock", "ls").stdout
            assert raftplug("lock", "info", "report").stdout.split()[:7:6] == ["STATE", "worker"]
            refused = raftplug("lock", "run", "--wait", "0", "report", "--", "true")
            assert (refused.returncode, "'report' is held by worker 1" in refused.stderr) == (1, True)
        done = raftplug("lock", "run", "report", "--", "sh", "-c", "echo $RAFTPLUG_LOCK_TOKEN; exit 7")
        assert done.returncode == 7 and int(done.stdout) > 0
        with Election(client, "scheduler", "address 1"):
            assert json.loads(raftplug("election", "ls", "--json").stdout)["result"][0]["value"] == "address 1"


@pytest.mark.slow
def test_demo_loses_an_update_with_a_redis_lock_but_not_with_raftplug() -> None:
    command = [sys.executable, "-m", "raftplug", "primitives", "demo", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    runs = json.loads(done.stdout)
    assert {kind: run["balance"] for kind, run in runs.items()} == {"redis": 1, "raftplug": 2}, done.stderr
    whats = [event["what"] for event in runs["raftplug"]["events"]]
    assert whats == ["holds", "paused", "holds", "wrote", "refused", "holds", "wrote"]
