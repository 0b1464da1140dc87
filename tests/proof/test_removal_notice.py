"""Tests which members may notify a replica that it was removed while it was down.

The removal notice is part of the response to the removed replica's pre-vote request.
"""

import pytest

from raftplug.base.constants import APPEND, CONFIGURATION, PRE_VOTE, PRE_VOTE_RESPONSE, SNAPSHOT
from rules import ELECTION, Net

OLD, VOTER, OTHER_VOTER, NEW = 1, 2, 3, 4


@pytest.fixture
def net(core):
    """NEW has replaced OLD, which is cut off, and leads.  OLD has never heard of NEW, so it cannot ask the leader."""
    net = Net(core, 4, configuration=core.Configuration((OLD, VOTER, OTHER_VOTER)))
    net.elect(VOTER)
    net.cut = {OLD}
    net.pre_vote = next(message for message in net.campaign(OLD) if message.peer == VOTER)
    change(net, VOTER, (VOTER, OTHER_VOTER, NEW))
    net.rafts[VOTER].transfer(NEW)
    net.pump(VOTER)
    net.deliver()
    assert net.rafts[VOTER].leader == NEW
    net.heartbeat(NEW)
    net.deliver()
    return net


def change(net, leader, voters, learners=()):
    net.rafts[leader].change(net.core.Configuration(voters, (), learners))
    net.pump(leader)
    net.deliver()


def is_dismissed_by_voter(net):
    """Deliver OLD's pre-vote to VOTER alone, and the answer to OLD."""
    [answer] = net.step(VOTER, OLD, net.pre_vote)
    assert answer.kind == PRE_VOTE_RESPONSE
    net.step(OLD, VOTER, answer)
    return net.rafts[OLD].removed


def add_again_without_voter(net):
    net.cut = {OLD, VOTER}
    change(net, NEW, (VOTER, OTHER_VOTER, NEW), learners=(OLD,))
    leader = net.rafts[NEW]
    assert leader.commit == leader.configuration_index


def test_follower_answers_a_pre_vote_from_a_removed_replica_with_a_removal_notice(net):
    assert is_dismissed_by_voter(net)


def test_quiesced_follower_sends_the_removal_notice_and_stays_quiesced(net):
    net.rafts[VOTER].quiesce()
    net.wait(10 * ELECTION)
    assert is_dismissed_by_voter(net)
    assert net.rafts[VOTER].quiesced


def test_follower_that_lost_its_leader_sends_no_removal_notice(net):
    add_again_without_voter(net)
    net.wait(ELECTION)
    assert not is_dismissed_by_voter(net)


def test_follower_behind_the_leaders_commit_index_sends_no_removal_notice(net):
    add_again_without_voter(net)
    net.cut = {OLD}
    net.heartbeat(NEW)
    net.deliver(lambda source, target, message: target == VOTER)
    assert net.rafts[VOTER].commit < net.rafts[NEW].commit
    assert not is_dismissed_by_voter(net)


def test_follower_with_a_pending_snapshot_offer_sends_no_removal_notice(net):
    add_again_without_voter(net)
    leader = net.rafts[NEW]
    offer = net.message(SNAPSHOT, leader.term, index=leader.commit, log_term=leader.term, commit=leader.commit)
    net.rafts[VOTER].step(offer, NEW)  # Unlike `net.step`, this does not install the snapshot.
    net.pump(VOTER)
    assert not is_dismissed_by_voter(net)


def test_follower_sends_no_removal_notice_until_a_new_leader_has_committed(net):
    """Until then, even the leader's commit index may be too low."""
    voter = net.rafts[VOTER]
    net.append(VOTER, OTHER_VOTER, voter.term + 1, (voter.commit, voter.term), [], commit=voter.commit)
    assert not is_dismissed_by_voter(net)


def test_lagging_follower_sends_no_removal_notice_to_a_replica_that_was_added_again(net):
    """VOTER believes that it is up to date.  Only the newer log of OLD shows that it is not."""
    net.cut = {VOTER}
    change(net, NEW, (OLD, VOTER, OTHER_VOTER, NEW))
    net.heartbeat(NEW)
    net.deliver()
    net.rafts[VOTER].quiesce()
    assert net.rafts[OLD].commit == net.rafts[NEW].commit > net.rafts[VOTER].commit
    net.pre_vote = next(message for message in net.campaign(OLD) if message.peer == VOTER)
    assert not is_dismissed_by_voter(net)
    assert not net.rafts[VOTER].quiesced


def test_uncommitted_removal_causes_no_removal_notice(core):
    net = Net(core, 3)
    net.elect(OTHER_VOTER)
    net.cut = {OLD}
    net.pre_vote = next(message for message in net.campaign(OLD) if message.peer == VOTER)
    net.rafts[OTHER_VOTER].set_time(net.now)
    net.rafts[OTHER_VOTER].set_configuration(core.Configuration((VOTER, OTHER_VOTER), (), (OLD,)))
    net.rafts[OTHER_VOTER].change(core.Configuration((VOTER, OTHER_VOTER)))
    net.pump(OTHER_VOTER)
    net.deliver(lambda source, target, message: target == VOTER)
    assert OLD not in net.rafts[VOTER].configuration.members()
    assert not is_dismissed_by_voter(net)


def test_entry_that_adds_a_replica_again_cancels_an_earlier_removal_notice(core):
    """Both appends can arrive in one iteration of the event loop, before the node has stopped."""
    net = Net(core, 3)
    log = core.Log(0, 0, 0)
    log.append(1, CONFIGURATION, core.Configuration((VOTER, OTHER_VOTER)).encode())
    log.append(1, CONFIGURATION, core.Configuration((VOTER, OTHER_VOTER), (), (OLD,)).encode())
    net.step(OLD, VOTER, net.message(APPEND, 1, commit=1, data=log.slice(1, 2), flag=True))
    net.step(OLD, VOTER, net.message(APPEND, 1, index=1, log_term=1, commit=1))
    assert net.rafts[OLD].removed
    net.step(OLD, VOTER, net.message(APPEND, 1, index=1, log_term=1, commit=2, data=log.slice(2, 3)))
    assert not net.rafts[OLD].removed


@pytest.mark.parametrize(("term_offset", "index_offset", "is_dismissed"), [(0, 0, True), (0, 1, False), (-1, 9, True)])
def test_removal_notice_is_sent_only_if_the_candidates_log_is_not_newer_by_term_and_index(
    net, term_offset, index_offset, is_dismissed
):
    """A longer log of an older term has only entries that were never committed."""
    voter = net.rafts[VOTER]
    last = {"log_term": voter.term + term_offset, "index": voter.commit + index_offset}
    net.pre_vote = net.message(PRE_VOTE, voter.term + 1, **last)
    assert is_dismissed_by_voter(net) == is_dismissed


def test_learner_sends_no_removal_notice(net):
    change(net, NEW, (OTHER_VOTER, NEW), learners=(VOTER,))
    net.heartbeat(NEW)
    net.deliver()
    assert net.rafts[VOTER].commit == net.rafts[NEW].commit
    assert not is_dismissed_by_voter(net)
