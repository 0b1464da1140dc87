"""`raftplug dev`, as a process."""

import glob
import os
import re
import signal
import socket
import subprocess
import time
from types import SimpleNamespace

import pytest

from raftplug import Client
from raftplug.cli.commands.dev import _Cluster
from support.dev import COMMAND, dev
from support.ports import free_ports
from support.processes import installed, program
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.server, pytest.mark.slow]
PUT, GET = {"op": "put", "key": "a", "value": 1}, {"op": "get", "key": "a"}
PLUGIN = """
import raftplug, raftplug_kv

@raftplug.hookimpl
def raftplug_state_machines():
    return {"later": raftplug_kv.Machine, "broken": lambda: 1 / 0}
"""


def running(*selection):
    rows = subprocess.run(["ps", "-o", "pid=,stat=", *map(str, selection)], capture_output=True, text=True).stdout
    return [row.split()[0] for row in rows.splitlines() if "Z" not in row]


def refusal(*arguments):
    ports = [f"{option}=0" for option in ("--port", "--http-port") if option not in arguments]
    command = [*COMMAND[: COMMAND.index("--port")], *ports, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode and len(done.stderr.splitlines()) == 1, done.stderr
    return done.stderr


@pytest.mark.every_commit
def test_dev_restarts_a_killed_leader_and_cleans_up_on_ctrl_c():
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    command = [*program(timed_notices=False), *COMMAND[COMMAND.index("dev") :], "--restart-after", "0.1"]
    with subprocess.Popen(command, **pipes) as process:
        try:
            text = ""
            while "Ready." not in text:
                text += process.stdout.readline() or pytest.fail(text)
            assert glob.glob(re.search(r"logs +(\S+)", text)[1])
            leader, pid = re.search(r"default  machine kv  leader (n\d) \(pid (\d+)\)", text).groups()
            with Client(re.search("export RAFTPLUG_REDIS=(.*)", text)[1]) as client:
                client.propose(PUT, timeout=60)
                os.kill(int(pid), signal.SIGKILL)
                assert process.stdout.readline().startswith(f"{leader} was killed")
                assert process.stdout.readline().startswith(f"{leader} restarted")
                assert client.read(GET, timeout=60) == 1
            children = running("--ppid", process.pid)
        finally:
            process.send_signal(signal.SIGINT)
    assert process.returncode == 0 and len(children) > 3 and not running(*children)
    assert not os.path.exists(re.search(r"data +(\S+)", text)[1])


def test_dev_data_directory_survives_sigkill_and_gains_a_group_for_a_new_state_machine(tmp_path, capfd):
    data = tmp_path / "my data"
    with dev(data, "--nodes", 1) as cluster:
        with Client(cluster.redis) as client:
            client.propose(PUT, timeout=60)
        assert str(data) in refusal(data)
        children = running("--ppid", cluster.process.pid)
        cluster.process.kill()
    while running(*children):
        time.sleep(0.1)
    assert "created with --nodes 1" in refusal(data, "--nodes", 3)
    (tmp_path / "later.py").write_text(PLUGIN)
    (info := tmp_path / "later-1.dist-info").mkdir()
    (info / "METADATA").write_text("Name: later\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[raftplug]\nlater = later\n")
    with_plugin = {"PYTHONPATH": os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))}
    for env in (with_plugin, None):
        with dev(data, env=env) as cluster, Client(cluster.redis) as client:
            assert client.read(GET, timeout=60) == 1
            assert ("later" in cluster.groups) == bool(env) and "broken" not in cluster.groups
            assert capfd.readouterr().err.count("--machine later=MODULE:CLASS") == (0 if env else 1)


@pytest.mark.parametrize("option", ["--port", "--http-port"])
def test_dev_names_a_port_that_is_in_use_and_the_option_to_change_it(option):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert re.search(f"port {port}: .* {option} 0", refusal(option, port))


def test_dev_problem_polling_tolerates_unresponsive_nodes():
    with dev("--nodes", 1) as cluster, Client(cluster.redis) as client:
        client.propose(PUT, timeout=60)
        supervisor = _Cluster(None, SimpleNamespace(started={}), {}, {})
        os.kill(cluster.nodes["n1"]["pid"], signal.SIGSTOP)
        try:
            assert supervisor.new_problems(client) == []
            assert client.status(1)["groups"] == []
        finally:
            os.kill(cluster.nodes["n1"]["pid"], signal.SIGCONT)
        assert client.read(GET, timeout=60) == 1


SERVICES = """
import asyncio, raftplug, raftplug.urls

async def late(node, group, url):
    while node.leader is None:
        await asyncio.sleep(0.01)
    await asyncio.sleep(3)
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", raftplug.urls.parse(url).port)
    await server.serve_forever()

async def never(node, group, url):
    await asyncio.Event().wait()

@raftplug.hookimpl
def raftplug_services():
    return {"late": late, "never": never}
"""


@pytest.mark.parametrize("scheme", ["late", "never"])
def test_dev_waits_for_a_slow_service_to_listen_but_not_forever(tmp_path, scheme):
    (port,) = free_ports(1)
    env = {"PYTHONPATH": installed(tmp_path, "services", SERVICES)}
    with dev("--nodes", 1, "--serve", f"{scheme}://127.0.0.1:{port}", env=env), socket.socket() as caller:
        assert (caller.connect_ex(("127.0.0.1", port)) == 0) == (scheme == "late")


SLOW_TO_SAVE = """
import pathlib, time, raftplug
class Slow(raftplug.StateMachine):
    count = 0
    def apply_transition(self, transition):
        self.count += 1
    def stream_snapshot(self, index, term):
        return self.parts()
    def parts(self):
        while self.count and not pathlib.Path("go").exists():
            time.sleep(0.05)
            yield b" "
        yield b"%d" % self.count
    def load_snapshot(self, index, term, pieces):
        self.count = int(b"".join(pieces))
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_patient", [True, False])
def test_dev_shutdown_waits_for_the_final_snapshot_unless_signalled_twice(tmp_path, capfd, is_patient):
    (tmp_path / "slow.py").write_text(SLOW_TO_SAVE)
    with dev("kept", "--nodes", 1, "--machine", "slow:Slow", cwd=tmp_path) as cluster:
        cluster.shell("raftplug propose 1 --group slow")
        cluster.process.terminate()
        wait_until(lambda: "Ctrl-C again" in capfd.readouterr().err, "it says why it waits")
        if is_patient:
            (tmp_path / "go").touch()
        else:
            cluster.process.terminate()
        assert cluster.process.wait(60) == 0
    log = (tmp_path / "kept/n1.log").read_text()
    assert (log.endswith("stopped\n") and "no final snapshot" not in log) == is_patient
