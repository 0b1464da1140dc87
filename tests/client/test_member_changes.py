"""Tests for the requests that `change_members` sends, against a scripted leader on a fake clock."""

import math
from types import SimpleNamespace

import pytest

from raftplug import Future, Settings
from raftplug.client.admin import Admin
from raftplug.errors import ChangeRefused, InvalidArgument, Unavailable, Unconfirmed


def members(voters="abc", outgoing="", learners="", joining="", witnesses=""):
    return {name: list(ids) for name, ids in locals().items()}


class Script:
    """A leader that returns the given memberships, or raises the given errors, in order.  The last answer repeats."""

    def __init__(self, *answers):
        self.answers, self.now, self.asked, self.timeouts = list(answers), 0.0, [], []
        loop = SimpleNamespace(ask=None, known_id=lambda id: id)
        self.admin = Admin("g", Settings(), SimpleNamespace(loop=loop, clock=self), self.submit)

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def submit(self, _, timeout, request):
        self.asked.append(request)
        self.timeouts.append(timeout)
        assert len(self.asked) < 100
        answer, future = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0], Future()
        if isinstance(answer, Exception):
            raise answer
        future.set_result([*answer.values(), len(self.asked)])
        return future

    def replace(self, *ids):
        return self.admin.change_members("replace", *ids)

    def changes(self):
        return [(action, *ids) for action, ids, _ in self.asked if action != "list"]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [((1, "a"), "action"), (("replace", "a"), "two"), (("replace", "a", "b", "c"), "two"), (("add", "~a"), "member")],
)
def test_change_members_rejects_invalid_arguments_before_sending_a_request(arguments, text):
    script = Script(members())
    with pytest.raises(InvalidArgument, match=text):
        script.admin.change_members(*arguments)
    assert not script.asked


@pytest.mark.parametrize(("action", "witnesses"), [("add", ""), ("witness", "c")])
def test_replace_removes_the_old_member_only_after_the_new_member_votes_in_the_same_role(action, witnesses):
    before, joining = members(witnesses=witnesses), members(learners="d", joining="d")
    joint, both, after = members("abcd", outgoing="abc"), members("abcd"), members("abd")
    script = Script(before, before, joining, joining, joint, both, both, after)
    assert script.replace("c", "d") == after
    assert script.changes() == [(action, "d"), ("remove", "c")] and len(script.asked) == 8
    assert min(script.timeouts) > 9, "each request may take all the time that is left"


def test_replace_keeps_the_old_member_if_the_new_member_never_catches_up():
    script = Script(members(learners="d", joining="d"))
    with pytest.raises(Unconfirmed, match="caught up"):
        script.admin.change_members("replace", "c", "d", timeout=0.1)
    assert script.changes() == [("add", "d")] and script.now == 0.1
    assert min(script.timeouts) == 0.05, "the last look at the members has time for an answer"


def test_repeating_a_completed_replace_changes_nothing():
    script = Script(members("abd"))
    assert script.replace("c", "d") == members("abd") and not script.changes()


@pytest.mark.parametrize(("old", "new"), [("x", "d"), ("l", "a"), ("l", "d")])
def test_replace_with_another_id_is_rejected_if_the_old_member_is_not_a_voter(old, new):
    script = Script(members(learners="l"))
    with pytest.raises(InvalidArgument, match="voter"):
        script.replace(old, new)
    assert not script.changes()


@pytest.mark.parametrize("joining", [[1], []])
def test_replacing_a_member_under_its_own_id_waits_for_promotion_only_if_it_was_a_voter(joining):
    renewed, voting = members("ab", learners=[1], joining=joining), members(["a", "b", 1])
    script = Script(voting, renewed, renewed, voting)
    assert script.replace(1, "1") == (voting if joining else renewed) and script.changes() == [("renew", 1)]


def test_change_members_retries_if_the_configuration_changed_since_it_was_read():
    script = Script(members(), ChangeRefused("moved"), members())
    script.admin.change_members("remove", "c", timeout=None)
    assert [index for action, _, index in script.asked if action == "remove"] == [1, 3]
    assert set(script.timeouts) == {math.inf}


@pytest.mark.parametrize(("action", "error"), [("known", Unavailable), ("remove", Unconfirmed)])
def test_unanswered_request_raises_unconfirmed_only_if_it_changes_the_membership(action, error):
    with pytest.raises(Unavailable) as raised:
        Script(members(), Unavailable("no leader")).admin.change_members(action, "c")
    assert type(raised.value) is error


def test_change_members_retries_past_its_deadline_with_a_timeout_of_zero_not_a_negative_one():
    script = Script(members(), ChangeRefused("moved"), members())
    script.admin.change_members("remove", "c", timeout=0.01)
    assert script.timeouts == [0.01, 0.01, 0, 0]


def test_replace_timeout_error_explains_how_to_remove_a_mistyped_id():
    with pytest.raises(Unconfirmed, match=r"`raftplug members remove d`.*\w$"):
        Script(members(learners="d", joining="d")).admin.change_members("replace", "c", "d", timeout=0.1)
