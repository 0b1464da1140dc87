"""Tests that trimming keeps a named session with skipped sequence numbers within its limits, and still correct."""

import random

import pytest

import raftplug
from raftplug import codec
from raftplug.base.constants import ALREADY, LIMIT, OK, REFUSED_OVERLOADED, UNKNOWN
from raftplug.core.trimmed import Trim
from raftplug.errors import MalformedMessage, OutcomeUnknown
from raftplug.testing import VirtualCluster


def run(table, session, sequence, result=b"x"):
    """Return the response code, or None if the transition is executed.  The watermark stays at 1."""
    known = table.admit(session, sequence, 1, 0)
    if known is None:
        table.record(session, sequence, OK, result)
    return known and known[0]


def make_room(table, session):
    if table.is_crowded(session) and (trim := table.plan_trim(session)):
        table.trim(Trim.in_close(trim.encode()))


@pytest.mark.parametrize("seed", range(8))
def test_trimmed_sessions_with_sequence_gaps_are_never_overloaded_and_execute_nothing_twice(core, seed):
    chance = random.Random(seed)
    table = core.Sessions(max_results=20)
    bounds = 10, chance.choice([8_000, 1 << 20])
    executed = {table.open(index, 0, f"job {index}", bounds): set() for index in range(1, 6)}
    for step in range(1500):
        session = chance.choice(list(executed))
        highest = max(executed[session], default=1)
        sequence = chance.choice([highest + 1, highest + 1, highest + 3, chance.randint(1, highest)])
        make_room(table, session)
        code = run(table, session, sequence, bytes(chance.choice([1, 200])))
        if sequence in executed[session]:
            assert code in (OK, ALREADY, UNKNOWN)
        elif code is None:
            executed[session].add(sequence)
        else:
            assert code == UNKNOWN
            assert sequence < highest
        if sequence > highest:
            assert run(table, session, sequence) == OK
        if step % 100 == 0:
            size = table.size()
            table = core.Sessions.restore(codec.decode(codec.encode(table.snapshot())), max_results=20)
            assert table.size() == size
    table.open(10, 1 << 60)
    assert table.size() == 0


def test_full_session_accepts_new_and_skipped_sequences_after_a_trim(core):
    table = core.Sessions(max_results=6)
    table.open(1, 0, "job")
    assert [run(table, 1, sequence) for sequence in (2, 4, 5, 6, 7, 8, 9)] == [None] * 6 + [REFUSED_OVERLOADED]
    make_room(table, 1)
    assert [run(table, 1, sequence) for sequence in (9, 2, 3, 3, 4, 8)] == [None, ALREADY, None, OK, ALREADY, OK]


def test_the_highest_sequence_survives_a_trim_and_a_snapshot(core):
    table = core.Sessions()
    table.open(1, 0, "job")
    run(table, 1, LIMIT - 1)
    table.trim(Trim(1, 0, 1))
    assert run(core.Sessions.restore(codec.decode(codec.encode(table.snapshot()))), 1, LIMIT - 1) == ALREADY


@pytest.mark.parametrize("ranges", [None, [], [0, 1], [0, 2, 1], [-1], [0, 1, "2"]])
def test_sessions_restore_rejects_invalid_trimmed_ranges(core, ranges):
    with pytest.raises(MalformedMessage):
        core.Sessions.restore([0, [], [[1, "job", 0, 0, [], ranges]]])


class Counter(raftplug.Replicated):
    def __init__(self):
        self.total = 0

    @raftplug.replicated
    def add(self):
        self.total += 1
        return self.total


@pytest.mark.slow
def test_named_client_that_skips_sequences_keeps_writing_across_client_and_node_restarts():
    with VirtualCluster(Counter, settings=raftplug.Settings(max_session_bytes=4_000)) as cluster:
        for first in (1, 41, 81):
            with raftplug.Client(cluster.url, session="feed") as client:
                for number in range(first, first + 40):
                    assert client.propose(["add"], sequence=2 * number) == number
            leader = cluster.leader()
            cluster.nodes.pop(leader).stop()
            cluster.restart(leader)
        with raftplug.Client(cluster.url, session="feed") as client:
            assert client.propose(["add"], sequence=240) == 120
            with pytest.raises(OutcomeUnknown):
                client.propose(["add"], 2, sequence=3)
            assert client.propose(["add"], sequence=239) == 121


def test_named_sessions_exceed_max_sessions_within_the_byte_limit():
    with VirtualCluster(Counter, settings=raftplug.Settings(max_sessions=1, max_session_bytes=4096)) as cluster:
        for name, total in (("first", 1), ("second", 2), ("first", 1)):
            with raftplug.Client(cluster.url, session=name) as client:
                assert client.propose(["add"], sequence=1) == total
