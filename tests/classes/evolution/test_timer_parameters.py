"""A stored timer's arguments still reach the same parameters after a code change, or the change is rejected."""

import importlib.util
import sys

import pytest

from raftplug import errors
from raftplug.classes import calls, state
from raftplug.classes.keyed import machine
from support.carts import Driven

SOURCE = """
from datetime import timedelta
from raftplug import Replicated, logged, replicated

class Part(Replicated):
    def __init__(self):
        self.paid = []

    def _pay(self, {parameters}):
        self.paid.append([{paid}])

class App(Replicated):
    version = {version}
    part: Part

    def __init__(self):
        self.paid = []
        self.part = Part()
        {initial}

    @replicated
    def later(self):
        logged.call_later(10, self._pay, {arguments})

    @replicated
    def at(self):
        logged.call_at(logged.now() + timedelta(seconds=10), self._pay, {arguments})

    @replicated
    def nested(self):
        logged.call_later(10, self.part._pay, {arguments})

    @replicated
    def public(self):
        logged.call_later(10, self.pay, {arguments})

    @replicated
    def pay(self, {parameters}):
        self.paid.append([{paid}])

    def _pay(self, {parameters}):
        self.paid.append([{paid}])

    def payments(self):
        return self.paid + self.part.paid
"""
ORIGINAL = {
    "parameters": "src, dst, amount=0",
    "arguments": "'alice', 'bob', 50",
    "paid": "src, dst, amount",
    "version": 1,
    "initial": "",
}
REORDERED = {"parameters": "dst, src, amount=0", "arguments": "'bob', 'alice', 50"}
INSERTED = {"parameters": "src, dst, fee=0, amount=0", "arguments": "'alice', 'bob', 0, 50"}
RENAMED = {"parameters": "src, dst, cents=0", "paid": "src, dst, cents"}
PAYMENT = ["alice", "bob", 50]


@pytest.fixture
def edition(tmp_path, monkeypatch):
    def make(**edits):
        path = tmp_path / f"app{len([*tmp_path.glob('*.py')])}.py"
        path.write_text(SOURCE.format(**ORIGINAL | edits))
        spec = importlib.util.spec_from_file_location("app", path)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "app", module)
        spec.loader.exec_module(module)
        return module.App

    return make


@pytest.fixture(params=["single", "keyed"])
def node(request, edition, tmp_path):
    driven = Driven(edition(), tmp_path / "objects" if request.param == "keyed" else None)
    yield driven
    driven.machine.store.close()


def refuse(node, edited, present, text="pending timers call"):
    """Assert that the `edited` class is rejected at startup, and restart with the `present` class."""
    pieces = node.snapshot()
    with pytest.raises(errors.InvalidArgument, match=text):
        node.restart(edited, pieces)
    node.restart(present, pieces)


def payments(node):
    node.sleep(20)
    return node.read("a", "payments")


@pytest.mark.slow_cases
@pytest.mark.parametrize("method", ["later", "nested"])
@pytest.mark.parametrize(
    "edit",
    [REORDERED, INSERTED, REORDERED | {"version": 2}, RENAMED | {"parameters": "src, dst, fee=0, cents=0"}],
)
def test_moving_parameters_is_rejected_until_the_pending_timers_have_run(edition, node, method, edit):
    node.call("a", method)
    refuse(node, edition(**edit), edition(), r"pending timers call \w+\._pay\(src, dst, amount\), and their argument")
    assert payments(node) == [PAYMENT]
    node.restart(edition(**edit))
    assert payments(node) == [PAYMENT]


@pytest.mark.slow_cases
def test_reordering_parameters_is_rejected_while_a_call_at_timer_is_pending(edition, node):
    node.call("a", "at")
    refuse(node, edition(**REORDERED), edition())


@pytest.mark.slow_cases
def test_reordering_parameters_is_rejected_until_a_failed_timer_is_retried(edition, node):
    node.restart(edition(paid="1 / 0"))
    node.call("a", "later")
    assert payments(node) == []
    refuse(node, edition(**REORDERED), edition())
    [failure], _ = node.machine.query({calls.TIMER_FAILURES: ["", 10]})
    node.apply({calls.RETRY_TIMERS: failure[0]})
    assert payments(node) == [PAYMENT]
    node.restart(edition(**REORDERED))


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "edit",
    [
        RENAMED,
        {"parameters": "src, dst, amount=0, fee=0"},
        {"parameters": "payer, dst, amount=0, fee=0", "paid": "payer, dst, amount"},
    ],
)
def test_a_parameter_can_be_renamed_or_appended_and_rolled_back(edition, node, edit):
    node.call("a", "later")
    node.restart(edition(**edit))
    node.call("a", "nested")
    node.restart(edition())
    node.restart(edition(**edit))
    assert payments(node) == [PAYMENT] * 2


@pytest.mark.slow
def test_moving_a_parameter_is_still_rejected_after_an_earlier_deployment_renamed_it(edition, node):
    node.call("a", "later")
    node.restart(edition(**RENAMED))
    refuse(node, edition(**RENAMED | {"parameters": "src, cents, dst"}), edition(**RENAMED))
    assert payments(node) == [PAYMENT]


@pytest.mark.slow
def test_edit_is_rejected_if_a_keyword_argument_of_a_pending_timer_would_end_up_in_kwargs(edition, node):
    keywords = {"arguments": "src='alice', dst='bob', amount=50"}
    node.restart(edition(**keywords))
    node.call("a", "later")
    swallowing = edition(**RENAMED | {"parameters": "src, dst, cents=0, **others"})
    refuse(node, swallowing, edition(**REORDERED | keywords), "amount has no parameter")
    assert payments(node) == [PAYMENT]


@pytest.mark.slow
@pytest.mark.parametrize(("logs_schemas", "version"), [(True, 1), (False, 1), (True, 2)])
def test_rollback_is_rejected_while_a_timer_set_with_reordered_parameters_is_pending(
    edition, node, logs_schemas, version
):
    node.logs_schemas = logs_schemas
    edited = REORDERED | {"version": version}
    node.restart(edition(**edited))
    node.call("a", "later")
    refuse(node, edition(), edition(**edited))
    assert payments(node) == [PAYMENT]


@pytest.mark.slow
def test_new_keyed_version_must_keep_the_parameter_order_of_the_old_init_timers(edition, tmp_path):
    initial = "logged.call_later(10, self._pay, 'alice', 'bob', 50)"
    node = Driven(edition(initial=initial), tmp_path / "objects")
    refuse(node, edition(**REORDERED, version=2), edition(initial=initial))
    node.machine.store.close()


@pytest.mark.slow
def test_reordering_parameters_of_a_public_method_is_rejected_for_a_timer_in_an_old_snapshot(
    edition, node, monkeypatch
):
    for module in (state, machine):
        monkeypatch.setattr(module, "PARAMETERS", "ignored")
    node.call("a", "public")
    pieces = node.snapshot()
    monkeypatch.undo()
    with pytest.raises(errors.InvalidArgument, match=r"pending timers call App\.pay"):
        node.restart(edition(**REORDERED), pieces)
    node.restart(edition(), pieces)
    assert payments(node) == [PAYMENT]
