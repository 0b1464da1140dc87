"""Tests for `Sessions`: each (session, sequence) executes at most once, despite duplicates, delays and reordering.

A session's *watermark* (`below`) is the sequence number below which its client never retries.
"""

from __future__ import annotations

import random
import struct
import sys
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from raftplug import codec
from raftplug.base.constants import (
    ALREADY,
    FAILED,
    MAX_RESULT_BYTES,
    NAMED_SESSION_TIMEOUT_US,
    OK,
    REFUSED_OVERLOADED,
    SESSION_EXPIRED,
    SESSION_TIMEOUT_US,
    UNDER_WAY,
    UNKNOWN,
)
from raftplug.core import Future, Sessions, decode_open, decode_transition, encode_open, encode_transition
from raftplug.errors import InvalidArgument, InvariantViolated, MalformedMessage
from support.world import World

NUMBER = st.integers(0, 2**63 - 1)
NAMES = ("Sessions", "decode_open", "decode_transition", "encode_open", "encode_transition")


@pytest.fixture(autouse=True)
def of_each_core(core: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in NAMES:
        monkeypatch.setattr(sys.modules[__name__], name, getattr(core, name))


def run(table: Sessions, session: int, sequence: int, below: int = 0, time_us: int = 0) -> tuple[int, bytes | None]:
    """Apply one entry as a replica does.  The result is b"new" if it was executed now, or else the table's response."""
    answer = table.admit(session, sequence, below, time_us)
    if answer is not None:
        return answer
    table.record(session, sequence, OK, b"result %d" % sequence)
    return OK, b"new"


@given(NUMBER, NUMBER, NUMBER, NUMBER, st.binary())
def test_encode_transition_round_trips(time_us: int, session: int, sequence: int, below: int, data: bytes) -> None:
    sequence, below = max(sequence, below), min(sequence, below)
    payload = encode_transition(time_us, session, sequence, below, data)
    assert decode_transition(payload) == (time_us, session, sequence, below, data)


@pytest.mark.slow
@given(NUMBER, st.text(max_size=50))
def test_encode_open_round_trips_with_and_without_a_session_name(time_us: int, name: str) -> None:
    assert decode_open(encode_open(time_us, name)) == (time_us, name)
    assert decode_open(encode_open(time_us)) == (time_us, "")


@given(st.binary(max_size=60))
def test_decoding_random_bytes_gives_numbers_in_range_or_raises_malformed_message(data: bytes) -> None:
    for decode in (decode_open, decode_transition):
        try:
            decoded = decode(data)
        except MalformedMessage:
            continue
        assert all(0 <= number < 2**63 for number in decoded if isinstance(number, int))


@pytest.mark.parametrize(
    "payload",
    [
        struct.pack("<qQQQ", -1, 1, 1, 1),
        struct.pack("<qQQQ", 1, 2**63, 1, 1),
        struct.pack("<qQQQ", 1, 1, 2**63, 1),
        struct.pack("<qQQQ", 1, 1, 1, 2**63),
        struct.pack("<qQQQ", 1, 1, 1, 2),
        b"",
    ],
)
def test_decode_transition_rejects_out_of_range_numbers_and_an_empty_payload(payload: bytes) -> None:
    with pytest.raises(MalformedMessage):
        decode_transition(payload)


@pytest.mark.parametrize("payload", [b"", struct.pack("<q", -1), bytes(8) + b"\xff", bytes(8) + b"x" * 257])
def test_decode_open_rejects_an_invalid_time_or_session_name(payload: bytes) -> None:
    with pytest.raises(MalformedMessage):
        decode_open(payload)


def test_encode_open_and_encode_transition_reject_invalid_arguments() -> None:
    for bad in (lambda: encode_open(-1), lambda: encode_open(0, "x" * 257), lambda: encode_open(0, "\ud800")):
        with pytest.raises(InvalidArgument):
            bad()
    for numbers in ((2**63, 0, 0, 0), (0, 2**63, 0, 0), (0, 0, 2**63, 0), (0, 0, 0, 1)):
        with pytest.raises(InvalidArgument):
            encode_transition(*numbers, b"")


def test_out_of_order_sequences_execute_once_and_each_retry_gets_its_cached_result() -> None:
    table = Sessions()
    session = table.open(1, 0)
    order = list(range(500))
    random.Random(2).shuffle(order)
    assert [run(table, session, sequence) for sequence in order] == [(OK, b"new")] * 500
    random.Random(3).shuffle(order)
    for sequence in order:
        assert run(table, session, sequence) == (OK, b"result %d" % sequence)


def test_retry_of_a_failed_transition_gets_the_cached_failure() -> None:
    table = Sessions()
    assert table.admit(table.open(1, 0), 1, 0, 0) is None
    table.record(1, 1, FAILED, b"why")
    assert table.admit(1, 1, 0, 0) == (FAILED, b"why")


def test_sequences_below_the_watermark_are_not_executed_and_their_results_are_dropped() -> None:
    table = Sessions()
    table.open(1, 0)
    for sequence in (1, 2, 3, 5):
        run(table, 1, sequence)
    assert run(table, 1, 9, below=4) == (OK, b"new")
    assert [run(table, 1, sequence) for sequence in (1, 2, 3)] == [(ALREADY, None)] * 3
    assert run(table, 1, 5, below=0) == (OK, b"result 5")  # A late, lower watermark changes nothing.
    assert run(table, 1, 3) == (ALREADY, None)
    assert [row[0] for row in table.snapshot()[1][0][4]] == [5, 9]


def test_watermark_can_jump_over_a_huge_range_of_sequences() -> None:
    table = Sessions()
    table.open(1, 0)
    run(table, 1, 1)
    assert run(table, 1, 2**62, below=2**62) == (OK, b"new")
    assert run(table, 1, 1) == (ALREADY, None)


def test_admit_reports_an_unknown_session_as_expired() -> None:
    assert Sessions().admit(7, 1, 0, 0) == (SESSION_EXPIRED, None)


@pytest.mark.parametrize(("name", "timeout_us"), [("", SESSION_TIMEOUT_US), ("load", NAMED_SESSION_TIMEOUT_US)])
def test_idle_session_expires_by_logged_time_and_its_id_stays_expired(name: str, timeout_us: int) -> None:
    table = Sessions()
    table.open(1, 0, name)
    assert run(table, 1, 1, time_us=timeout_us) == (OK, b"new")  # Idle for exactly the timeout, so still alive.
    assert run(table, 1, 2, time_us=2 * timeout_us + 1) == (SESSION_EXPIRED, None)
    assert run(table, 1, 3, time_us=0) == (SESSION_EXPIRED, None)
    assert len(table) == 0
    assert table.open(9, 0, name) == 9  # The name can be reused, but the id cannot.
    assert run(table, 1, 1) == (SESSION_EXPIRED, None)


def test_open_removes_sessions_that_exceeded_the_idle_timeout() -> None:
    table = Sessions()
    table.open(1, 0)
    table.open(2, SESSION_TIMEOUT_US)
    assert len(table) == 2
    table.open(3, SESSION_TIMEOUT_US + 1)
    assert 1 not in table
    assert 2 in table
    assert 3 in table


def test_session_table_clock_ignores_an_earlier_logged_time() -> None:
    table = Sessions()
    table.open(1, 5_000)
    run(table, 1, 1, time_us=3)
    assert table.now_us == 5_000
    assert table.snapshot()[1][0][2] == 5_000


def test_max_sessions_evicts_the_least_recently_used_and_counts_named_sessions_separately() -> None:
    table = Sessions(max_sessions=2)
    table.open(1, 0, "job")
    table.open(2, 1)
    table.open(3, 2)
    run(table, 2, 1, time_us=3)
    table.open(4, 4)
    assert [session in table for session in (1, 2, 3, 4)] == [True, True, False, True]


def test_opening_an_existing_name_resumes_that_session_with_its_results() -> None:
    table = Sessions()
    session = table.open(1, 0, "nightly load")
    run(table, session, 1)
    assert table.open(2, 1, "nightly load") == session
    assert run(table, session, 1) == (OK, b"result 1")
    assert table.open(3, 1, "another") == 3
    assert table.open(4, 1) == 4
    assert table.open(5, 1) == 5


def test_duplicate_open_entry_does_not_cause_earlier_sequences_to_execute_again() -> None:
    table = Sessions()
    table.open(1, 0)
    named = table.open(2, 0, "job")
    for session in (1, named):
        run(table, session, 1)
    assert table.open(3, 0) == 3  # The same two requests, appended a second time.
    assert table.open(4, 0, "job") == named
    assert run(table, 1, 1) == (OK, b"result 1")
    assert run(table, named, 1) == (OK, b"result 1")


def test_session_at_max_results_rejects_new_sequences_until_its_watermark_rises() -> None:
    table = Sessions(max_results=3)
    table.open(1, 0)
    for sequence in (1, 2, 3):
        run(table, 1, sequence)
    assert run(table, 1, 4) == (REFUSED_OVERLOADED, None)
    assert run(table, 1, 2) == (OK, b"result 2")
    assert run(table, 1, 4, below=2) == (OK, b"new")


def test_result_beyond_max_result_bytes_is_not_cached_and_its_retry_gets_unknown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert MAX_RESULT_BYTES == 64 << 20
    monkeypatch.setattr(sys.modules[Sessions.__module__], "MAX_RESULT_BYTES", 16)
    table = Sessions()
    table.open(1, 0)
    for sequence in (1, 2, 3):
        assert run(table, 1, sequence)[1] == b"new"
    for found in (table, Sessions.restore(table.snapshot())):
        assert [run(found, 1, sequence)[0] for sequence in (1, 2, 3)] == [OK, OK, UNKNOWN]
    assert run(table, 1, 4, below=2) == (OK, b"new")
    assert run(table, 1, 4) == (OK, b"result 4")


def test_admit_decides_the_same_whether_results_are_recorded_immediately_or_later() -> None:
    def decisions(together: bool) -> tuple[list[object], object]:
        """Admit entries in order.  Record each result immediately, or all of them at the end if `together`."""
        table, found, waiting = Sessions(max_results=3), [], []
        table.open(1, 0)
        for sequence, below, time_us in [(1, 0, 0), (2, 0, 0), (3, 0, 0), (4, 0, 0), (5, 3, 0), (6, 6, 1), (7, 6, 1)]:
            known = table.admit(1, sequence, below, time_us)
            found.append(known)
            if known is None:
                waiting.append(sequence)
            for each in [] if together else waiting:
                table.record(1, each, OK, b"result")
            waiting = waiting if together else []
        for each in waiting:
            table.record(1, each, OK, b"result")
        return found, table.snapshot()

    assert decisions(together=True) == decisions(together=False)


def test_admit_reports_a_duplicate_as_under_way_until_its_result_is_recorded() -> None:
    table = Sessions()
    table.open(1, 0)
    assert table.admit(1, 1, 0, 0) is None
    assert table.admit(1, 1, 0, 0) is UNDER_WAY
    table.record(1, 1, OK, b"result")
    assert table.admit(1, 1, 0, 0) == (OK, b"result")


def test_record_ignores_the_result_of_a_session_that_expired_after_admit() -> None:
    table = Sessions()
    table.open(1, 0)
    assert table.admit(1, 1, 0, 0) is None
    assert table.admit(1, 2, 0, SESSION_TIMEOUT_US + 1) == (SESSION_EXPIRED, None)
    table.record(1, 1, OK, b"result")
    assert len(table) == 0


def test_record_rejects_a_duplicate_an_unadmitted_sequence_and_an_invalid_code() -> None:
    table = Sessions()
    table.open(1, 0)
    run(table, 1, 1)
    assert table.admit(1, 3, 0, 0) is None
    for sequence, code in ((1, OK), (2, OK), (3, ALREADY)):
        with pytest.raises(InvariantViolated):
            table.record(1, sequence, code, b"")


@pytest.mark.parametrize(
    "data",
    [
        None,
        [],
        [0, []],
        [-1, [], []],
        [0, [[1, "", 1, 0, []]], []],
        [5, [[1, "", 5, 0, []], [2, "", 4, 0, []]], []],
        [5, [[1, "", 5, 0, []], [1, "", 5, 0, []]], []],
        [5, [[1, "named", 5, 0, []]], []],
        [5, [], [[1, "", 5, 0, []]]],
        [5, [], [[1, "a", 5, 0, []], [2, "a", 5, 0, []]]],
        [5, [[1, "", 5, 3, [[2, OK, b""]]]], []],
        [5, [[1, "", 5, 0, [[2, ALREADY, b""]]]], []],
        [5, [[1, "", 5, 0, [[2, OK, "text"]]]], []],
        [5, [[2**63, "", 5, 0, []]], []],
        [5, [[[], "", 5, 0, []]], []],
    ],
)
def test_sessions_restore_rejects_a_malformed_snapshot(data: object) -> None:
    with pytest.raises(MalformedMessage):
        Sessions.restore(data)


class TableAgainstModel(RuleBasedStateMachine):
    """Compares `Sessions` with a model of the executed sequences and of session expiry and eviction."""

    MAX_SESSIONS = 3
    MAX_RESULTS = 4

    def __init__(self) -> None:
        super().__init__()
        self.table = Sessions(max_sessions=self.MAX_SESSIONS, max_results=self.MAX_RESULTS)
        self.twin = Sessions(max_sessions=self.MAX_SESSIONS, max_results=self.MAX_RESULTS)  # Never restored.
        self.index = 0
        self.now = 0
        self.executed: dict[tuple[int, int], bytes] = {}
        self.alive: dict[int, list] = {}  # id -> [name, used, use order, watermark, {sequence}]

    def timeout(self, session: int) -> int:
        return NAMED_SESSION_TIMEOUT_US if self.alive[session][0] else SESSION_TIMEOUT_US

    @initialize(name=st.sampled_from(["", "a"]))
    def first(self, name: str) -> None:
        self.open(name, 0)

    TIME = st.sampled_from([0, 1, SESSION_TIMEOUT_US // 2, SESSION_TIMEOUT_US + 1, -5, NAMED_SESSION_TIMEOUT_US // 2])

    @rule(name=st.sampled_from(["", "", "a", "b"]), passed=TIME)
    def open(self, name: str, passed: int) -> None:
        self.index += 1
        time_us = max(0, self.now + passed)
        self.now = max(self.now, time_us)
        session = self.table.open(self.index, time_us, name)
        assert self.twin.open(self.index, time_us, name) == session
        for known in list(self.alive):
            if self.now - self.alive[known][1] > self.timeout(known):
                del self.alive[known]
        by_name = [known for known, state in self.alive.items() if name and state[0] == name]
        if by_name:
            assert session == by_name[0]
            self.alive[session][1:3] = [self.now, self.index]
            return
        assert session == self.index
        kind = [known for known, state in self.alive.items() if bool(state[0]) == bool(name)]
        while len(kind) >= self.MAX_SESSIONS:
            oldest = min(kind, key=lambda known: (self.alive[known][1], self.alive[known][2]))
            kind.remove(oldest)
            del self.alive[oldest]
        self.alive[session] = [name, self.now, self.index, 0, set()]

    @rule(back=st.integers(0, 6), sequence=st.integers(0, 12), margin=st.integers(0, 12), passed=TIME)
    def transition(self, back: int, sequence: int, margin: int, passed: int) -> None:
        session = max(0, self.index - back)
        below = max(0, sequence - margin)
        self.index += 1
        time_us = max(0, self.now + passed)
        self.now = max(self.now, time_us)
        answer = self.table.admit(session, sequence, below, time_us)
        assert self.twin.admit(session, sequence, below, time_us) == answer
        state = self.alive.get(session)
        if state is not None and self.now - state[1] > self.timeout(session):
            del self.alive[session]
            state = None
        if state is None:
            assert answer == (SESSION_EXPIRED, None)
            return
        state[1:3] = [self.now, self.index]
        state[3] = max(state[3], below)
        state[4] = {kept for kept in state[4] if kept >= state[3]}
        if answer is None:
            assert (session, sequence) not in self.executed
            assert sequence >= state[3]
            assert len(state[4]) < self.MAX_RESULTS
            value = self.executed[session, sequence] = b"%d" % self.index
            state[4].add(sequence)
            for table in (self.table, self.twin):
                table.record(session, sequence, OK, value)
        elif answer[0] == OK:
            assert answer[1] == self.executed[session, sequence]
        elif answer[0] == ALREADY:
            assert sequence < state[3]
        else:
            assert answer == (REFUSED_OVERLOADED, None)
            assert len(state[4]) == self.MAX_RESULTS

    @rule()
    def restart_from_a_snapshot(self) -> None:
        data = msgpack.unpackb(msgpack.packb(self.table.snapshot()))
        self.table = Sessions.restore(data, max_sessions=self.MAX_SESSIONS, max_results=self.MAX_RESULTS)

    @invariant()
    def a_restored_table_and_one_that_never_was_are_the_same_bytes(self) -> None:
        assert msgpack.packb(self.table.snapshot()) == msgpack.packb(self.twin.snapshot())
        assert len(self.table) == len(self.alive)


@pytest.mark.slow
def test_session_table_matches_a_model_under_random_opens_transitions_and_restores() -> None:
    run_state_machine_as_test(TableAgainstModel, settings=settings(max_examples=150, stateful_step_count=40))


def test_retry_in_a_long_idle_named_session_gets_its_result_and_does_not_execute_again(
    core: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.modules[Sessions.__module__], "NAMED_SESSION_TIMEOUT_US", 300_000)
    world = World(core)
    world.elect()
    client = world.client(session="a load")

    def propose() -> Future:
        future = Future()
        client.propose(codec.encode({"add": 1}), future, world.now + 10_000_000, 1)
        return future

    assert [world.result(propose()) for _ in range(3)] == [1] * 3
    world.run(400)
    assert world.result(propose()) == 1
    assert {machine.value for machine in world.machines.values()} == {1}
