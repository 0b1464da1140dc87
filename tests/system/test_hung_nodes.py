"""On real nodes, code that never returns is named with its line, and the advice in `status` restores the service."""

import inspect
import re
import resource
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

import raftplug
from raftplug.testing import NodeProcesses
from support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.process]

SOURCE = """
import raftplug
from raftplug import logged

def top(name):
    while name == "cycle": pass

class Chart(raftplug.Replicated):
    count: int = 0

    @raftplug.replicated
    def write(self, name: str) -> int:
        top(name)
        self.count += 1
        return self.count

    @raftplug.replicated
    def timer(self, name: str) -> None:
        logged.call_later(0.1, self._ring, name)

    def _ring(self, name: str) -> None:
        top(name)

    def read(self, name: str) -> None:
        top(name)

charts = raftplug.keyed(Chart)

class Plain(raftplug.StateMachine):
    count, name = 0, None

    def apply_at(self, transition, at):
        call, name = transition
        if call == "timer":
            self.name = name
            return None
        top(name)
        self.count += 1
        return self.count

    def due(self):
        return 0 if self.name else None

    def tick(self, at):
        top(self.name)
        self.name = None

    def query(self, request):
        top(request[1])
"""
FREEZING = """
import os, re, raftplug

class Plain(raftplug.StateMachine):
    def apply_transition(self, transition):
        pass

    def query(self, request):
        os.write(2, b"matching\\n"); re.match("(a+)+b", request[1])
"""
CALLERS = {"read": "read|query", "write": "write|apply_at", "timer": "_ring|tick"}


class Application(NodeProcesses):
    """A single node that runs `machine` from `source`."""

    def __init__(self, directory, machine, source=SOURCE):
        super().__init__(f"app:{machine}", (), directory=directory)
        self.machine, self.file = machine, directory / "app.py"
        self.file.write_text(source)

    def run(self):
        environment = {"PYTHONPATH": str(self.directory), "PYTHONDONTWRITEBYTECODE": "1"}
        node = self.start("n1", "--bootstrap", "--peers", "n1", **environment)
        self.wait_for("n1")
        return node

    def call(self, client, method, name):
        if self.machine == "Plain":
            return (client.read if method == "read" else client.propose)([method, name], timeout=60)
        module = {"__name__": "app"}
        exec(SOURCE, module)  # noqa: S102
        if self.machine == "charts":
            return getattr(raftplug.objects(module["Chart"], client, timeout=60)["key"], method)(name)
        return getattr(raftplug.proxy(module["Chart"], client, timeout=60), method)(name)

    @contextmanager
    def calling(self, method, name):
        """Make a call in the background.  Its caller gives up at the end of the `with` block."""
        with ThreadPoolExecutor() as pool, raftplug.Client(self.url) as client:
            pool.submit(self.call, client, method, name)
            yield


@pytest.mark.parametrize("call", CALLERS)
@pytest.mark.parametrize("machine", ["Chart", "charts", "Plain"])
def test_endless_loop_is_named_and_fixing_its_line_restores_the_service(tmp_path, machine, call):
    with Application(tmp_path, machine) as app:
        node = app.run()
        assert app.call(app.client, "write", "first") == 1
        with app.calling(call, "cycle"):
            warning = node.wait_for_line("the state machine has spent")
        file = re.escape(str(app.file))
        assert re.search(rf"is at {file}:6 in top, called from {file}:\d+ in ({CALLERS[call]})$", warning)
        obstacle = wait_until(lambda: app.client.status(30)["obstacle"], "an obstacle")
        assert obstacle["code"] == "apply_stuck" and ("skip" in obstacle["remedy"]) == (call == "write")

        node.end(signal.SIGTERM)
        app.file.write_text(SOURCE.replace('while name == "cycle": pass', "pass"))
        app.run()
        assert app.call(app.client, "write", "last") == (3 if call == "write" else 2)
        assert app.log("n1").count("the state machine has spent") == 1


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="the node would dump core")
def test_node_that_is_frozen_by_a_regular_expression_prints_the_line_on_sigabrt(tmp_path):
    with Application(tmp_path, "Plain", FREEZING) as app:
        node = app.run()
        with app.calling("read", "a" * 80):
            node.wait_for_line("^matching$")
        resource.prlimit(node.process.pid, resource.RLIMIT_CORE, (0, 0))
        assert node.end(signal.SIGABRT) == -signal.SIGABRT
        assert f'File "{app.file}", line 9 in query' in node.stderr()


def test_embedded_node_does_not_enable_faulthandler_or_handle_sigabrt(tmp_path):
    program = """
        import faulthandler, signal, sys
        import raftplug

        class Machine(raftplug.StateMachine):
            def apply_transition(self, transition):
                pass

        options = {"url": "memory://test", "data_dir": sys.argv[1], "peers": ["n1"], "bootstrap": True}
        with raftplug.Node("n1", machine=Machine(), **options):
            print(faulthandler.is_enabled(), signal.getsignal(signal.SIGABRT).name)
    """
    command = [sys.executable, "-c", inspect.cleandoc(program), tmp_path / "n1"]
    assert subprocess.check_output(command, text=True, timeout=120) == "False SIG_DFL\n"
