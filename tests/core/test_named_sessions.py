"""A named session never repeats a write: it stays until it is removed, and only its results can be evicted."""

import json
import random

import pytest
from click.testing import CliRunner

import raftplug
from raftplug import codec
from raftplug.base.constants import ALREADY, EVICTED, NAMED_SESSION_TIMEOUT_US, OK, SESSION_EXPIRED
from raftplug.base.operations import RemoveSessions
from raftplug.base.protocol import KEEPS_NAMED_SESSIONS, Protocol
from raftplug.cli import main
from raftplug.core.session_removal import Removal
from raftplug.core.trimmed import Eviction, Trim
from raftplug.errors import InvalidArgument, MalformedMessage, Overloaded, ResultEvicted, SessionExpired
from raftplug.testing import VirtualCluster

BOUNDS = 10, 4_000  # Ten names, and results of up to 1,000 bytes in each session.


@pytest.fixture
def table(core):
    table = core.Sessions()
    table.protocol = Protocol(KEEPS_NAMED_SESSIONS)
    return table


def write(table, session, size=1, sequence=1):
    """Return the stored response, or None if the write is executed."""
    known = table.admit(session, sequence, 1, table.now_us)
    if known is None:
        table.record(session, sequence, OK, bytes(size))
    return known


def fill(table, *names):
    """Open a session with a result of 900 bytes for each name, from id 1 on."""
    for index, name in enumerate(names, 1):
        write(table, table.open(index, index, name, BOUNDS), 900)


def restored(table):
    return type(table).restore(codec.decode(codec.encode(table.snapshot())))


def test_open_evicts_anonymous_sessions_before_the_result_of_an_older_named_one(table):
    fill(table, "job", "", "", "")
    table.open(5, 5)
    assert [session in table for session in (1, 2, 3, 4)] == [True, False, True, True]
    assert write(table, 1) == (OK, bytes(900))


def test_open_evicts_only_the_results_of_the_least_recently_used_named_session(table):
    fill(table, "a", "b", "c", "d")
    table.open(5, 5)
    for each in (table, restored(table)):
        assert each.size() == 3 * 900 + 4 * 100
        assert [write(each, session) for session in (1, 2)] == [(ALREADY, EVICTED), (OK, bytes(900))]
        assert write(each, 1, sequence=2) is None


def test_named_session_outlasts_any_idle_time(table):
    fill(table, "a", "b")
    assert table.admit(1, 1, 1, 2 * NAMED_SESSION_TIMEOUT_US) == (OK, bytes(900))
    assert table.open(3, 4 * NAMED_SESSION_TIMEOUT_US, "b") == 2


@pytest.mark.parametrize("bounds", [(2, 4_000), (10, 800)], ids=["by count", "by bytes"])
def test_full_table_refuses_only_new_names(table, bounds):
    assert [table.open(index, 0, name, bounds) for index, name in enumerate(["a", "b", "c", "a", ""], 1)] == [
        1,
        2,
        0,
        1,
        5,
    ]


def test_entries_before_protocol_9_still_evict_and_expire_named_sessions(table):
    table.protocol = Protocol(KEEPS_NAMED_SESSIONS - 1)
    fill(table, "a", "b", "", "")
    table.open(5, 5)
    table.close(2)
    assert [write(table, session) for session in (1, 2)] == [(SESSION_EXPIRED, None), (OK, bytes(900))]
    assert table.admit(2, 1, 1, 2 * NAMED_SESSION_TIMEOUT_US) == (SESSION_EXPIRED, None)


def test_leader_plans_no_trim_while_anonymous_sessions_crowd_the_table(table):
    fill(table, "job", "", "")
    assert table.is_crowded(2)
    assert table.plan_trim(2) is None


def test_leader_evicts_large_results_instead_of_trimming_them(table):
    fill(table, "a", "b", "")
    assert table.plan_trim(3) == Eviction(1)
    table.close(1)
    assert write(table, 1) == (ALREADY, EVICTED)


def test_removal_takes_only_named_sessions_that_meet_all_its_conditions(table):
    for index, name in enumerate(["a", "b", "c", ""], 1):
        table.open(index, 10 * index, name)
    assert table.remove(Removal(50, 0, 1, "b")) == 0, "it was opened after the request was made"
    assert table.remove(Removal(50, 0, 9, "b")) == 1
    assert table.remove(Removal(50, 25, 9, "")) == 1
    assert [session in table for session in (1, 2, 3, 4)] == [False, False, True, True]
    assert table.why_gone(2) == "it was removed"


@pytest.mark.parametrize("name", ["", "é" * 128])
def test_removal_round_trips_and_differs_from_the_other_close_entries(name):
    payload = Removal(1, 2, 3, name).encode()
    assert Removal.in_close(payload) == (1, 2, 3, name)
    assert Trim.in_close(payload) is None
    assert Removal.in_close(Trim(1, 2, 3).encode()) is None
    with pytest.raises(MalformedMessage):
        Removal.in_close(payload + b"\xff")


@pytest.mark.parametrize("seed", range(5))
def test_random_pressure_repeats_no_named_write_and_keeps_the_table_bounded(table, seed):
    chance = random.Random(seed)
    executed = set()
    for index in range(1, 1500):
        name = chance.choice(["", f"job {chance.randrange(14)}"])
        session = table.open(index, table.now_us + chance.choice([0, 1, NAMED_SESSION_TIMEOUT_US]), name, BOUNDS)
        if not session:
            continue
        while table.is_crowded(session) and (plan := table.plan_trim(session)):
            table.trim(plan) if type(plan) is Trim else table.close(plan.session)
        sequence = chance.randint(1, 1 + index // 10)
        if write(table, session, chance.choice([1, 700]), sequence) is None:
            assert (name or session, sequence) not in executed
            executed.add((name or session, sequence))
        assert table.size() <= 2 * BOUNDS[1], "the limit applies to the results, and separately to their overhead"
        if index % 100 == 0:
            table = restored(table)
    assert len(executed) > 700


class Bank(raftplug.Replicated):
    paid: int = 0

    @raftplug.replicated
    def pay(self, receipt_bytes: int) -> list:
        self.paid += 1
        return [self.paid, bytes(receipt_bytes)]


def pay(cluster, name, receipt_bytes=0):
    with raftplug.Client(cluster.url, session=name) as client:
        return client.propose(["pay", receipt_bytes], sequence=1)[0]


@pytest.mark.slow
def test_retry_whose_result_was_evicted_raises_result_evicted_and_is_not_executed():
    with VirtualCluster(Bank, settings=raftplug.Settings(max_session_bytes=40_000)) as cluster:
        assert [pay(cluster, name, 7_000) for name in "abcdefgh"] == [*range(1, 9)]
        evicted = pytest.raises(ResultEvicted, match="sequence 1 of session 'a' was executed once")
        with raftplug.Client(cluster.url, session="a") as client, evicted as raised:
            client.propose(["pay", 0], sequence=1)
        assert raftplug.was_executed(raised.value) is True
        assert pay(cluster, "i") == 9


def test_new_name_beyond_the_limit_is_refused_until_a_session_is_removed():
    with VirtualCluster(Bank, settings=raftplug.Settings(max_sessions=1, max_session_bytes=4096)) as cluster:
        assert [pay(cluster, "a"), pay(cluster, "b")] == [1, 2]
        with pytest.raises(Overloaded, match=r"has 2 named sessions.*`raftplug sessions remove NAME`") as raised:
            pay(cluster, "c")
        assert raftplug.was_executed(raised.value) is False
        assert [cluster.client.remove_session("b"), cluster.client.remove_session("b")] == [True, False]
        assert [pay(cluster, "c"), pay(cluster, "a")] == [3, 1]


def test_client_of_a_removed_session_gets_session_expired():
    with VirtualCluster(Bank) as cluster, raftplug.Client(cluster.url, session="a") as client:
        client.propose(["pay", 0], sequence=1)
        cluster.client.remove_session("a")
        with pytest.raises(SessionExpired, match="it was removed"):
            client.propose(["pay", 0], sequence=1)


def test_sessions_remove_command_removes_by_name_or_by_idle_time():
    with VirtualCluster(Bank) as cluster:

        def remove(*arguments):
            return CliRunner().invoke(main, ["sessions", "remove", "--url", cluster.url, *arguments])

        assert [pay(cluster, name) for name in "abc"] == [1, 2, 3]
        assert remove("a", "unknown").output.startswith("removed 1 session from")
        cluster.sleep(20)
        assert pay(cluster, "c") == 3
        for arguments in ([], ["--idle", "10"], ["--idle", "1M"], ["b", "--idle", "10s"], [""]):
            assert remove(*arguments).exit_code == 2
        assert json.loads(remove("--idle", "10s", "--json").output) == {"removed": 1}
        assert [pay(cluster, name) for name in "abc"] == [4, 5, 3]


def test_leader_refuses_a_removal_with_a_number_out_of_range():
    with VirtualCluster(Bank) as cluster, pytest.raises(InvalidArgument, match="out of range"):
        cluster.client._submit(cluster.client._loop.ask, 5, RemoveSessions("", -1, 1)).result()
