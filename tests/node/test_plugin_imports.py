"""A plugin's module may use raftplug while it is imported, whoever imports it first."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.process, pytest.mark.slow]

MACHINE = """
import raftplug

class Stock(raftplug.Replicated):
    count = 0

    @raftplug.replicated
    def add(self, number: int):
        self.count += number
        return self.count
"""
HOOK = """
import raftplug

@raftplug.hookimpl
def raftplug_state_machines():
    return {"stock": Stock}
"""
CLIENT = """
import raftplug
client = raftplug.Client("memory://shop")
"""
CLIENT_IN_A_THREAD = """
import concurrent.futures
with concurrent.futures.ThreadPoolExecutor() as pool:
    client = pool.submit(raftplug.Client, "memory://shop").result()
"""
NODE = """
import atexit, threading
node = raftplug.Node("n1", peers=["n1"], url="memory://shop", data_dir="data", machine="stock", bootstrap=True)
node.start()
atexit.register(node.stop)
with raftplug.Client("memory://shop") as client:
    assert raftplug.proxy(Stock, client, 60).add(2) == 2
observed = threading.Event()

@raftplug.hookimpl
def raftplug_snapshot():
    observed.set()
"""
LAZY_HOOK = """
import raftplug

@raftplug.hookimpl
def raftplug_state_machines():
    from shop import Stock
    return {"stock": Stock}
"""
LISTS_MACHINES = """
import raftplug.plugins
raftplug.plugins.default().machines()
"""
CHECK = """
from raftplug.plugins import default
assert "stock" in default().machines()
(row,) = [row for row in default().listing() if row["name"] == "warehouse"]
assert row["errors"] == [], row
"""


def run(directory, program, **modules):
    """Run a program beside `modules`, of which `warehouse` is an installed plugin, and then check that plugin."""
    for name, source in modules.items():
        (directory / f"{name}.py").write_text(source)
    info = directory / "warehouse-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: warehouse\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[raftplug]\nwarehouse = warehouse\n")
    environment = {**os.environ, "PYTHONPATH": str(directory)}
    subprocess.run([sys.executable, "-c", program + CHECK], cwd=directory, env=environment, timeout=90, check=True)


@pytest.mark.parametrize("program", ["", "import warehouse"], ids=["by raftplug", "by the program"])
def test_plugin_may_create_clients_at_import_before_defining_its_hooks(tmp_path, program):
    run(tmp_path, program, warehouse=MACHINE + CLIENT_IN_A_THREAD + CLIENT + HOOK)


def test_node_started_during_a_plugins_import_calls_that_plugins_hooks(tmp_path):
    program = """
import raftplug, warehouse
with raftplug.Client("memory://shop") as client:
    client.snapshot()
assert warehouse.observed.wait(60)
"""
    run(tmp_path, program, warehouse=MACHINE + HOOK + NODE)


@pytest.mark.parametrize("plugin", ["from shop import Stock" + HOOK, LAZY_HOOK], ids=["at import", "in its hook"])
def test_plugin_may_import_the_module_that_is_loading_the_plugins(tmp_path, plugin):
    run(tmp_path, "import shop", warehouse=plugin, shop=CLIENT + LISTS_MACHINES + MACHINE)


def test_machine_lookup_waits_for_a_plugin_that_another_thread_is_importing(tmp_path):
    program = """
import threading, raftplug.plugins
began, asked = threading.Event(), threading.Event()
threading.Thread(target=__import__, args=["warehouse"]).start()
began.wait()
plugins = raftplug.plugins.default()
asked.set()
plugins.machine("stock")
"""
    pause = "import __main__; __main__.began.set(); __main__.asked.wait()"
    run(tmp_path, program, warehouse=pause + CLIENT + MACHINE + HOOK)


def test_raftplug_hooks_is_available_without_a_separate_import():
    subprocess.run([sys.executable, "-c", "import raftplug; assert raftplug.hooks.hookimpl"], check=True)
