"""The typical loads that state machines declare for `raftplug bench`: every write succeeds and has an effect."""

import runpy
from contextlib import closing
from decimal import Decimal

import pytest

from raftplug import Replicated, codec, keyed, replicated
from raftplug.base.constants import TRANSITION
from raftplug.bench.workload import declares_load, typical_load
from raftplug.cli.commands.plugins import new_plugin
from raftplug.errors import InvalidArgument
from raftplug.machine.adapters import driven
from raftplug.testing.kits.factory import Factory
from raftplug.testing.kits.replica import FIRST, TERM, Replica

ACCEPTED = 0


def results_of(make, count):
    """Apply the first `count` transitions of a machine's load, advancing the clock by ten seconds per hundred."""
    load = typical_load(driven(make()))
    replica = Replica(make)
    outcomes = []
    for start in range(0, count, 100):
        replica.tick(FIRST + start * 100_000)
        outcomes += replica.apply([(TRANSITION, TERM, codec.encode(load(start + step))) for step in range(100)])
    assert [outcome for outcome in outcomes if outcome[0] != ACCEPTED] == []
    return [result for _, result in outcomes], replica


@pytest.fixture
def run():
    factories = []

    def run(name, count):
        pytest.importorskip(f"raftplug_{name}")
        factories.append(Factory(name))
        return results_of(factories[-1], count)

    yield run
    for factory in factories:
        factory.close()


def ask(replica, query):
    return replica.ask(codec.encode(query))[1]


@pytest.mark.slow
def test_kv_load_overwrites_a_bounded_set_of_keys(run):
    _, replica = run("kv", 10_100)
    assert "b'value-10007'" in repr(ask(replica, {"op": "range", "key": b"key-7"}))


def test_kv_load_uses_the_same_put_request_as_the_kv_client(run):
    _, replica = run("kv", 0)
    from raftplug_kv.client import put

    assert typical_load(replica.machine)(10_007) == put(b"key-7", b"value-10007")


def test_primitives_load_acquires_and_releases_every_lock(run):
    results, _ = run("primitives", 3_300)
    assert all(grant["token"] for grant in results[0::3])
    assert all(after == before + 1 for before, after in results[1::3])
    assert all(released is True for released in results[2::3])


@pytest.mark.slow
def test_queue_load_delivers_and_deletes_its_jobs(run):
    results, replica = run("queue", 6_200)
    deliveries = [result for result in results if isinstance(result, list)]
    assert len(deliveries) == 2_066 and all(len(jobs) == 1 for jobs in deliveries)
    assert replica.machine.store.tubes["default"].deletes == 2_065


@pytest.mark.slow
def test_sqlite_load_changes_one_row_with_every_statement(run):
    results, _ = run("sqlite", 10_100)
    assert not any("error" in statement for result in results for statement in result)
    assert all(result[0]["changes"] == 1 for result in results[1:])


@pytest.mark.parametrize("kind", ["machine", "service"])
def test_load_of_a_generated_plugin_increments_its_counter(kind, tmp_path, monkeypatch):
    new_plugin.write(tmp_path / "raftplug-loaded", kind)
    monkeypatch.syspath_prepend(tmp_path / "raftplug-loaded")
    module = runpy.run_path(str(tmp_path / "raftplug-loaded" / "raftplug_loaded.py"))
    results, _ = results_of(module["Loaded"], 1_100)
    assert results[-1] > results[0] > 0


class Till(Replicated):
    def __init__(self):
        self.total = Decimal(0)

    @replicated
    def add(self, amount: Decimal) -> None:
        self.total += amount

    @replicated
    def take(self, amount: Decimal) -> None:
        if amount > self.total:
            raise ValueError("the till is empty")
        self.total -= amount


class LoadedTill(Till):
    @staticmethod
    def __raftplug_load__(number):
        return ["take" if number % 2 else "add", Decimal("1.50")]


@pytest.mark.parametrize("make", [LoadedTill, keyed(LoadedTill)], ids=["class", "keyed"])
def test_load_of_a_replicated_class_may_use_typed_arguments_and_depend_on_earlier_calls(make):
    with closing(Factory.of(make)) as factory:
        results, _ = results_of(factory, 400)
    assert len(results) == 400


def test_declaring_a_load_changes_neither_the_read_methods_nor_the_state_of_a_class():
    plain, loaded = Replica(Till), Replica(LoadedTill)
    assert declares_load(loaded.machine) and not declares_load(plain.machine)
    assert loaded.machine.state.definition.reads == plain.machine.state.definition.reads
    assert repr(loaded.data()).replace("LoadedTill", "Till") == repr(plain.data())


def test_typical_load_raises_invalid_argument_if_the_load_method_fails():
    class Broken:
        def __raftplug_load__(self, number):
            return 1 / number

    with pytest.raises(InvalidArgument, match=r"__raftplug_load__\(0\) failed: ZeroDivisionError"):
        typical_load(Broken())(0)
