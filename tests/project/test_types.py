"""Type checkers report exactly the lines of PROGRAM that are marked as wrong, and accept examples and new plugins."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import get_args, get_origin

import pytest

from raftplug.cli.commands.plugins import new_plugin

PROGRAM = """
from typing import Any, assert_type

import raftplug
import raftplug_queue
import raftplug_sqlite
from raftplug import Client, Consistency, Future
from raftplug_kv import KV, AsyncKV, Lease
from raftplug_primitives import AsyncCounter, AsyncLock, Lock
from raftplug_sqlite.client import Database

@raftplug.indexed("limit", "total")
class Stock(raftplug.Replicated):
    def __init__(self, limit: int = 10) -> None:
        self.limit = limit

    @raftplug.replicated
    def add(self, name: str, count: int = 1) -> int:
        return count

    def names(self, prefix: str) -> list[str]:
        return []

    @property
    def total(self) -> int:
        return 0

assert_type(Stock(), Stock)
assert_type(Stock(limit=1).add("tea"), int)
assert_type(Stock().limit, int)
Stock("ten")  # wrong
Stock().add(1)  # wrong
Stock().ad("tea")  # wrong

def blocking(client: Client) -> None:
    assert_type(client.propose_many([1]), list[Any])
    assert_type(KV(client).get(b"key"), bytes | None)
    KV(client).get("key")  # wrong
    assert_type(Lock(client, "name").acquire(), bool)
    Lock(client, "name").release(1, 2)  # wrong
    assert_type(raftplug_queue.Jobs(client).put("job"), int)
    raftplug_queue.Jobs(client).put()  # wrong

raftplug.Types(raftplug.StoredAs(complex, lambda each: [each.real, each.imag], lambda parts: complex(*parts)))
raftplug.StoredAs(complex, lambda each: each.rael, complex)  # wrong

async def keyed(client: Client) -> None:
    stocks, later = raftplug.objects(Stock, client), raftplug.async_objects(Stock, client)
    assert_type(stocks["a"].add("tea"), int)
    stocks["a"].add(1)  # wrong
    stocks[1]  # wrong
    assert_type(stocks.keys("a", limit=1), list[str])
    assert_type(await later.keys("a"), list[str])
    await later.delete(1)  # wrong
    page = stocks.find("limit", below=100, limit=50)
    assert_type(await later.find("limit", 1, after=page.next), raftplug.Page)
    assert_type(page[0], str)
    assert_type(await later.count("total", at_least=1), int)
    stocks.find("limit", belwo=100)  # wrong
    raftplug.logged.emit("line", lane="ledger")
    outbox = raftplug.outbox(stocks, attempts=10)
    assert_type(outbox.ack_batch(outbox.receive_batch(100)), int)
    assert_type(outbox.fail(outbox.failed_messages()[0], ValueError()), bool)
    assert_type(await raftplug.outbox(later).retry_messages(await raftplug.outbox(later).failed_messages()), int)
    both = raftplug.Call("a", Stock.add, "tea"), raftplug.Call.delete("b")
    assert_type(await later.atomically(*both), tuple[int, bool])
    assert_type(stocks.call_many(both[0], both[0]), list[int | Exception])
    assert_type(await later.call_many(both[1]), list[bool | Exception])
    assert_type(stocks.owner("name"), str | None)
    assert_type(await later.names("a"), list[str])
    assert_type(raftplug.logged.unclaim("name"), bool)
    assert_type(outbox.fail_batch(outbox.receive_lanes(500)[0], "down"), int)
    assert_type(outbox.discard_lane("a", "ledger"), int)
    raftplug.Call("a", Stock.add, 1)  # wrong
    assert_type(await later["a"](Stock.add, "tea"), int)
    await later["a"](Stock.add, 1)  # wrong
    assert_type(raftplug.idempotent(stocks["a"], "key").add("tea"), int)
    raftplug.idempotent(stocks["a"], "key").add(1)  # wrong
    raftplug.idempotent(stocks["a"], 1)  # wrong
    assert_type(await raftplug.idempotent(later["a"], None)(Stock.add, "tea"), int)
    for message in raftplug.outbox(stocks):
        assert_type(message.id, str)
        assert_type(raftplug.outbox(stocks["a"]).ack(message), bool)
    async for message in raftplug.outbox(later):
        assert_type(await raftplug.outbox(later["a"]).ack(message), bool)
    raftplug.outbox(stocks).receive(1).body  # wrong
    assert_type(stocks["a"].total, int)
    await later["a"].total
    assert_type(await later["a"](Stock.total), int)
    assert_type(raftplug.wait(raftplug.getter(stocks["a"], Stock.total)), int)
    assert_type(await raftplug.wait(raftplug.getter(later["a"], Stock.total)), int)
    assert_type(raftplug.mirror(raftplug.getter(stocks["a"], Stock.total)).value, int)

async def call(client: Client) -> None:
    stock, later = raftplug.proxy(Stock, client), raftplug.async_proxy(Stock, client)
    assert_type(stock.add("tea"), int)
    stock.add(1)  # wrong
    stock.ad("tea")  # wrong
    assert_type(await later(Stock.add, "tea", count=2), int)
    await later(Stock.add, "tea", "two")  # wrong
    await later.add("tea")
    assert_type(raftplug.wait(stock.names, "t"), list[str])
    assert_type(next(raftplug.watch(stock.names, "t")), list[str])
    assert_type(raftplug.mirror(stock.names, "t").refresh().value, list[str])
    raftplug.mirror(stock.names, "t").value = []  # wrong
    (await raftplug.mirror(later.names, "t")).close()
    async with await AsyncKV(client).mirror(b"a") as keys:
        assert_type(keys.get(b"a"), bytes | None)
        assert_type(keys.snapshot()[b"a"], bytes)
        keys["a"]  # wrong
        keys[b"a"] = b""  # wrong
    raftplug.logged.call_later(1, stock.add, 1)  # wrong

raftplug.Clint  # wrong
raftplug_queue.Jbos  # wrong
raftplug_sqlite.conect  # wrong
raftplug.__version__.upper()
raftplug_sqlite.connect("redis://").commit()
assert raftplug_sqlite.OperationalError("")

async def use(client: Client, level: Consistency, plain: Future, number: Future[int], lease: Lease) -> None:
    client.read(1, consistency=level)
    client.read(1, consistency="stal")  # wrong
    client.read_async(1, consistency="strong")  # wrong
    client.pipeline().read(1, consistency="strong")  # wrong
    Database(client).query("select 1", consistency="strong")  # wrong
    assert_type(plain.result(), Any)
    assert_type(number.result(), int)
    assert_type(await number, int)
    number.add_done_callback(lambda done: done.result().upper())  # wrong
    number = client.propose_async(1)
    number = client.pipeline().propose(1)
    number = client.status_async()  # wrong
    assert_type(await client.info_async(), dict[str, Any])
    assert_type(await client.propose_many_async([1]), list[Any])
    assert_type(await client.pipeline().execute_async(), list[Any])
    assert_type(lease.lost, Future[None])
    assert_type(await AsyncKV(client).get(b"key"), bytes | None)
    assert_type(await AsyncLock(client, "name").acquire(), bool)
    assert_type(await AsyncCounter(client, "name").add(), int | float)
    assert_type(await raftplug_queue.AsyncJobs(client).put("job"), int)
"""
WRONG = [number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")]


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.every_commit
def test_mypy_finds_exactly_the_wrong_names_values_and_result_types(tmp_path, pytestconfig):
    pytest.importorskip("mypy", reason="mypy is not installed; the extra `lint` has it")
    root = pytestconfig.rootpath
    sources = ":".join(map(str, [root / "src", *root.glob("plugins/*/src")]))
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nstrict = True\nfollow_imports = silent\nmypy_path = {sources}\n")
    (tmp_path / "program.py").write_text(PROGRAM)
    done = subprocess.run([sys.executable, "-m", "mypy", "program.py"], cwd=tmp_path, capture_output=True, text=True)
    assert list(map(int, re.findall(r"program.py:(\d+): error", done.stdout))) == WRONG, done.stdout + done.stderr


@pytest.mark.process
@pytest.mark.slow
def test_pyright_flags_exactly_the_wrong_lines_and_nothing_in_the_examples(tmp_path, pytestconfig, monkeypatch):
    pytest.importorskip("pyright", reason="pyright is not installed; the extra `lint` has it")
    root = pytestconfig.rootpath
    sources = [root / "src", *root.glob("plugins/*/src"), root / "examples/shop/v1"]
    (tmp_path / "pyrightconfig.json").write_text(json.dumps({"extraPaths": list(map(str, sources))}))
    # pyright does not know the value type of a property that is accessed through its class.
    (tmp_path / "program.py").write_text(re.sub(r"assert_type\((.*Stock\.total.*), int\)", r"_ = \1", PROGRAM))
    shutil.copytree(root / "examples", tmp_path / "examples")
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")  # Else it asks PyPI for a newer version.
    command = [sys.executable, "-m", "pyright", "--outputjson", "--level", "error", "--pythonpath", sys.executable]
    report = json.loads(subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout)
    errors = {
        (Path(each["file"]).name, each["range"]["start"]["line"] + 1): each["message"]
        for each in report["generalDiagnostics"]
    }
    assert report["summary"]["filesAnalyzed"] == len(list(tmp_path.rglob("*.py")))
    assert {place: text for place, text in errors.items() if place[0] != "program.py" or place[1] not in WRONG} == {}
    assert sorted(line for _, line in errors) == WRONG


def test_a_future_can_be_subscripted_at_run_time(core):
    assert (get_origin(core.Future[int]), get_args(core.Future[int])) == (core.Future, (int,))
    assert not core.Future[int]().done()


@pytest.mark.slow
def test_a_new_plugin_of_each_kind_passes_strict_mypy(tmp_path):
    kinds = {kind: kind for kind in new_plugin.KINDS} | {"random": "service", "path": "transport", "none": "machine"}
    for name, kind in kinds.items():
        new_plugin.write(tmp_path / f"raftplug-{name}", kind)
    command = [sys.executable, "-m", "mypy", "--strict", *tmp_path.glob("*/*.py")]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout == "Success: no issues found in 14 source files\n", done.stdout + done.stderr
