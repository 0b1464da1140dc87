"""Tests for the code that runs once per transition, on each core: `Calls`, `execute`, `answer` and `now_us`."""

from __future__ import annotations

import threading
import time
from collections import deque
from typing import Any

import pytest

from raftplug.base.constants import CONFIGURATION, FAILED, NEVER, OK, SESSION_OPEN, TRANSITION
from raftplug.errors import InvalidArgument


def calls_of(core: Any, said: list[str] | None = None) -> Any:
    words = said if said is not None else []
    return core.Calls(lambda: 5, lambda: words.append("woken"), lambda: words.append("late"))


def test_calls_take_keeps_the_queue_order_and_batches_only_proposals_for_one_driver(core: Any) -> None:
    calls, taken = calls_of(core), []
    given = [("a", 1), ("a", 2), ("b", 3), (None, 4), ("a", 5), (None, 6), (None, 7)]
    for call in given:
        calls.add(call)
    while calls:
        together: deque[Any] = deque()
        after = calls.take(len(calls), together)
        assert len({driver for driver, _ in together}) <= 1
        taken += [*together, *([after] if after is not None else [])]
    assert taken == given


def test_calls_take_respects_its_limit_and_put_back_restores_the_order(core: Any) -> None:
    calls, together = calls_of(core), deque[Any]()
    for number in range(5):
        calls.add(("a", number))
    assert calls.take(3, together) is None and len(together) == 3 and len(calls) == 2
    calls.put_back(together)
    again: deque[Any] = deque()
    assert calls.take(9, again) is None and [number for _, number in again] == list(range(5))


def test_adding_a_call_wakes_only_a_sleeping_loop_and_reports_calls_after_close(core: Any) -> None:
    said: list[str] = []
    calls = calls_of(core, said)
    calls.add((None, 1))
    assert not said
    calls.sleeping = True
    calls.propose("a", b"x", 1.5)
    assert said == ["woken"]
    calls.closed = True
    calls.add((None, 3))
    assert said == ["woken", "late"] and len(calls) == 3


def test_calls_propose_converts_the_timeout_to_a_deadline_and_rejects_invalid_timeouts(core: Any) -> None:
    calls, together = calls_of(core), deque[Any]()
    future = calls.propose("a", b"x", 1.5)
    calls.take(1, together)
    assert together[0] == ("a", b"x", future, 1_500_005) and type(future) is core.Future
    for timeout in (float("nan"), -1, "1"):
        with pytest.raises(InvalidArgument):
            calls.propose("a", b"x", timeout)
    assert not calls, "what was refused is not in the queue"
    for timeout in (float("inf"), None):
        calls.propose("a", b"x", timeout)
    calls.take(2, together)
    assert [call[3] for call in together][1:] == [NEVER, NEVER]


def test_each_call_is_taken_exactly_once_with_concurrent_producers_and_consumers(core: Any) -> None:
    calls, taken, ended = calls_of(core), deque[Any](), threading.Event()

    def take() -> None:
        while not ended.is_set() or calls:
            after = calls.take(7, taken)
            if after is not None:
                taken.append(after)

    adders = [threading.Thread(target=lambda: [calls.add((None, i)) for i in range(3_000)]) for _ in range(3)]
    takers = [threading.Thread(target=take) for _ in range(2)]
    for thread in adders + takers:
        thread.start()
    for thread in adders:
        thread.join()
    ended.set()
    for thread in takers:
        thread.join()
    assert sorted(number for _, number in taken) == sorted(3 * list(range(3_000)))


def test_execute_applies_only_transition_entries_and_records_exceptions_as_outcomes(core: Any) -> None:
    entries = [(TRANSITION, 1, b"1"), (SESSION_OPEN, 1, b"s"), (TRANSITION, 1, b"x"), (TRANSITION, 1, b"2")]
    entries.append((TRANSITION, 1, b"0"))
    outcomes: list[Any] = []
    given = [[None, "one", 2].__getitem__, int, lambda value: (OK, {value}), lambda error: type(error)]
    core.execute(10, entries, 0, 5, *given, lambda *what: what, outcomes)
    assert outcomes == [(OK, {"one"}), (11, SESSION_OPEN, b"s"), (FAILED, ValueError), (OK, 2), (OK, None)]
    given[2], unwanted = None, list[Any]()
    core.execute(10, entries, 0, 5, *given, lambda *what: what, unwanted)
    assert unwanted == [(OK, None), outcomes[1], outcomes[2], (OK, None), (OK, None)]


def test_answer_resolves_successful_proposals_of_the_same_term_and_delegates_other_entries(core: Any) -> None:
    mine, other, failed = core.Future(), core.Future(), core.Future()
    entries = [(TRANSITION, 2, b""), (TRANSITION, 2, b""), (TRANSITION, 2, b""), (CONFIGURATION, 2, b"")]
    outcomes = [(OK, "a"), (OK, "b"), (FAILED, "c"), (OK, None)]
    pending = {7: (2, 0, mine), 8: (1, 0, other), 9: (2, 0, failed), 11: (2, 0, other)}
    left: list[Any] = []
    core.answer(7, entries, outcomes, pending, True, lambda *what: left.append(what))
    assert mine.result(0) == "a" and not other.done() and not failed.done()
    assert left == [
        (8, TRANSITION, 2, (1, 0, other), OK, "b"),
        (9, TRANSITION, 2, (2, 0, failed), FAILED, "c"),
        (10, CONFIGURATION, 2, None, OK, None),
    ]
    assert list(pending) == [11]
    left.clear()
    core.answer(7, entries, outcomes, {}, False, lambda *what: left.append(what))
    assert [what[0] for what in left] == [7, 8, 9, 10]


def test_now_us_is_the_monotonic_clock_in_microseconds(core: Any) -> None:
    before = time.monotonic_ns() // 1000
    assert before <= core.now_us() <= time.monotonic_ns() // 1000
