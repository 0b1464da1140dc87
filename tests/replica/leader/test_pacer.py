"""A leader works off a backlog in slices: calls go first, the work gets the rest, and followers keep up."""

from types import SimpleNamespace

import pytest

import raftplug
from raftplug import logged
from raftplug.base.constants import FIRST_ALLOWANCE, MAX_ALLOWANCE, TICK
from raftplug.leases import Leases
from raftplug.machine.apply_context import ApplyContext, Tick, allowance_in
from raftplug.replica.leader.pacer import Pacer
from raftplug.testing import VirtualCluster
from support.protocols import supporting

MS = 1_000


class Backlog:
    """Feeds a `Pacer` with the ticks of an endless backlog.  `applied` is what the voters would report."""

    def __init__(self):
        self.raft = SimpleNamespace(now=10**9, laggards=frozenset())
        self.applied, self.questions, self.index = {}, 0, 0
        self.pacer = Pacer(SimpleNamespace(raft=self.raft), self.ask, lambda since: self.applied)

    def ask(self):
        self.questions += 1

    def tick(self, item_us, round_us=MS):
        """Return the tick's duration, and the pause after it."""
        self.index += 1
        took_us = self.pacer.allowance * item_us
        self.raft.now = max(self.raft.now, self.pacer.resume_at) + took_us + round_us
        self.pacer.note(self.index, self.pacer.allowance, took_us, round_us)
        return took_us, max(0, self.pacer.resume_at - self.raft.now)


def test_allowance_doubles_until_a_tick_takes_20_ms():
    backlog = Backlog()
    assert [backlog.tick(500)[0] // MS for _ in range(6)] == [2, 4, 8, 16, 20, 20]


def test_allowance_shrinks_at_once_and_recovers_slowly():
    backlog = Backlog()
    for item_us in (500,) * 6 + (2_000,):
        backlog.tick(item_us)
    allowances = [backlog.tick(500)[0] // 500 for _ in range(40)]
    assert allowances[:3] == [10, 10, 11]
    assert allowances[-1] == 40


@pytest.mark.parametrize(("item_us", "allowance"), [(0, MAX_ALLOWANCE), (500 * MS, 1)])
def test_allowance_stays_within_its_bounds(item_us, allowance):
    backlog = Backlog()
    for _ in range(12):
        backlog.tick(item_us)
    assert backlog.pacer.allowance == allowance


def test_new_backlog_does_not_inherit_the_cost_of_the_last_one():
    backlog = Backlog()
    backlog.tick(500 * MS)
    backlog.pacer.note(2, FIRST_ALLOWANCE, 4, MS)
    assert backlog.pacer.allowance == 2 * FIRST_ALLOWANCE


@pytest.mark.parametrize(("round_ms", "slice_ms"), [(30, 20), (120, 60), (2_000, 100)])
def test_slice_grows_with_the_round_trip(round_ms, slice_ms):
    backlog = Backlog()
    assert [backlog.tick(MS, round_ms * MS)[0] for _ in range(10)][-1] == slice_ms * MS


@pytest.mark.parametrize(("slowness", "longest_lag", "least_share"), [(1, 1, 0.9), (3, 20, 0.25), (50, 1_000, 0.09)])
def test_leader_waits_for_a_slower_voter_but_keeps_a_tenth_of_the_time(slowness, longest_lag, least_share):
    backlog = Backlog()
    began, worked_us, lags = backlog.raft.now, 0, []
    for _ in range(300):
        backlog.applied = {
            "fast": backlog.index,
            "slow": min(backlog.index, (backlog.raft.now - began) // 20_000 // slowness + 4),
        }
        worked_us += backlog.tick(MS)[0]
        lags.append(backlog.index - backlog.applied["slow"])
    assert max(lags) <= longest_lag
    assert least_share <= worked_us / (backlog.raft.now - began) <= max(1.1 / slowness, 0.11)
    assert "fast" not in backlog.raft.laggards


def test_voter_that_makes_no_progress_is_waited_for_only_briefly_and_is_no_successor():
    backlog = Backlog()
    backlog.applied = {"stuck": 1}
    pauses = [backlog.tick(MS)[1] for _ in range(100)]
    assert 1_000 * MS < sum(pauses) <= 2_000 * MS
    assert backlog.raft.laggards == {"stuck"}


def test_short_backlog_sends_no_question():
    backlog = Backlog()
    for _ in range(3):
        backlog.tick(MS)
    assert backlog.questions == 0


def test_sized_tick_keeps_its_time_and_version():
    tick = Tick(5, 6, b"12345678", 1)
    assert [allowance_in(each) for each in (tick.encode(), tick.with_allowance(0), tick.with_allowance(700))] == [
        None,
        0,
        700,
    ]
    assert Tick.decode(tick.with_allowance(700)) == tick


@pytest.mark.parametrize(("allowance", "expired"), [(0, 1_000), (1, 50), (300, 300)])
def test_leases_expire_within_the_allowance(allowance, expired):
    leases, at = Leases(), ApplyContext()
    for id in range(2_000):
        leases.grant(id, 1, at)
    at.time_us, at._allowance = 10**6, allowance
    assert len(leases.expire(at)) == expired


# With real nodes


clusters, closes = [], []


@raftplug.unchecked
def work():
    clusters[-1].sleep(0.002)
    closes.append(clusters[-1].now())


class Account(raftplug.Replicated):
    units: int = 0

    @raftplug.replicated
    def open(self):
        logged.call_later(5, self._close)

    def _close(self):
        work()

    @raftplug.replicated
    def charge(self):
        self.units += 1


def allowances(node):
    log = node._loop.drivers["default"].raft.log
    indexes = range(log.base_index + 1, log.last_index + 1)
    return [allowance_in(log.payload_at(index)) for index in indexes if log.kind_at(index) == TICK]


def open_accounts(cluster, count):
    clusters[:], closes[:] = [cluster], []
    accounts = raftplug.objects(Account, cluster.client, 60)
    for first in range(0, count, 100):
        accounts.atomically(*(raftplug.Call(f"a{number}", Account.open) for number in range(first, first + 100)))
    cluster.wait_until(lambda: closes)
    return accounts


def test_call_waits_briefly_and_timers_get_the_rest_of_the_time():
    with VirtualCluster(raftplug.keyed(Account)) as cluster:
        accounts = open_accounts(cluster, 500)

        def charge():
            began = cluster.now()
            accounts["bystander"].charge()
            return cluster.now() - began

        charges = []
        for _ in range(40):
            charges.append(cluster.spawn(charge))
            cluster.sleep(0.017)
        assert max(each.result() for each in charges) < 0.1  # A tick of 250 timers would take 0.5 s.
        cluster.wait_until(lambda: len(closes) == 3 * 500)
        assert closes[-1] - closes[0] < 1.5 * 500 * 0.002
        assert [node["problems"] for node in cluster.client.status()["nodes"]] == [[]] * 3


def test_group_logs_no_sized_tick_while_a_member_could_not_read_it():
    with supporting(9), VirtualCluster(raftplug.keyed(Account)) as cluster:
        open_accounts(cluster, 100)
        assert set(allowances(cluster.nodes[cluster.leader()])) == {None}


def test_leader_hands_over_to_the_voter_that_is_not_behind():
    with VirtualCluster(raftplug.keyed(Account)) as cluster:
        for choose in (min, max):
            leader = cluster.leader()
            others = set(cluster.nodes) - {leader}
            cluster.sleep(1)
            cluster.nodes[leader]._loop.drivers["default"].raft.laggards = frozenset({choose(others)})
            cluster.client.transfer_leadership()
            assert {cluster.leader()} == others - {choose(others)}
