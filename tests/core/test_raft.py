"""Tests for the `Raft` class, one property at a time, and under the random faults of proof/storm.py.

Bugs that shipped elsewhere are in proof/test_known_bugs.py, whose bug numbers some docstrings cite.  This file covers
the remaining defects of little_raft, and the promises in raft.py's docstrings.  proof/rules.py has `Net` and `Disk`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from raftplug import codec
from raftplug import core as chosen_core
from raftplug.base.constants import (
    APPEND,
    APPEND_RESPONSE,
    CANDIDATE,
    CONFIGURATION,
    FOLLOWER,
    HIGHEST,
    INSTALL,
    LEADER,
    LIMIT,
    PRE_CANDIDATE,
    PRE_VOTE,
    PRE_VOTE_RESPONSE,
    PROBE,
    REPLICATE,
    SNAPSHOT,
    TERMS_AHEAD,
    TRANSITION,
    VOTE,
    VOTE_RESPONSE,
)
from raftplug.errors import InvariantViolated, MalformedBlock, MalformedMessage, NotLeader
from rules import ELECTION, HEARTBEAT, Disk, Net
from storm import Storm
from support.cores import load_core

LATER = codec.encode([[1, 2], [], [], [], [], [], b"", "as a later version writes it"])


def _proposed(net: Net, leader: Any, count: int, payload: bytes = b"x") -> None:
    for _ in range(count):
        leader.propose(TRANSITION, payload)
    net.pump(leader.id)


def _kinds(*kinds: int) -> Callable[[int, int, Any], bool]:
    return lambda source, target, message: message.kind in kinds


def _state(raft: Any) -> tuple[Any, ...]:
    log = raft.log
    entries = log.slice(log.base_index + 1, log.last_index + 1) if len(log) else b""
    return (raft.term, raft.vote, raft.role, raft.commit, raft.stable, log.base_index, entries)


# ------------------------------------------------------------------ quorums


def test_a_single_node_elects_itself_and_commits_alone(core: Any) -> None:
    net = Net(core, 1)
    leader = net.elect(1)
    _proposed(net, leader, 3)
    assert leader.commit == leader.applicable() == 4
    assert net.sent == []


@pytest.mark.parametrize(("size", "needed"), [(2, 2), (3, 2), (4, 3), (5, 3), (6, 4)])
def test_fewer_than_a_majority_neither_elect_nor_commit(core: Any, size: int, needed: int) -> None:
    """little_raft elects with 2 votes of 4 and 3 of 6."""
    net = Net(core, size)
    net.cut = set(range(needed, size + 1))  # One fewer than needed is left.
    net.campaign(1)
    net.deliver()
    assert net.rafts[1].role == PRE_CANDIDATE
    net.cut = set()
    leader = net.elect(1)
    net.deliver()
    committed = leader.commit
    net.cut = set(range(needed, size + 1))
    _proposed(net, leader, 1)
    net.deliver()
    assert leader.commit == committed
    net.cut = set(range(needed + 1, size + 1))
    net.heartbeat(1)
    net.deliver()
    net.heartbeat(1)
    net.deliver()
    assert leader.commit == committed + 1


def test_candidate_with_exactly_half_of_the_votes_is_not_elected(core: Any) -> None:
    """A majority has granted the pre-vote, so this tests the count of the real votes."""
    net = Net(core, 4)
    net.campaign(1)
    net.deliver(_kinds(PRE_VOTE, PRE_VOTE_RESPONSE))
    assert net.rafts[1].role == CANDIDATE
    net.step(1, 2, net.message(VOTE_RESPONSE, 1, flag=True))
    assert net.rafts[1].role == CANDIDATE
    net.step(1, 3, net.message(VOTE_RESPONSE, 1, flag=True))
    assert net.rafts[1].role == LEADER


# -------------------------------------------------------- terms and elections


def test_stale_leader_cannot_truncate_entries_of_a_newer_term(core: Any) -> None:
    """little_raft's follower stays in its old term, so that the old leader can still truncate."""
    net = Net(core, 3)
    net.append(1, source=2, term=1, previous=(0, 0), terms=[1, 1])
    net.append(1, source=3, term=2, previous=(1, 1), terms=[2, 2], commit=3)
    assert net.rafts[1].term == net.disks[1].term == 2
    answer = net.append(1, source=2, term=1, previous=(1, 1), terms=[1])
    assert not answer.flag and answer.term == 2
    assert net.terms(1) == [1, 2, 2]


@pytest.mark.parametrize("kind", [APPEND, SNAPSHOT, APPEND_RESPONSE, VOTE_RESPONSE])
def test_a_leader_that_meets_a_higher_term_steps_down(core: Any, kind: int) -> None:
    """little_raft's leader drops every request, whatever its term."""
    net = Net(core, 3)
    leader = net.elect(1)
    net.step(1, 2, net.message(kind, leader.term + 1, index=leader.log.last_index, log_term=leader.term))
    assert leader.role == FOLLOWER and leader.term == net.disks[1].term == 2


def test_stale_vote_request_is_refused_and_does_not_use_up_the_vote(core: Any) -> None:
    """little_raft refuses such a request, and then also grants it."""
    net = Net(core, 3, {1: Disk(core, term=5)})
    answers = net.step(1, 2, net.message(VOTE, 4, index=9, log_term=4))
    assert [(answer.flag, answer.term) for answer in answers] == [(False, 5)]
    assert net.rafts[1].vote is None
    assert [answer.flag for answer in net.step(1, 3, net.message(VOTE, 5))] == [True]


def test_a_replica_that_hears_its_leader_ignores_candidates(core: Any) -> None:
    """Ongaro 2014 §4.2.3: the replica does not even adopt a candidate's term, until the leader is silent."""
    net = Net(core, 3)
    net.elect(1)
    net.deliver()
    for raft in (net.rafts[1], net.rafts[2]):
        before = _state(raft)
        assert net.step(raft.id, 3, net.message(VOTE, 9, index=99, log_term=8)) == []
        assert not net.step(raft.id, 3, net.message(PRE_VOTE, 9, index=99, log_term=8))[-1].flag
        assert _state(raft) == before
    net.wait(ELECTION)
    assert net.step(2, 3, net.message(VOTE, 9, index=99, log_term=8))[-1].flag


@pytest.mark.parametrize("granted", [True, False])
def test_pre_vote_request_does_not_change_the_voters_state(core: Any, granted: bool) -> None:
    net = Net(core, 3, {1: Disk(core, [1, 1], vote=3)})
    raft = net.rafts[1]
    before = (*_state(raft), raft.leader, raft.deadline(), raft.contact)
    net.wait(ELECTION)
    fields = {"index": 2 if granted else 1, "log_term": 1}
    answers = net.step(1, 2, net.message(PRE_VOTE, 7, **fields))
    assert [answer.flag for answer in answers] == [granted]
    assert (*_state(raft), raft.leader, raft.deadline(), raft.contact) == before


def test_an_isolated_replica_does_not_raise_its_term(core: Any) -> None:
    net = Net(core, 3)
    leader = net.elect(1)
    net.cut = {3}
    for _ in range(20):
        net.campaign(3)
        net.deliver()
    assert net.rafts[3].term == 1
    net.cut = set()
    net.now = leader.now
    net.heartbeat(1)
    net.deliver()
    assert leader.role == LEADER and net.rafts[3].leader == 1


# ----------------------------------------------------------------- durability


def test_vote_requests_votes_and_acknowledgements_are_sent_only_after_the_disk_write(core: Any) -> None:
    """Each of the three kinds of message is checked in turn."""
    net = Net(core, 3)
    net.slow = {1, 2}
    net.campaign(1)
    net.step(1, 3, net.message(PRE_VOTE_RESPONSE, 1, flag=True))
    assert net.rafts[1].role == CANDIDATE
    assert not [message for _, _, message in net.sent if message.kind == VOTE]
    assert {message.kind for message in net.sync(1)} == {VOTE}
    net.deliver(_kinds(VOTE))
    assert not [source for source, _, message in net.sent if message.kind == VOTE_RESPONSE and source == 2]
    assert [message.kind for message in net.sync(2)] == [VOTE_RESPONSE]
    net.sent.clear()
    net.append(2, source=1, term=1, previous=(0, 0), terms=[1])
    assert not [message for _, _, message in net.sent if message.index]
    assert [(message.index, message.flag) for message in net.sync(2)] == [(1, True)]


@pytest.mark.parametrize("context", [0, 1], ids=["heartbeat", "read round"])
def test_append_response_during_a_disk_write_acknowledges_only_durable_entries(core: Any, context: int) -> None:
    net = Net(core, 3)
    net.slow = {1}
    net.append(1, source=2, term=1, previous=(0, 0), terms=[1])
    net.sync(1)  # The term, and entry 1.
    net.append(1, source=2, term=1, previous=(1, 1), terms=[1, 1])
    answer = net.step(1, 2, net.message(APPEND, 1, index=3, log_term=1, context=context))[-1]
    assert (answer.flag, answer.index, answer.hint, answer.context) == (True, 1, 3, context)
    assert net.sync(1)[-1].index == 3


def test_leader_counts_itself_toward_the_quorum_only_once_the_entry_is_on_its_disk(core: Any) -> None:
    net = Net(core, 4)
    leader = net.elect(1)
    net.deliver()
    net.slow, net.cut = {1}, {4}
    _proposed(net, leader, 1)
    net.deliver()
    assert leader.progress[2].match == leader.progress[3].match == 2
    assert leader.commit == 1  # Two of four: its own disk would be the third.
    net.sync(1)
    assert leader.commit == 2


def test_leader_can_commit_but_not_apply_an_entry_that_is_not_yet_on_its_disk(core: Any) -> None:
    """Ongaro 2014 §10.2.1; a snapshot could otherwise outrun the log on the disk."""
    net = Net(core, 3)
    leader = net.elect(1)
    net.deliver()
    net.slow = {1}
    _proposed(net, leader, 1)
    net.deliver()
    assert (leader.commit, leader.applicable()) == (2, 1)
    net.sync(1)
    assert leader.applicable() == 2


def test_completed_disk_write_marks_as_stable_only_entries_not_truncated_meanwhile(core: Any) -> None:
    """The log is truncated several times, at different indexes, during one disk write."""
    net = Net(core, 5, {1: Disk(core, [1])})
    net.slow = {1}
    net.append(1, source=2, term=1, previous=(1, 1), terms=[1, 1, 1, 1])
    net.append(1, source=3, term=2, previous=(4, 1), terms=[2, 2])
    net.append(1, source=4, term=3, previous=(2, 1), terms=[3])
    net.append(1, source=5, term=4, previous=(2, 1), terms=[4, 4, 4])
    net.sync(1)
    assert net.rafts[1].stable == 2  # Of the five entries written, two are still in the log.
    assert [net.rafts[1].log.checksum_at(i) == net.disks[1].log.checksum_at(i) for i in (1, 2)] == [True, True]
    net.sync(1)
    assert net.rafts[1].stable == 5
    assert net.disks[1].log.last_term == 4 and net.disks[1].log.last_index == 5


def test_vote_of_a_newer_term_is_not_sent_when_the_write_of_an_older_term_completes(core: Any) -> None:
    net = Net(core, 3)
    net.slow = {1}
    net.step(1, 2, net.message(VOTE, 1))
    net.step(1, 3, net.message(VOTE, 2))
    assert net.sync(1) == []
    assert [(message.peer, message.term, message.flag) for message in net.sync(1)] == [(3, 2, True)]


def test_persisted_raises_invariant_violated_if_no_write_is_in_progress(core: Any) -> None:
    with pytest.raises(InvariantViolated, match="no write is under way"):
        Net(core, 3).rafts[1].persisted()


# ------------------------------------------------------------------ following


def test_conflict_in_a_compacted_log_is_truncated_at_the_correct_index(core: Any) -> None:
    """little_raft truncates its vector at the global index, keeps the conflicting tail, and reports success."""
    net = Net(core, 3)
    net.append(1, source=2, term=1, previous=(0, 0), terms=[1] * 8, commit=5)
    net.rafts[1].snapshot_stored(5, 0)
    net.disks[1].log.compact(5)
    answer = net.append(1, source=3, term=2, previous=(6, 1), terms=[2])
    assert (answer.flag, answer.index) == (True, 7)
    assert net.terms(1) == [1, 2]
    assert net.boot(1).log.last_index == 7


def test_ready_reports_truncated_entries_exactly_once(core: Any) -> None:
    net = Net(core, 3, {1: Disk(core, [1, 1, 1])})
    raft = net.rafts[1]
    log = core.Log(1, 1, raft.log.checksum_at(1))
    log.append(2, TRANSITION, b"new")
    message = net.message(APPEND, 2, index=1, log_term=1, data=log.slice(2, 3))
    raft.step(message, 2)
    assert raft.ready().truncated == [(2, TRANSITION, 1, b"2/1"), (3, TRANSITION, 1, b"3/1")]
    assert not raft.ready().truncated


def test_append_with_a_configuration_of_a_newer_format_is_rejected_entirely(core: Any) -> None:
    """A newer release may write it.  A replica that acknowledged such an entry could not restart from its log."""
    net = Net(core, 3)
    net.append(1, source=2, term=1, previous=(0, 0), terms=[1], commit=1)
    before = core.Configuration((1, 2, 3))
    log = core.Log(1, 1, net.rafts[1].log.checksum_at(1))
    log.append(1, TRANSITION, b"x")
    log.append(1, CONFIGURATION, core.Configuration((1, 2)).encode())
    log.append(1, CONFIGURATION, LATER)
    message = net.message(APPEND, 1, index=1, log_term=1, commit=4, data=log.slice(2, 5))
    with pytest.raises(MalformedMessage, match="cannot be taken"):
        net.step(1, 2, message)
    assert net.pump(1) == []
    assert (net.terms(1), net.rafts[1].commit, net.rafts[1].configuration) == ([1], 1, before)
    assert net.boot(1).configuration == before
    net.append(1, source=2, term=1, previous=(1, 1), terms=[], commit=1)


@pytest.mark.parametrize(
    "garbage",
    [
        b"",
        b"garbage",
        codec.encode(5),
        codec.encode([[1, 2], "few"]),
        codec.encode([[1], [], [], [], [[1, 5]]]),
        codec.encode([[1, 1], [], [], [], []]),
        codec.encode([[1], [], [], [], [], [], b"short"]),
    ],
)
def test_configuration_entry_with_a_garbage_payload_changes_no_members_on_any_replica(
    core: Any, garbage: bytes
) -> None:
    net = Net(core, 3)
    net.elect(1)
    before = net.rafts[1].configuration
    net.rafts[1].propose(CONFIGURATION, garbage)
    net.pump(1)
    net.deliver()
    net.heartbeat(1)
    net.deliver()
    for id in (1, 2, 3):
        assert (net.rafts[id].commit, net.rafts[id].configuration) == (2, before)
        assert net.boot(id).configuration == before


def test_valid_configuration_in_a_rejected_append_does_not_take_effect(core: Any) -> None:
    net = Net(core, 3)
    net.append(1, source=2, term=1, previous=(0, 0), terms=[1], commit=1)
    log = core.Log(1, 1, net.rafts[1].log.checksum_at(1))
    log.append(1, CONFIGURATION, core.Configuration((1, 2)).encode())
    log.append(1, CONFIGURATION, LATER)
    with pytest.raises(MalformedMessage, match="cannot be taken"):
        net.step(1, 2, net.message(APPEND, 1, index=1, log_term=1, data=log.slice(2, 4)))
    net.append(1, source=2, term=1, previous=(1, 1), terms=[1, 1])
    assert net.rafts[1].configuration == core.Configuration((1, 2, 3))


@pytest.mark.parametrize("kind", [APPEND_RESPONSE, VOTE_RESPONSE, PRE_VOTE_RESPONSE, APPEND, SNAPSHOT])
def test_message_with_a_huge_term_raises_the_term_by_a_bounded_step(core: Any, kind: int) -> None:
    """A forged acknowledgement of term 2^63 - 3 left no term for an election."""
    net = Net(core, 3)
    leader = net.elect(1)
    net.step(1, 2, net.message(kind, LIMIT - 3, index=1, log_term=1))
    assert (leader.role, leader.term, leader.leader) == (FOLLOWER, 1 + TERMS_AHEAD, None)
    for _ in range(2):
        for id in net.rafts:
            net.rafts[id].set_time(net.now + 2 * ELECTION)
        net.campaign(1)
        net.deliver()
    assert leader.role == LEADER and TERMS_AHEAD < leader.term < TERMS_AHEAD + 10
    assert {raft.term for raft in net.rafts.values()} == {leader.term}


def test_nodes_whose_terms_are_far_apart_converge_on_one_term_and_elect_a_leader(core: Any) -> None:
    net = Net(core, 3)
    net.elect(1)
    for steps, id in ((5, 2), (3, 3)):
        for _ in range(steps):
            net.step(id, 1, net.message(APPEND_RESPONSE, LIMIT - 3))
    for _ in range(20):
        for id in (1, 2, 3):
            net.campaign(id)
            net.deliver()
    assert len({raft.term for raft in net.rafts.values()}) == 1
    assert 5 * TERMS_AHEAD < net.rafts[1].term < 6 * TERMS_AHEAD
    assert [raft.role for raft in net.rafts.values()].count(LEADER) == 1


def test_restart_from_a_compacted_log_starts_with_the_commit_index_at_the_snapshot(core: Any) -> None:
    """little_raft begins at 0 and underflows when it first applies."""
    net = Net(core, 1, {1: Disk(core, [1, 1, 2])})
    net.disks[1].log.compact(2)
    raft = net.boot(1)
    assert (raft.commit, raft.snapshot_index, raft.snapshot_term, raft.applicable()) == (2, 2, 1, 2)
    assert net.elect(1).commit == 4


def test_append_cannot_replace_committed_entries_and_two_leaders_in_a_term_raise_an_error(core: Any) -> None:
    net = Net(core, 3)
    net.append(1, source=2, term=1, previous=(0, 0), terms=[1, 1], commit=2)
    before = net.terms(1)
    net.append(1, source=3, term=2, previous=(1, 1), terms=[2])
    assert net.terms(1) == before  # Entries up to the commit index are not even compared.
    with pytest.raises(InvariantViolated, match="two leaders"):
        net.append(1, source=2, term=2, previous=(2, 1), terms=[2])


# ------------------------------------------------------------------ snapshots


def test_installing_a_snapshot_keeps_the_current_term_and_vote(core: Any) -> None:
    """little_raft sets its term to that of the snapshot, and votes again in terms it has voted in."""
    net = Net(core, 3, {1: Disk(core, [1], term=7, vote=2)})
    net.step(1, 2, net.message(SNAPSHOT, 7, index=5, log_term=3, hint=77, data=b"state"))
    assert (net.rafts[1].term, net.rafts[1].vote) == (net.disks[1].term, net.disks[1].vote) == (7, 2)


def test_snapshot_is_acknowledged_only_once_it_is_on_disk(core: Any) -> None:
    net = Net(core, 3)
    net.slow = {1}
    first = net.step(1, 2, net.message(SNAPSHOT, 1, index=5, log_term=1, hint=77, data=b"state"))
    assert [message for message in first if message.index] == []
    assert net.rafts[1].applicable() == 0
    assert max(message.index for message in net.sync(1)) == 5
    assert net.rafts[1].applicable() == 5


def test_duplicate_snapshot_message_is_acknowledged_but_not_installed_again(core: Any) -> None:
    net = Net(core, 3)
    snapshot = {"index": 5, "log_term": 1, "hint": 77, "data": b"state"}
    net.step(1, 2, net.message(SNAPSHOT, 1, **snapshot))
    net.append(1, source=2, term=1, previous=(5, 1), terms=[1, 1], commit=7)
    before = _state(net.rafts[1])
    answer = net.step(1, 2, net.message(SNAPSHOT, 1, **snapshot))[-1]
    assert (answer.flag, answer.index) == (True, 7)
    assert _state(net.rafts[1]) == before and net.rafts[1].installing is None


def test_match_index_stays_below_next_index_while_a_snapshot_is_in_flight(core: Any) -> None:
    """32: an acknowledgement of earlier entries comes after the leader turned to a snapshot (storm, seed 73)."""
    net = Net(core, 3)
    leader = net.elect(1)
    net.deliver()
    net.cut = {3}
    for _ in range(4):
        _proposed(net, leader, 1)
        net.deliver()
    leader.snapshot_stored(5, 0)
    net.step(1, 3, net.message(APPEND_RESPONSE, 1, index=5, hint=1))  # A rejection: what comes next is compacted.
    progress = leader.progress[3]
    assert progress.state == INSTALL
    net.step(1, 3, net.message(APPEND_RESPONSE, 1, index=3, hint=3, flag=True))
    assert progress.state == INSTALL
    assert 3 == progress.match < progress.next


# ---------------------------------------------------------------- replication


@pytest.mark.parametrize(
    ("own", "follower"),
    [
        ([1] * 10 + [4] * 400, [1] * 10 + [2] * 300 + [3] * 300),  # The leader skips its later term …
        ([1] * 10 + [2] * 400 + [5], [1] * 10 + [3] * 300),  # … and here the follower skips its later term.
    ],
)
def test_leader_finds_where_a_followers_log_diverges_within_a_few_rejections(
    core: Any, own: list[int], follower: list[int]
) -> None:
    """Ongaro 2014 §3.5: a rejection skips a whole term, not one entry."""
    net = Net(core, 3, {1: Disk(core, own), 2: Disk(core, own), 3: Disk(core, follower)})
    net.cut = {3}
    leader = net.elect(1)
    net.deliver()
    net.cut = set()
    rejections: list[Any] = []

    def seen(source: int, target: int, message: Any) -> bool:
        if target == 1 and message.kind == APPEND_RESPONSE and not message.flag and message not in rejections:
            rejections.append(message)
        return True

    net.heartbeat(1)
    net.deliver(seen)
    assert 1 <= len(rejections) <= 5
    assert net.terms(3) == net.terms(1)
    assert leader.progress[3].match == leader.log.last_index


def test_window_bytes_and_max_append_bytes_limit_the_entries_in_flight(core: Any) -> None:
    net = Net(core, 3, max_append_bytes=200, window_bytes=1_000)
    leader = net.elect(1)
    net.deliver()
    net.sent.clear()
    _proposed(net, leader, 100, b"y" * 75)
    under_way = [len(message.data) for _, target, message in net.sent if target == 2]
    assert all(size <= 200 for size in under_way)
    assert 1_000 <= sum(under_way) < 1_000 + 200
    net.deliver(lambda source, target, message: 2 in (source, target))
    assert leader.progress[2].match == leader.log.last_index


def test_window_appends_limits_the_number_of_appends_in_flight(core: Any) -> None:
    """The limit also holds when an append was lost and everything is resent."""
    net = Net(core, 3, window_appends=3)
    leader = net.elect(1)
    net.deliver()
    net.sent.clear()
    for lost in (True, False):
        for _ in range(10):
            _proposed(net, leader, 1)
        under_way = [message for _, target, message in net.sent if target == 2 and message.data]
        assert len(under_way) == 3
        net.sent = [] if lost else net.sent
        net.heartbeat(1)
        most = 0
        while net.sent:
            most = max(most, sum(target == 2 and bool(message.data) for _, target, message in net.sent))
            net.deliver(lambda source, target, message, first=net.sent[0][2]: message is first)
        assert 1 <= most <= 3
    assert leader.progress[2].match == leader.commit == leader.log.last_index == 21


def test_entry_larger_than_max_append_bytes_is_still_replicated(core: Any) -> None:
    net = Net(core, 3, max_append_bytes=10, window_bytes=10)
    leader = net.elect(1)
    _proposed(net, leader, 2, b"z" * 5_000)
    net.deliver()
    assert net.rafts[2].log.last_index == net.rafts[3].log.last_index == leader.commit == 3


def test_lost_appends_are_resent_after_a_heartbeat(core: Any) -> None:
    net = Net(core, 3)
    leader = net.elect(1)
    net.deliver()
    _proposed(net, leader, 5)
    net.sent.clear()
    assert leader.progress[2].state == REPLICATE
    net.heartbeat(1)
    net.deliver()
    assert net.rafts[2].log.last_index == leader.log.last_index == leader.commit == 6


def test_followers_learn_what_is_committed_without_waiting_for_a_heartbeat(core: Any) -> None:
    net = Net(core, 3)
    leader = net.elect(1)
    net.deliver()
    _proposed(net, leader, 1)
    net.deliver()
    assert net.rafts[2].commit == net.rafts[3].commit == leader.commit == 2


def test_a_silent_peer_is_sent_heartbeats_only(core: Any) -> None:
    net = Net(core, 3)
    leader = net.elect(1)
    net.deliver()
    net.cut = {3}
    for _ in range(12):
        net.heartbeat(1)
        net.deliver()
    assert leader.progress[3].state == PROBE
    _proposed(net, leader, 5, b"big" * 1_000)
    assert not [message for _, target, message in net.sent if target == 3 and message.data]
    net.cut = set()
    net.heartbeat(1)
    net.deliver()
    assert net.rafts[3].log.last_index == leader.log.last_index


# ---------------------------------------------------------------------- reads


def test_reads_fail_when_their_leader_steps_down(core: Any) -> None:
    """30: both a read whose confirmation round has started and one that still waits must fail."""
    net = Net(core, 3)
    leader = net.elect(1)
    net.deliver()
    leader.read("begun")
    net.pump(1)
    leader.read("waiting")
    message = net.message(APPEND, 2, index=1, log_term=1)
    leader.step(message, 2)
    ready = leader.ready()
    assert (list(ready.reads), sorted(ready.failed_reads)) == ([], ["begun", "waiting"])
    with pytest.raises(NotLeader):
        leader.read("late")
    with pytest.raises(NotLeader):
        leader.propose(TRANSITION, b"late")


def test_a_deposed_leader_answers_no_read(core: Any) -> None:
    net = Net(core, 3)
    old = net.elect(1)
    net.deliver()
    net.cut = {1}
    net.wait(ELECTION)
    new = net.elect(2)
    _proposed(net, new, 1)
    net.deliver()
    assert old.role == LEADER and new.commit > old.commit  # The old leader does not know yet.
    old.read("stale")
    assert not old.ready().reads
    net.cut = set()
    net.sent.clear()
    old.tick(net.now + HEARTBEAT)
    assert old.role != LEADER
    assert old.ready().failed_reads == ["stale"]


def test_append_response_of_an_older_term_does_not_confirm_a_read(core: Any) -> None:
    """Rounds begin at 1 in every term."""
    net = Net(core, 3)
    net.elect(1)
    net.deliver()
    net.rafts[1].resign()
    net.wait(2 * ELECTION)
    leader = net.elect(1)
    net.deliver()
    leader.read("r")
    leader.ready()
    late = net.message(APPEND_RESPONSE, leader.term - 1, index=1, hint=1, context=1, flag=True)
    leader.step(late, 2)
    assert not leader.ready().reads


def test_read_is_confirmed_without_waiting_for_the_followers_disk_writes(core: Any) -> None:
    net = Net(core, 3)
    leader = net.elect(1)
    net.deliver()
    net.slow = {2, 3}
    leader.propose(TRANSITION, b"x")
    leader.read("r")
    sent = leader.ready().messages  # The read round shares a message with the entry, which is slow to write.
    assert all(message.data and message.context for message in sent)
    answers: list[Any] = []
    for message in sent:
        if message.peer == 2:
            answers += net.step(2, 1, core.Message.decode(message.encode()))
    for answer in answers:
        leader.step(answer, 2)
    assert leader.ready().reads == [("r", 1)]


# ---------------------------------------------------------------- bad messages


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"kind": APPEND, "term": HIGHEST + 1}, MalformedMessage),
        ({"kind": VOTE, "term": HIGHEST + 1}, MalformedMessage),
        ({"kind": SNAPSHOT, "term": 2, "index": HIGHEST + 1, "log_term": 1}, MalformedMessage),
        ({"kind": SNAPSHOT, "term": 2, "index": 9, "log_term": 1, "hint": 1 << 32}, MalformedMessage),
        ({"kind": APPEND, "term": 2, "index": 2, "log_term": 2, "data": b"garbage"}, MalformedBlock),
        ({"kind": APPEND, "term": 2, "index": 2, "log_term": 2, "data": bytes(25)}, MalformedBlock),
    ],
)
def test_malformed_message_raises_and_leaves_the_replica_unchanged(
    core: Any, fields: dict[str, Any], error: type[Exception]
) -> None:
    net = Net(core, 3, {1: Disk(core, [1, 2], vote=3)})
    before = _state(net.rafts[1])
    with pytest.raises(error):
        net.step(1, 2, net.message(**fields))
    assert _state(net.rafts[1]) == before
    assert not net.rafts[1].ready().write


@pytest.mark.parametrize(("index", "hint"), [(99, 99), (0, 99), (1, 0)])
def test_acknowledgement_with_impossible_indexes_raises_malformed_message(core: Any, index: int, hint: int) -> None:
    net = Net(core, 3)
    leader = net.elect(1)
    before = (_state(leader), repr(leader.progress[2]))
    with pytest.raises(MalformedMessage):
        net.step(1, 2, net.message(APPEND_RESPONSE, leader.term, index=index, hint=hint, flag=True))
    assert (_state(leader), repr(leader.progress[2])) == before


def test_votes_and_acknowledgements_from_non_members_are_ignored(core: Any) -> None:
    net = Net(core, 3)
    net.campaign(1)
    net.step(1, 9, net.message(PRE_VOTE_RESPONSE, 1, flag=True))
    assert net.rafts[1].role == PRE_CANDIDATE
    net.step(1, 2, net.message(PRE_VOTE_RESPONSE, 1, flag=True))
    net.step(1, 9, net.message(VOTE_RESPONSE, 1, flag=True))
    assert net.rafts[1].role == CANDIDATE
    net.step(1, 2, net.message(VOTE_RESPONSE, 1, flag=True))
    leader = net.rafts[1]
    net.step(1, 9, net.message(APPEND_RESPONSE, 1, index=1, hint=1, flag=True))
    assert leader.commit == 0


# ---------------------------------------------------------------------- storm

BLOCKS = [range(10), *(pytest.param(range(start, start + 10), marks=pytest.mark.slow) for start in range(10, 100, 10))]


@pytest.mark.sim
@pytest.mark.parametrize("seeds", BLOCKS, ids=lambda seeds: f"{seeds.start}-{seeds.stop - 1}")
def test_random_fault_storm_violates_no_invariant_and_runs_identically_on_both_cores(
    seeds: range, both_cores: Any
) -> None:
    """To replay a seed, run `python tests/proof/storm.py --start SEED --seeds 1`."""
    for seed in seeds:
        python, cython = (Storm(each, seed).run(3_000) for each in both_cores)
        assert (python.digest, python.highest) == (cython.digest, cython.highest), f"seed {seed}"


@pytest.mark.slow
def test_random_fault_storm_exercises_elections_commits_reads_and_snapshots() -> None:
    """One core suffices, since the previous test shows that both run a seed identically."""
    storms = [Storm(load_core(chosen_core.name), seed).run(3_000) for seed in range(10)]
    assert sum(storm.highest for storm in storms) > 200
    assert sum(len(storm.leaders) for storm in storms) > 50
    assert sum(storm.requests for storm in storms) > 200
    assert any(replica.raft.snapshot_index > 0 for storm in storms for replica in storm.replicas.values())


def test_entries_after_write_up_to_are_neither_written_nor_committed_until_the_limit_rises(core: Any) -> None:
    net = Net(core, 1)
    leader = net.elect(1)
    before = leader.stable
    for _ in range(3):
        leader.propose(TRANSITION, b"x")
    assert not leader.ready(True, before).write
    ready = leader.ready(True, before + 2)
    assert (ready.first, ready.block) == (before + 1, leader.log.slice(before + 1, before + 3))
    leader.persisted()
    assert (leader.stable, leader.commit) == (before + 2, before + 2)
    assert leader.ready().first == before + 3


def test_a_vote_is_written_despite_write_up_to_and_replaces_truncated_entries_on_disk(core: Any) -> None:
    net = Net(core, 3, {1: Disk(core, [1, 1, 1], term=2)})
    raft, disk = net.rafts[1], net.disks[1]
    leaders_log = Disk(core, [1, 2, 2, 2]).log
    raft.step(net.message(APPEND, 2, index=1, log_term=1, data=leaders_log.slice(2, 5)), 2)
    assert not raft.ready(True, 0).write
    raft.set_time(net.now + 2 * ELECTION)
    raft.step(net.message(VOTE, 3, index=4, log_term=2), 3)
    disk.write(raft.ready(True, 0))
    assert (disk.term, disk.vote) == (3, 3)
    assert disk.log.slice(1, disk.log.last_index + 1) == leaders_log.slice(1, 3)


# ------------------------------------------------------------------ what ends with a term, or begins with a commit


def test_a_read_that_is_taken_early_is_not_returned_again(core: Any) -> None:
    net = Net(core, 3, lease=450_000)
    leader = net.elect(1)
    net.heartbeat(1)
    net.deliver()
    leader.read("early", lease=True)
    assert leader.take_reads() == [("early", leader.commit)]
    assert not leader.ready(False).reads


def test_leader_lease_does_not_carry_over_to_a_later_term(core: Any) -> None:
    """Another node led in between, so a leader that is reelected within its old lease must ask a quorum for reads."""
    net = Net(core, 3, lease=450_000)
    first = net.elect(1)
    net.heartbeat(1)
    net.deliver()
    first.read("a round", lease=True)
    net.pump(1)
    net.deliver()
    for target in (2, 1):  # No time passes, so the old lease would still be valid.
        source = 3 - target
        net.rafts[source].set_time(net.now)
        net.rafts[source].transfer(target)
        net.pump(source)
        net.deliver()
        assert net.rafts[target].role == LEADER
    first.read("by lease", lease=True)
    assert [request for request, _ in first.ready(False).reads] == []


def test_replica_counts_as_removed_only_once_its_removal_is_committed(core: Any) -> None:
    """Until then, the removal may still be rolled back."""
    net = Net(core, 3)
    log = core.Log(0, 0, 0)
    log.append(1, CONFIGURATION, core.Configuration((1, 2)).encode())
    fields = {"data": log.slice(1, 2), "flag": True}
    net.step(3, 1, net.message(APPEND, 1, **fields))
    assert net.rafts[3].log.last_index == 1 and not net.rafts[3].removed
    net.step(3, 1, net.message(APPEND, 1, index=1, log_term=1, commit=1, flag=True))
    assert net.rafts[3].removed


def test_follower_does_not_acknowledge_to_a_new_leader_entries_matched_only_with_the_old_one(core: Any) -> None:
    """The new leader's log may continue differently (Ongaro 2014, figure 3.1)."""
    net = Net(core, 3)
    net.append(3, 1, 1, (0, 0), [1, 1, 1, 1])
    answer = net.append(3, 2, 2, (2, 1), [])
    assert (answer.kind, bool(answer.flag), answer.index) == (APPEND_RESPONSE, True, 2)


def test_joint_configuration_keeps_the_directory_id_of_a_leaving_voter(core: Any) -> None:
    """While the member can still vote, responses from a different data directory must not count."""
    directories = {id: bytes([id]) * 16 for id in (1, 2, 3)}
    before = core.Configuration((1, 2, 3), directory_ids=directories)
    joint = before.enter_joint(core.Configuration((1, 2), directory_ids={1: directories[1], 2: directories[2]}))
    assert joint.outgoing == (1, 2, 3) and joint.directory_ids == directories
    assert joint.leave_joint().directory_ids == {1: directories[1], 2: directories[2]}


# ---------------------------------------------------------------------------------------- a log whose end was damaged


def damaged(core: Any, good: int) -> Net:
    """Return three replicas, of which 1 and 2 committed entries 1 to 6.  Replica 2 has kept only the first `good`."""
    net = Net(core, 3)
    leader = net.elect(1)
    net.cut = {3}
    for number in range(5):
        leader.propose(TRANSITION, b"%d" % number)
    net.pump(1)
    net.deliver()
    assert leader.commit == 6
    net.sent.clear()
    disk = net.disks[2]
    disk.log.truncate(good + 1)
    net.boot(2).repair(6, disk.term)
    return net


def test_repairing_replica_does_not_help_elect_a_leader_that_lacks_its_lost_entries(core: Any) -> None:
    """The leader is gone, and the third replica never had the entries: no quorum may form without them."""
    net = damaged(core, good=2)
    net.append(2, 1, net.rafts[1].term, (2, 1), [], commit=2)  # It learns that its remaining entries are committed.
    assert net.rafts[2].applicable() == 2
    net.cut = {1}
    for id in (3, 2, 3, 2):
        net.campaign(id)
        net.deliver()
        assert net.rafts[id].role != LEADER


@pytest.mark.parametrize("good", [0, 2, 5])
def test_repairing_replica_gets_its_lost_entries_from_the_leader_and_can_be_elected(core: Any, good: int) -> None:
    net = damaged(core, good)
    for _ in range(4):
        net.heartbeat(1)
        net.deliver()
    leader, repaired = net.rafts[1], net.rafts[2]
    assert repaired.log.last_index == 6 and repaired.repairing == 0
    assert (leader.progress[2].match, leader.progress[2].lost) == (6, 0)
    net.cut = {1}
    assert net.elect(2).log.last_index == 7


def test_repaired_replica_votes_before_it_learns_that_the_restored_entries_are_committed(core: Any) -> None:
    """The leader may need this vote, but stops before it reports the commit.  The repair may also still be on disk."""
    net = damaged(core, good=2)
    leader = net.rafts[1]
    rest = leader.log.slice(3, 7)
    net.step(2, 1, net.message(APPEND, leader.term, index=2, log_term=1, commit=2, data=rest))
    assert (net.rafts[2].commit, net.rafts[2].repairing) == (2, 0)
    restarted = net.boot(2)
    restarted.repair(6, net.disks[2].term)
    assert restarted.repairing == 0
    net.boot(1)
    assert net.elect(1).log.last_index == 7


def test_log_repair_ends_at_an_entry_of_a_later_term_even_below_the_lost_index(core: Any) -> None:
    """Entries that were acknowledged but never committed may be lost for good, so the log may stay shorter."""
    net = Net(core, 3, {id: Disk(core, [1, 1]) for id in (1, 2, 3)})
    net.rafts[2].repair(9, 1)
    net.elect(1)
    for _ in range(2):
        net.heartbeat(1)
        net.deliver()
    assert net.rafts[1].commit == 3 and net.rafts[2].repairing == 0


def test_member_marks_itself_removed_as_soon_as_it_learns_that_its_removal_is_committed(core: Any) -> None:
    """The member no longer campaigns, so a later leader would never notify it."""
    net = Net(core, 3)
    leader, leaving = net.elect(1), net.rafts[3]
    net.deliver()
    leader.change(core.Configuration((1, 2)))
    for _ in range(3):
        _proposed(net, leader, 1)
        net.deliver(lambda source, target, message: source != 3)
    assert leaving.configuration.members() == [1, 2] and leaving.commit >= leaving.configuration_index
    assert leaving.removed
