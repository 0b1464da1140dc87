"""Tests for how a leader's `Membership` handles one request to change, join or replace a member.

To *renew* a member is to open its id to a new data directory.
"""

from types import SimpleNamespace

import pytest

from raftplug.base.constants import MOVED, OK, UNKNOWN
from raftplug.base.operations import Administer
from raftplug.base.settings import Settings
from raftplug.errors import InvalidArgument, Overloaded, WrongDirectory
from raftplug.replica.environment import NodeView
from raftplug.replica.members.membership import Membership, plan
from raftplug.wire.administration import JoinState

TIMEOUT = 100_000
INDEX = 5
DIRECTORIES = {id: id.encode() * 16 for id in "abcl"}
NEW = b"n" * 16


class Leader:
    """A fake Raft core and node for `a`, the leader of voters a, b, c and learner l.  All of them respond."""

    def __init__(self, core):
        self.core, self.id, self.term, self.now = core, "a", 1, 10 * TIMEOUT
        self.commit = self.configuration_index = INDEX
        self.joined, self.directory_id = False, DIRECTORIES["a"]
        self.configure()
        self.progress = {id: SimpleNamespace(contact=self.now, lost=0) for id in "bcl"}
        self.alone, self.heard, self.begun, self.replies = 0, dict(DIRECTORIES), [], []
        identity = SimpleNamespace(id=b"c" * 16)
        node = NodeView(cluster_identity=identity, alone_us=lambda _: self.alone, directory_of=self.heard.get)
        settings = Settings(election_timeout_ms=TIMEOUT // 1000, heartbeat_ms=10)
        environment = SimpleNamespace(clock=lambda: self.now, wall_us=lambda: 0)
        self.context = SimpleNamespace(group="g", raft=self, node=node, settings=settings, environment=environment)
        self.context.replica_status = core.ReplicaStatus()
        self.membership = Membership(self.context, ())

    def configure(self, **changes):
        given = {"voters": ["a", "b", "c"], "learners": ["l"], "directory_ids": DIRECTORIES, **changes}
        self.configuration = self.core.Configuration(**given)

    def configuration_at(self, index):
        return self.configuration

    def change(self, target):
        self.begun.append(target)
        return INDEX + 1

    def applicable(self):
        return self.commit

    def unquiesce(self):
        pass

    def ask(self, action, *members, source="~client", index=INDEX):
        """The reply, or None while the caller waits."""
        self.replies = []
        caller = SimpleNamespace(source=source, reply=lambda *reply: self.replies.append(reply))
        self.membership.receive(caller, Administer(action, list(members), index))
        return self.replies[0] if self.replies else None

    def join(self, id, directory=NEW):
        return self.ask("join", directory.hex(), source=id)[1][0]

    def renew(self, id, after=0, silent="c", **options):
        """Advance the time, during which all members but the `silent` ones respond, and then request a renewal."""
        self.now += after
        for peer in self.progress.keys() - set(silent):
            self.progress[peer].contact = self.now
        return self.ask("renew", id, **options)[0]


@pytest.fixture
def leader(core):
    return Leader(core)


# -- a new directory asks to join --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "arguments"), [("~client", [NEW.hex()]), ("d", ["ab"]), ("d", ["no hex"]), ("d", [1]), ("d", [])]
)
def test_only_a_node_with_a_directory_id_can_join(leader, source, arguments):
    with pytest.raises(InvalidArgument, match="only a node"):
        leader.ask("join", *arguments, source=source)


def test_string_id_that_looks_like_a_members_integer_id_cannot_join(leader):
    leader.configure(voters=["a", 1])
    with pytest.raises(InvalidArgument, match="as 1"):
        leader.join("1")


@pytest.mark.parametrize("change", ["uncommitted", "joint"])
def test_join_and_renew_wait_while_a_membership_change_is_in_progress(leader, change):
    if change == "joint":
        leader.configure(outgoing=["a"])
    else:
        leader.commit -= 1
    assert leader.join("d") == leader.join("b", DIRECTORIES["b"]) == JoinState.WAITING
    assert leader.renew("a") == MOVED and not leader.begun


@pytest.mark.parametrize("id", ["c", "l"])
def test_node_with_a_new_data_directory_replaces_a_member_only_after_three_silent_election_timeouts(leader, id):
    for leader.alone, state in (
        (TIMEOUT - 1, JoinState.TAKEN),
        (TIMEOUT, JoinState.WAITING),
        (3 * TIMEOUT - 1, JoinState.WAITING),
    ):
        assert leader.join(id) == state and not leader.begun
    leader.alone += 1
    assert leader.join(id) == JoinState.WAITING
    (target,) = leader.begun
    assert id not in target.members() and target.departed == {id: b"add" if id == "c" else b"learn"}


@pytest.mark.parametrize(("id", "alone"), [("l", 0), ("c", TIMEOUT)])
def test_members_first_data_directory_id_is_recorded_at_once_for_a_learner_but_later_for_a_voter(leader, id, alone):
    leader.configure(directory_ids={})
    assert leader.join("c") == JoinState.TAKEN and not leader.begun
    leader.alone = alone
    assert leader.join(id) == JoinState.WAITING
    (target,) = leader.begun
    assert (target.members(), target.directory_ids, target.cluster_id) == (list("abcl"), {id: NEW}, b"c" * 16)


@pytest.mark.parametrize(("silence", "is_removed"), [(TIMEOUT - 1, True), (TIMEOUT, False)])
def test_join_removes_the_old_member_only_if_the_responsive_others_form_a_quorum(leader, silence, is_removed):
    leader.alone = 3 * TIMEOUT
    leader.progress["b"].contact -= silence
    assert leader.join("c") == JoinState.WAITING and bool(leader.begun) == is_removed


def test_replacement_for_a_learner_that_awaited_promotion_is_to_be_added_as_a_voter(leader):
    leader.configure(joining=["l"])
    assert plan(leader.configuration, "vacate", ["l"]).departed == {"l": b"add"}


def test_join_admits_a_member_whose_data_directory_id_matches_the_recorded_one(leader):
    assert leader.join("c", DIRECTORIES["c"]) == JoinState.ADMITTED and not leader.begun


# -- an operator opens an id to a new directory ------------------------------------------------------------------------


@pytest.mark.parametrize(("ids", "text"), [([], "one member"), (["b", "c"], "one member"), (["d"], "not a member")])
def test_renew_requires_exactly_one_existing_member(leader, ids, text):
    with pytest.raises(InvalidArgument, match=text):
        leader.ask("renew", *ids)


def test_renew_changes_nothing_for_the_leader_or_a_member_without_a_recorded_data_directory(leader):
    leader.configure(directory_ids={"a": DIRECTORIES["a"]})
    assert leader.renew("a") == leader.renew("c") == OK and not leader.begun


def test_renew_does_not_replace_a_member_that_turns_out_to_be_alive(leader):
    assert [leader.renew("c"), leader.renew("c", 1, silent="")] == [MOVED, OK] and not leader.begun


@pytest.mark.parametrize("silent", ["c", ""], ids=["silent", "another directory answers"])
def test_renew_removes_a_member_once_its_directory_is_silent_for_three_election_timeouts(leader, silent):
    if not silent:
        leader.heard["c"] = NEW
    for after in (0, TIMEOUT, TIMEOUT, TIMEOUT - 1):
        assert leader.renew("c", after, silent) == MOVED and not leader.begun
    assert leader.renew("c", 1, silent) == MOVED
    assert [each.departed for each in leader.begun] == [{"c": b"add"}]


@pytest.mark.parametrize(("terms", "pause"), [(1, 2 * TIMEOUT - 1), (0, 2 * TIMEOUT)])
def test_renew_restarts_its_silence_timer_in_a_new_term_or_after_a_gap_in_requests(leader, terms, pause):
    leader.renew("c")
    leader.renew("c", TIMEOUT + 1)
    leader.term += terms
    assert leader.renew("c", pause) == MOVED and not leader.begun


def test_renew_adds_a_replaced_member_back_only_if_the_request_has_the_current_configuration_index(leader):
    leader.configure(departed={"d": b"learn", "e": b"removed"})
    assert leader.renew("d", index=INDEX - 1) == MOVED and not leader.begun
    assert leader.renew("d") == MOVED
    assert [(each.learners, each.joining) for each in leader.begun] == [(("d", "l"), ())]
    with pytest.raises(InvalidArgument, match="removed"):
        leader.renew("e")


# -- other changes -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("action", "id"), [("witness", "c"), ("learn", "l"), ("demote", "l"), ("promote", "b"), ("add", "b")]
)
def test_change_that_is_already_in_effect_succeeds_immediately_even_with_a_stale_index(leader, action, id):
    leader.configure(witnesses=["c"])
    assert leader.ask(action, id, index=0) == (OK, [list("abc"), [], ["l"], [], ["c"], INDEX]) and not leader.begun


def test_a_change_leaves_the_other_learners_as_they_are(leader):
    leader.configure(learners=["k", "l", "m"], joining=["k", "l"])
    for action in ("add", "promote"):
        assert plan(leader.configuration, action, ["l"]) == leader.configuration
        assert plan(leader.configuration, action, ["m"]).joining == ("k", "l", "m")


def test_a_change_for_an_earlier_configuration_is_refused(leader):
    assert leader.ask("remove", "c", index=INDEX - 1)[0] == MOVED and not leader.begun


def test_admin_request_known_succeeds_only_for_ids_of_current_or_former_members(leader):
    leader.configure(departed={"d": b"removed"})
    assert leader.ask("known", "l", "d")[0] == OK
    with pytest.raises(InvalidArgument, match="not a member"):
        leader.ask("known", "b", "e")


def test_only_list_requests_are_answered_during_a_joint_configuration(leader):
    leader.configure(outgoing=["a"])
    leader.commit -= 1
    assert leader.ask("list") == (OK, [list("abc"), ["a"], ["l"], [], [], INDEX])
    assert leader.ask("add", "b") is None


def test_list_request_is_not_answered_with_an_uncommitted_configuration(leader):
    leader.commit -= 1
    assert leader.ask("list") is None
    leader.membership.step_down()
    assert [code for code, _ in leader.replies] == [UNKNOWN]


def test_change_is_answered_only_when_its_final_non_joint_configuration_is_applied(leader):
    assert leader.ask("remove", "c") is None
    leader.membership.apply(INDEX)
    leader.configure(outgoing=["a"])
    leader.membership.apply(INDEX + 1)
    assert not leader.replies
    leader.configure()
    leader.membership.apply(INDEX + 1)
    assert [code for code, _ in leader.replies] == [OK]


def test_too_many_waiting_membership_changes_raise_overloaded(leader, monkeypatch):
    monkeypatch.setattr("raftplug.replica.members.membership._MAX_WAITING", 1)
    leader.ask("remove", "c")
    with pytest.raises(Overloaded):
        leader.ask("remove", "c")


def test_membership_change_records_an_empty_cluster_id_before_the_cluster_has_an_id(leader):
    leader.context.node.cluster_identity.id = None
    leader.ask("remove", "c")
    assert leader.begun[0].cluster_id == b""


def test_membership_change_keeps_the_recorded_cluster_id_if_the_node_has_no_cluster_identity(leader):
    leader.context.node = NodeView()
    leader.membership = Membership(leader.context, ())
    leader.configure(cluster_id=b"k" * 16)
    leader.ask("remove", "c")
    assert leader.begun[0].cluster_id == b"k" * 16


@pytest.mark.parametrize(("before", "after", "text"), [([], ["a"], "is a witness"), (["a"], [], "is no witness")])
def test_data_directory_cannot_switch_between_witness_and_full_member(leader, before, after, text):
    check, make = leader.membership.check_witness, leader.core.Configuration
    check(make(["b"]))
    assert leader.context.replica_status.is_witness is None
    check(make(["a", "b"], witnesses=before))
    with pytest.raises(WrongDirectory, match=text):
        check(make(["a", "b"], witnesses=after))
