"""`NodeProcesses` starts, kills, pauses and cleans up node processes, and reports why a node did not start."""

import os
import select
import signal
import subprocess
import sys

import pytest
from raftplug_kv import KV

from raftplug.errors import InvalidArgument
from raftplug.testing import NodeProcesses, processes
from support.ports import REFUSED_URL

pytestmark = [pytest.mark.server, pytest.mark.process]


@pytest.mark.slow
def test_write_survives_a_killed_and_a_paused_node_and_exit_cleans_up():
    with NodeProcesses("kv") as cluster:
        kv = KV(cluster.client, timeout=60)
        cluster.kill(killed := cluster.leader())
        kv.put(b"a", b"1")
        cluster.restart(killed)
        assert cluster.log(killed).count(": node of ") == 2
        with cluster.paused(next(id for id in cluster.nodes if id != killed)):
            assert kv.get(b"a") == b"1"
    assert all(node.process.poll() is not None for node in cluster.nodes.values())
    assert not cluster.directory.exists()


OWNER = """
import os, pathlib, signal, sys
from raftplug.testing import NodeProcesses
with NodeProcesses("kv", (), url="memory://unused", directory=pathlib.Path(sys.argv[1])) as cluster:
    for id in ("running", "paused"):
        cluster.launch(id, "600", program=["sleep"], stdin=int(sys.argv[2]))
    cluster.pause("paused")
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_running_and_paused_processes_exit_when_their_parent_is_killed(tmp_path):
    reader, writer = os.pipe()
    done = subprocess.run([sys.executable, "-c", OWNER, tmp_path, str(writer)], pass_fds=[writer], timeout=60)
    os.close(writer)
    assert done.returncode == -signal.SIGKILL
    assert select.select([reader], [], [], 60)[0], "the pipe ends with the last process that has it"
    os.close(reader)


FORKING_OWNER = """
import os, pathlib, signal, sys
from raftplug.testing import NodeProcesses
with NodeProcesses("kv", (), url="memory://unused", directory=pathlib.Path(sys.argv[1])) as cluster:
    cluster.launch("n1", "600", program=["sleep"], stdin=int(sys.argv[2]))
    os.close(int(sys.argv[2]))
    if not os.fork():
        sys.stdin.read()
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_processes_exit_when_their_parent_is_killed_even_if_its_fork_survives(tmp_path):
    reader, writer = os.pipe()
    command = [sys.executable, "-c", FORKING_OWNER, tmp_path, str(writer)]
    with subprocess.Popen(command, pass_fds=[writer], stdin=subprocess.PIPE):
        os.close(writer)
        assert select.select([reader], [], [], 60)[0], "the pipe ends with the last process that has it"
    os.close(reader)


def test_node_processes_misuse_raises_an_error_that_explains_the_fix(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "_DYING_S", 0)
    with pytest.raises(InvalidArgument, match="name of an installed"):
        NodeProcesses(KV)
    with pytest.raises(InvalidArgument, match="`with`"):
        NodeProcesses("kv").start("n1")
    with NodeProcesses("kv", (), url=REFUSED_URL, directory=tmp_path) as cluster:
        first = cluster.launch("n1", "600", program=["sleep"])
        with pytest.raises(InvalidArgument, match="already running"):
            cluster.start("n1")
        with pytest.raises(KeyError, match="running nodes"):
            cluster.kill("n1", "n9")
        assert cluster.nodes == {"n1": first}


@pytest.mark.slow
def test_a_node_that_does_not_start_is_reported_with_its_log():
    cluster = NodeProcesses("no-such-machine", ["n1"])
    with pytest.raises(AssertionError, match=r"(?s)ended with 2.*no-such-machine"), cluster:
        pass
    assert not cluster.directory.exists()
