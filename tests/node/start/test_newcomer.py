"""Unit tests for `Joining`: what a node with a new data directory drops, requests and logs, given what it has heard."""

from types import SimpleNamespace

import pytest

from raftplug.base.constants import APPEND, PRE_VOTE, PRE_VOTE_RESPONSE, REPLY, REQUEST, VOTE
from raftplug.errors import DiskFull, InvalidArgument, Unavailable, WrongDirectory
from raftplug.identity.facts import Declared
from raftplug.node.start.joining import Joining
from raftplug.node.start.last_location import LastLocation
from raftplug.node.trust.incarnations import Incarnations
from raftplug.replica.members.liveness import Probes
from raftplug.storage.interface import Identity
from raftplug.wire.administration import JoinState

TIMEOUT = 100
NAMES, CLUSTER, DIRECTORY = b"n" * 16, b"c" * 16, b"d" * 16


class Driver:
    """A stub for a group's driver, Raft instance and requester."""

    def __init__(self, core, group, joined):
        self.group, self.joined, self.configuration = group, joined, core.Configuration([] if joined else list("abc"))
        self.core = SimpleNamespace(Configuration=core.Configuration, Message=SimpleNamespace(decode=lambda body: body))
        self.raft = self.requester = self.membership = self
        self.admits = self.leader = None
        self.log, self.directory_ids = SimpleNamespace(last_index=0, base_index=1), SimpleNamespace(joined=joined)
        self.answers, self.nodes = [], ["earlier"]
        self.compaction = SimpleNamespace(is_empty=lambda: False, count_writes=int)

    def forget_role(self):
        pass

    def set_configuration(self, configuration):
        self.configuration = configuration

    def set_nodes(self, nodes):
        self.nodes = nodes

    def ask(self, request, answer, deadline):
        self.answers.append(answer)

    def passes(self, kind, source="b", index=0, flag=True):
        return self.admits is None or self.admits(self, source, kind, SimpleNamespace(index=index, flag=flag))


class Newcomer:
    """Node `a` with groups g and h.  This object also stubs its storage, transport and cluster identity."""

    def __init__(self, core, automatic=False, joined=False, id=None):
        self.drivers = {group: Driver(core, group, joined) for group in "gh"}
        self.driver, self.identity = self.drivers["g"], Identity("a", NAMES, DIRECTORY, 1, 1)
        self.id, self.names, self.is_full, self.now = id, NAMES, False, 1
        self.heard, self.founders, self.records, self.greeted, self.forgotten = ["b", "c"], [], [], [], 0
        given = {"storage": self, "cluster": self, "identity": self, "drivers": self.drivers, "keys": ()}
        given |= {
            "declared": Declared(id="a"),
            "incarnations": Incarnations(()),
            "names": list,
            "last_location": LastLocation(int),
            "wall_ms": int,
        }
        self.joining = Joining(
            **given, obstacle=lambda _: None, timeout_us=TIMEOUT, mark_ready=lambda _: None, greet=self.greeted.append
        )
        if automatic:
            self.joining.automate()

    def groups(self):
        return []

    def founded(self):
        return self.founders

    def has_heard(self, id):
        return id in self.heard

    def directory(self):
        return self.records

    def forget(self, id, replaced):
        pass

    def forget_founders(self, groups, configuration):
        if self.is_full:
            raise DiskFull("no room")
        self.forgotten += 1

    def record(self, id, groups=("g", "h"), names=NAMES, founded=CLUSTER):
        self.records.append({"id": id, "groups": list(groups), "cluster": names.hex(), "founded": founded.hex()})

    def tick(self, after=0):
        self.now += after
        self.joining.tick(self.now, True)

    def problem(self):
        return " ".join(self.joining.problems("g"))

    def answer(self, answer):
        """Let the node ask to join, and give it this response or error."""
        self.tick(TIMEOUT)
        future = self.driver.answers.pop()
        (future.set_exception if isinstance(answer, Exception) else future.set_result)(answer)
        self.tick()


@pytest.fixture
def applicant(core):
    return Newcomer(core, automatic=True, joined=True, id=CLUSTER)


def test_ending_a_liveness_probe_resets_how_long_the_member_counts_as_silent():
    claims = Probes(100)
    claims.observe("a", 0)
    claims.end("a")
    assert claims.observe("a", 50).lasted == 0


# -- founding ----------------------------------------------------------------------------------------------------------


def test_new_node_that_sees_an_existing_cluster_does_not_help_elect_a_leader_with_an_empty_log(core):
    node = Newcomer(core)
    passes, electing = node.driver.passes, (PRE_VOTE, VOTE, PRE_VOTE_RESPONSE)
    assert all(map(passes, electing)) and not node.problem()
    node.founders = ["c"]
    assert not any(map(passes, electing)) and not passes(PRE_VOTE_RESPONSE, "c", index=1)
    assert passes(APPEND) and passes(PRE_VOTE_RESPONSE, flag=False) and passes(VOTE, index=1) and passes(VOTE, "c")
    assert "already exists on c" in node.problem() and node.joining.problems("unknown") == []


@pytest.mark.parametrize("end", ["cluster id", "entry", "joined"])
def test_new_node_stops_dropping_vote_requests_once_it_can_no_longer_bootstrap(core, end):
    node = Newcomer(core)
    node.founders = ["c"]
    node.tick()
    assert not node.driver.passes(VOTE)
    node.id = CLUSTER if end == "cluster id" else None
    node.driver.log.last_index, node.driver.joined = int(end == "entry"), end == "joined"
    assert node.driver.passes(VOTE) and not node.problem()
    node.tick()
    assert node.driver.admits is None


def test_node_does_not_ask_to_join_a_removed_group(applicant):
    removed = applicant.drivers.pop("h")
    applicant.tick()
    assert applicant.driver.answers and not removed.answers


def test_established_member_neither_filters_messages_nor_polls_discovery_records(core):
    node = Newcomer(core, automatic=True, id=CLUSTER)
    assert node.driver.admits is None
    node.records = None
    node.tick()


def test_discovery_record_prevents_bootstrap_only_if_it_is_from_another_bootstrapped_peer(core):
    node = Newcomer(core)
    node.record("a")
    node.record("b", founded=b"")
    node.record("b", names=b"x" * 16)
    node.tick()
    assert not node.problem()
    node.record("c", groups=["g", ["no name"]])
    node.tick()
    assert "already exists on c" in node.problem() and not node.greeted


@pytest.mark.parametrize("automatic", [False, True])
def test_bootstrap_waits_for_all_initial_members_only_with_auto_join(core, automatic):
    node = Newcomer(core, automatic)
    node.heard = ["b"]
    assert node.driver.passes(VOTE) != automatic and ("waiting for c," in node.problem()) == automatic
    node.heard = ["b", "c"]
    assert node.driver.passes(VOTE)


def test_auto_join_node_contacts_discovered_nodes_until_it_knows_the_cluster_id(core):
    node = Newcomer(core, automatic=True, joined=True)
    node.record("b")
    node.tick()
    node.id = CLUSTER
    node.tick()
    assert node.greeted == ["b"]


@pytest.mark.parametrize("by", ["tick", "item"])
def test_auto_join_node_switches_from_bootstrapping_to_joining_only_after_persisting_the_switch(core, by):
    node = Newcomer(core, automatic=True)
    step = node.tick if by == "tick" else lambda: node.driver.passes(APPEND)
    node.founders, node.is_full = ["b"], True
    assert not step() and not node.driver.joined
    node.is_full = False
    assert not step() and not step()
    assert node.forgotten == 1 and node.driver.joined and not node.driver.configuration.members()


def test_node_with_log_entries_does_not_abandon_its_bootstrap(core):
    node = Newcomer(core, automatic=True)
    node.founders, node.drivers["h"].log.last_index = ["b"], 1
    assert node.driver.passes(APPEND) and not node.forgotten


# -- joining -----------------------------------------------------------------------------------------------------------


def test_node_does_not_ask_to_join_a_group_that_already_lists_its_directory(core):
    node = Newcomer(core, joined=True, id=CLUSTER)
    node.driver.configuration = core.Configuration(["a"], directory_ids={"a": DIRECTORY})
    node.joining.automate()
    node.tick()
    assert not node.driver.answers and node.drivers["h"].answers


def test_joining_node_drops_raft_appends_until_it_is_admitted(applicant):
    for answer in ([JoinState.WAITING, "not yet"], [JoinState.ADMITTED, ""]):
        assert [applicant.driver.passes(kind) for kind in (APPEND, REQUEST, REPLY)] == [False, True, True]
        applicant.answer(answer)
    assert applicant.driver.passes(APPEND) and not applicant.problem()
    applicant.tick()
    assert applicant.driver.admits is None


def test_node_that_joins_instead_of_bootstrapping_stops_filtering_messages_once_admitted(core):
    node = Newcomer(core, automatic=True)
    node.founders = ["b"]
    node.answer([JoinState.ADMITTED, ""])
    node.tick()
    assert node.driver.admits is None


def test_node_prefers_to_send_its_join_request_to_nodes_that_advertise_the_group(core):
    node = Newcomer(core, automatic=True, joined=True)
    node.record("b", groups=["g"])
    node.tick()
    assert not node.driver.answers
    node.founders = ["c"]
    node.tick()
    assert [driver.nodes for driver in node.drivers.values()] == [["b"], ["c"]]


def test_join_requests_are_sent_one_at_a_time_and_at_most_twice_per_timeout(applicant):
    answers = applicant.driver.answers
    applicant.answer([JoinState.WAITING, "not yet"])
    applicant.tick(TIMEOUT // 2 - 1)
    assert not answers and applicant.driver.nodes == ["earlier"]
    applicant.tick(1)
    assert len(answers) == 1
    for _ in range(2):
        applicant.tick(TIMEOUT)
    assert len(answers) == 1


@pytest.mark.parametrize(("error", "text"), [(InvalidArgument("why"), "refuses: why"), (Unavailable("x"), "no leader")])
def test_joining_node_reports_whether_it_was_refused_or_found_no_leader(applicant, error, text):
    applicant.answer(error)
    assert text in applicant.problem()


def test_joining_node_stops_after_twenty_consecutive_responses_that_its_id_is_taken(applicant):
    for state in [*[JoinState.TAKEN] * 19, JoinState.WAITING, *[JoinState.TAKEN] * 19]:
        applicant.answer([state, "why"])
    with pytest.raises(WrongDirectory):
        applicant.answer([JoinState.TAKEN, "why"])


def test_waiting_to_join_is_logged_once_after_three_timeouts(applicant, caplog):
    for after, count in ((0, 0), (3 * TIMEOUT - 1, 0), (1, 1), (3 * TIMEOUT, 1)):
        applicant.tick(after)
        assert sum("is waiting to join" in each.message for each in caplog.records) == count
