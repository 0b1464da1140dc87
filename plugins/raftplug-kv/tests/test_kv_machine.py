"""Tests for the kv state machine without nodes: a dict as the model, snapshots, digests, watches and invalid input."""

from __future__ import annotations

import contextlib
import copy
import math
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftplug_kv import Machine, raftplug_state_machines
from raftplug_kv.machine.store import Store
from raftplug_kv.machine.values import same

from raftplug import ApplyContext, Snapshot
from raftplug.testing.kits import FAILED, Check, run
from raftplug.testing.kits.machine import checks

scalars = st.none() | st.booleans() | st.integers(-3, 3) | st.floats() | st.text(max_size=3) | st.binary(max_size=3)
values = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=2), inner, max_size=3)
)
keys = st.sampled_from(["a", "b", ""])
transitions = st.one_of(
    st.fixed_dictionaries({"op": st.just("put"), "key": keys, "value": values}),
    st.fixed_dictionaries({"op": st.just("delete"), "key": keys}),
    st.fixed_dictionaries({"op": st.just("append"), "key": keys, "value": st.text(max_size=3)}),
    st.fixed_dictionaries({"op": st.just("cas"), "key": keys, "expect": values, "value": values}),
    st.builds(lambda key, value: {"op": "cas", "key": key, "expect": None, "value": value}, keys, values),
)


class KV(Machine):
    """The kv machine with `apply_transition`, for transitions that do not depend on time."""

    def apply_transition(self, transition: Any) -> Any:
        return self.apply_at(transition, ApplyContext())


def model(state: dict[str, Any], transition: dict[str, Any]) -> Any:
    """Apply a transition to a plain dict, as the README specifies.  Plain data can be compared by its repr."""
    op, key, value = transition["op"], transition["key"], transition.get("value")
    if op == "put":
        state[key] = value
        return None
    if op == "delete":
        return state.pop(key, state) is not state
    if op == "append":
        old = state.get(key)
        if old is not None and not isinstance(old, str):
            raise ValueError
        state[key] = (old or "") + value
        return state[key]
    if canonical(state.get(key)) != canonical(transition["expect"]):
        return False
    state[key] = value
    return True


def canonical(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ",".join(sorted(f"{key!r}:{canonical(item)}" for key, item in value.items())) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(canonical, value)) + "]"
    return repr(0.0) if type(value) is float and value == 0 else repr(value)


def outcome(function: Any, *arguments: Any) -> Any:
    try:
        return function(*arguments)
    except ValueError:
        return "refused"


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("check", checks("kv"), ids=str)
def test_kv_machine_passes_the_state_machine_contract_checks(check: Check) -> None:
    check()


@pytest.mark.slow
@pytest.mark.sim
def test_kv_machine_passes_the_contract_checks_with_hypothesis_transitions() -> None:
    """The checks are not parameters, since each worker would draw the examples while it collects."""
    outcomes = list(run(checks(Machine, transitions)))
    assert outcomes and [outcome for outcome in outcomes if outcome.result == FAILED] == []


@pytest.mark.slow
@given(st.lists(transitions, max_size=30), st.integers(0, 30))
def test_kv_machine_matches_a_dict_even_if_restored_from_a_snapshot_at_any_point(
    history: list[dict[str, Any]], restored_at: int
) -> None:
    machine, state = KV(), {}
    for index, transition in enumerate(history):
        if index == restored_at:
            snapshot, machine = machine.create_snapshot(index, 1), KV()
            machine.apply_transition({"op": "put", "key": "old", "value": 1})
            machine.set_snapshot(snapshot)
        assert canonical(outcome(machine.apply_transition, transition)) == canonical(
            outcome(model, state, copy.deepcopy(transition))
        )
        for key in ("a", "b", "", "old"):
            assert canonical(machine.query({"op": "get", "key": key})) == canonical(state.get(key))


@pytest.mark.slow
@given(st.lists(transitions, max_size=10), st.lists(transitions, max_size=10))
def test_snapshot_is_not_changed_by_later_transitions(
    before: list[dict[str, Any]], after: list[dict[str, Any]]
) -> None:
    machine, twin = KV(), KV()
    for transition in before:
        outcome(machine.apply_transition, transition)
    snapshot = machine.create_snapshot(7, 2)
    assert (snapshot.last_included_index, snapshot.last_included_term) == (7, 2)
    kept = canonical(snapshot.data)
    twin.set_snapshot(snapshot)
    for transition in after:
        outcome(machine.apply_transition, transition)
        outcome(twin.apply_transition, transition)
    assert canonical(snapshot.data) == kept


@pytest.mark.slow
@given(st.lists(transitions), st.lists(st.booleans()), st.integers(0, 5))
def test_digest_depends_only_on_the_items_not_on_restores_or_earlier_digest_calls(
    history: list[dict[str, Any]], asked: list[bool], restored_at: int
) -> None:
    machine, silent, restored = KV(), KV(), KV()
    for number, transition in enumerate(history):
        for each in (machine, silent, restored):
            with contextlib.suppress(ValueError):
                each.apply_transition(copy.deepcopy(transition))
        if number == restored_at:
            restored.set_snapshot(silent.create_snapshot(1, 1))
        if asked[number : number + 1] == [True]:
            assert machine.digest() == restored.digest()
    assert machine.digest() == silent.digest() == restored.digest()
    before = machine.digest()
    machine.apply_transition({"op": "put", "key": "c", "value": "another"})
    assert machine.digest() != before
    machine.apply_transition({"op": "delete", "key": "c"})
    assert machine.digest() == before


@pytest.mark.slow_cases
@pytest.mark.parametrize("key", ["text {}".format, lambda number: b"%d" % number], ids=["text", "bytes"])
def test_digest_after_many_puts_equals_that_of_a_loaded_snapshot(key: Any) -> None:
    machine, restored = KV(), KV()
    for number in range(10_000):
        machine.apply_transition({"op": "put", "key": key(number), "value": b""})
    restored.load_snapshot(1, 1, machine.stream_snapshot(1, 1))
    assert machine.digest() == restored.digest()


def test_mutating_a_put_value_or_a_query_result_does_not_change_the_state() -> None:
    machine, value = KV(), {"list": [1]}
    machine.apply_transition({"op": "put", "key": "k", "value": value})
    value["list"].append(2)
    machine.query({"op": "get", "key": "k"})["list"].append(3)
    assert machine.query({"op": "get", "key": "k"}) == {"list": [1]}
    assert machine.apply_transition({"op": "cas", "key": "k", "expect": {"list": [1]}, "value": value})
    value["list"].append(4)
    assert machine.query({"op": "get", "key": "k"}) == {"list": [1, 2]}


@pytest.mark.parametrize(
    ("transition", "text"),
    [
        (None, "not null"),
        (["put", "k", 1], "not list"),
        ({}, r"op must be one of append, cas, compact, .*, not None"),
        ({"op": ["put"], "key": "k"}, "op must be"),
        ({"op": "get", "key": "k"}, "op must be"),
        ({"op": "put", "key": "k"}, "put: 'value' is missing"),
        ({"op": "cas", "key": "k", "value": 1}, "cas: 'expect' is missing"),
        ({"op": "delete", "key": "k", "value": 1}, "delete: unknown field 'value'"),
        ({"op": "put", "key": "k", "value": 1, 5: 6}, "put: unknown field 5"),
        ({"op": "put", "key": 5, "value": 1}, "put: key must be a string, not int"),
        ({"op": "put", "key": None, "value": 1}, "put: key must be a string, not null"),
        ({"op": "append", "key": "k", "value": 1}, "append: value must be a string, not int"),
        ({"op": "append", "key": "n", "value": "x"}, "append: the value of 'n' is not a string but int"),
        ({"op": "x" * 1000, "key": "k"}, r"\.\.\.$"),
    ],
)
def test_a_bad_transition_is_refused_and_changes_nothing(transition: Any, text: str) -> None:
    machine = KV()
    machine.apply_transition({"op": "put", "key": "n", "value": 1})
    before = machine.create_snapshot(1, 1)
    with pytest.raises(ValueError, match=text) as caught:
        machine.apply_transition(transition)
    assert "\n" not in str(caught.value)
    assert machine.create_snapshot(1, 1) == before


@pytest.mark.parametrize(
    "query", [None, {}, {"op": "put", "key": "k", "value": 1}, {"op": "get"}, {"op": "get", "key": 1}]
)
def test_a_bad_query_is_refused(query: Any) -> None:
    with pytest.raises(ValueError, match=r"wanted|must be|missing"):
        KV().query(query)


@pytest.mark.parametrize("data", [None, [], {1: 2}, "x"])
def test_set_snapshot_rejects_foreign_data_and_changes_nothing(data: Any) -> None:
    machine = KV()
    machine.apply_transition({"op": "put", "key": "k", "value": 1})
    with pytest.raises(ValueError, match="not a snapshot of a kv machine"):
        machine.set_snapshot(Snapshot(1, 1, data))
    assert machine.query({"op": "get", "key": "k"}) == 1


@pytest.mark.slow
@given(values, values)
def test_value_comparison_is_true_exactly_for_equal_plain_data(a: Any, b: Any) -> None:
    assert same(a, copy.deepcopy(a))
    assert same(a, b) is same(b, a) is (canonical(a) == canonical(b))


@pytest.mark.parametrize(
    ("a", "b"),
    [(True, 1), (1, 1.0), ("1", b"1"), ([True], [1]), ([], {}), (None, False), ({"a": None}, {"b": None})],
)
def test_value_comparison_distinguishes_values_of_different_types(a: Any, b: Any) -> None:
    assert not same(a, b)


@pytest.mark.parametrize(("a", "b"), [(math.nan, math.nan), ({"a": 1, "b": [2]}, {"b": [2], "a": 1}), (0.0, -0.0)])
def test_value_comparison_ignores_dict_order_and_the_sign_of_zero_and_equates_nans(a: Any, b: Any) -> None:
    assert same(a, b)


def test_plugin_hook_registers_the_kv_state_machine() -> None:
    assert raftplug_state_machines() == {"kv": Machine}


@pytest.mark.slow
@given(st.lists(transitions, max_size=20), st.lists(transitions, max_size=10), st.integers(1, 30))
def test_streamed_snapshot_has_the_state_at_its_start_for_any_chunk_size(
    before: list[dict[str, Any]], after: list[dict[str, Any]], size: int
) -> None:
    machine, twin, restored = KV(), KV(), KV()
    for transition in before:
        outcome(machine.apply_transition, copy.deepcopy(transition))
        outcome(twin.apply_transition, copy.deepcopy(transition))
    stream = machine.stream_snapshot(7, 2)
    for transition in after:
        outcome(machine.apply_transition, transition)
    data = b"".join(stream)
    restored.apply_transition({"op": "put", "key": "old", "value": 1})
    restored.load_snapshot(7, 2, (data[at : at + size] for at in range(0, len(data), size)))
    assert canonical(restored.create_snapshot(7, 2).data) == canonical(twin.create_snapshot(7, 2).data)
    assert restored.digest() == twin.digest()


@pytest.mark.parametrize("data", [b"\x01\x02", b"\xa1a", b"\xc0\xc0"])
def test_load_snapshot_rejects_a_stream_of_foreign_data(data: bytes) -> None:
    with pytest.raises(ValueError, match="kv machine"):
        KV().load_snapshot(1, 1, iter([data]))


def test_watch_returns_whole_revisions_and_its_cursor_works_on_another_replica() -> None:
    machine, other = KV(), KV()
    write = {"op": "txn", "success": [{"op": "put", "key": bytes([key]), "value": bytes(300_000)} for key in range(5)]}
    for _ in range(2):
        machine.apply_transition(write)
    other.set_snapshot(machine.create_snapshot(1, 1))
    query = {"op": "watch", "key": b"\0", "range_end": b"\0"}
    cursor, first = machine.query({**query, "cursor": 2})
    _, second = other.query({**query, "cursor": cursor})
    assert [(each["revision"], len(each["events"])) for each in (first, second)] == [(2, 5), (3, 5)]
    for revision in (4, 5):  # A cursor outlives one compaction.
        other.apply_transition(write)
        other.apply_transition({"op": "compact", "revision": revision})
    with pytest.raises(ValueError, match="has been compacted"):
        other.query({**query, "cursor": cursor})


def test_watch_reports_both_events_of_a_txn_that_changes_a_key_twice() -> None:
    """Found by `etcd_oracle.py --seed 92`: etcd allows it in different nested txns."""
    machine = KV()
    machine.apply_transition({"op": "put", "key": b"a", "value": b"1"})
    put = {"op": "txn", "success": [{"op": "put", "key": b"a", "value": b"2"}]}
    delete = {"op": "txn", "success": [{"op": "delete_range", "key": b"a"}]}
    machine.apply_transition({"op": "txn", "success": [put, delete]})
    _, answer = machine.query({"op": "watch", "key": b"a", "cursor": 3})
    assert [(now[1], before[1]) for now, before in answer["events"]] == [(b"2", b"1"), (b"", b"1")]


def test_watch_query_reads_only_the_revisions_that_changed_its_range() -> None:
    machine = KV()
    for number in range(2_000):
        machine.apply_transition({"op": "put", "key": b"%d" % number, "value": b""})
    with patch.object(Store, "changed", autospec=True, side_effect=Store.changed) as changed:
        answer = machine.query({"op": "watch", "key": b"1000", "cursor": [2]})
    assert [now[0] for now, _ in answer[1]["events"]] == [b"1000"]
    assert {call.args[1] for call in changed.call_args_list} == {1002}


@pytest.mark.parametrize("seed", range(20))
def test_batched_transitions_have_the_same_effect_as_when_applied_one_by_one(seed: int) -> None:
    random, together, alone = Random(seed), KV(), KV()
    for machine in (together, alone):
        for lease in (1, 2):
            machine.apply_transition({"op": "lease_grant", "id": lease, "ttl": 5})
    drawn = [alone.example_transition(random) for _ in range(100)]
    transitions = [each for each in drawn if each["op"] in ("put", "delete_range", "txn")]
    found = together.apply_transition({"op": "several", "requests": transitions})
    expected = [outcome(alone.apply_transition, transition) for transition in transitions]
    assert ["refused" if type(answer) is list else answer for answer in found] == expected
    assert together.create_snapshot(1, 1).data == alone.create_snapshot(1, 1).data
