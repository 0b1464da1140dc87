"""Tests that an error never just means "not executed" if the change may still take effect."""

import copy

import pytest

from raftplug import Future, Settings
from raftplug.base.constants import MALFORMED, MOVED, OK, UNKNOWN
from raftplug.core.bulk import gather
from raftplug.errors import (
    InvalidArgument,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    SessionExpired,
    Unavailable,
    Unconfirmed,
)
from raftplug.facade import sync
from raftplug.outcomes import was_executed
from support import fake_node
from support.fake_node import connect
from support.fake_node import hub as hub

node = fake_node.node
CHANGES = {
    "add": lambda client: client.change_members("add", "n2", timeout=0.5),
    "remove": lambda client: client.change_members("remove", "n1", timeout=0.5),
    "replace": lambda client: client.change_members("replace", "n1", "n2", timeout=0.5),
    "transfer": lambda client: client.transfer_leadership(timeout=0.5),
    "snapshot": lambda client: client.snapshot(timeout=0.5),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("change", [*CHANGES, "voter"])
def test_admin_change_with_an_unknown_result_raises_unconfirmed(hub, node, change):
    def answer(op, args):
        if op == "members" and args[0] == "list":
            return OK, [["n1"], [], [], [], [], 1]
        return (OK, [node.id, 1, 0]) if op == "leadership" else (UNKNOWN, None)

    node.answer = answer
    with connect(hub) as client:
        client.members(60)
        with pytest.raises(Unconfirmed):
            CHANGES.get(change, lambda client: client.wait_for_voter("n2", 0))(client)


@pytest.mark.parametrize(("has_moved", "executed"), [(False, False), (True, None)])
def test_was_executed_is_false_for_a_refused_member_change_unless_a_prior_try_may_have_succeeded(
    hub, node, has_moved, executed
):
    index = 1

    def answer(op, args):
        nonlocal index
        if args[0] == "list":
            return OK, [["n1"], [], [], [], [], index]
        if has_moved and index == 1:
            index = 2
            return MOVED, None
        return MALFORMED, "refused"

    node.answer = answer
    with connect(hub) as client, pytest.raises(InvalidArgument) as raised:
        client.change_members("remove", "n2", timeout=60)
    assert was_executed(raised.value) is executed


@pytest.mark.parametrize("change", CHANGES)
def test_admin_change_on_a_closed_client_raises_unavailable_not_outcome_unknown(hub, change):
    with connect(hub) as client:
        pass
    with pytest.raises(Unavailable) as raised:
        CHANGES[change](client)
    assert not isinstance(raised.value, OutcomeUnknown)


@pytest.mark.parametrize("first", [Unavailable("a"), NotLeader("a", "n2"), Overloaded("a"), SessionExpired("a")])
@pytest.mark.parametrize(
    ("second", "reads", "is_unknown"),
    [(1, (), True), (OutcomeUnknown(), (), True), (1, (1,), False), (Unavailable(), (), False)],
)
def test_bulk_error_is_outcome_unknown_if_any_write_may_have_executed(first, second, reads, is_unknown):
    requests = [(b"", Future()), (b"", Future())]
    for (_, future), outcome in zip(requests, (first, second), strict=True):
        (future.set_exception if isinstance(outcome, Exception) else future.set_result)(outcome)
    with pytest.raises(type(first)) as raised:
        sync(gather)(requests, lambda batch: None, Settings(), False, reads)
    error = copy.deepcopy(raised.value)
    assert isinstance(error, OutcomeUnknown) == is_unknown and vars(error) == vars(first)
