"""The machine contract checks pass correct state machines, and each kind of fault fails the matching check."""

from __future__ import annotations

import gc
import random
import time
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import strategies as st

from raftplug.errors import InvalidArgument
from raftplug.machine.state_machine import StateMachine
from raftplug.testing.kits import FAILED, PASSED, run
from raftplug.testing.kits.machine import checks
from support.reminders import (
    AddsASnapshot,
    AliasesItsSnapshot,
    ChangesInAQuery,
    CountsTicks,
    DependsOnBatches,
    DrawsANumber,
    ExpiresWithoutBound,
    ForgetsATopic,
    ForgetsInItsSnapshot,
    InBatches,
    NeverExpires,
    ReadsAClock,
    RefusesTooLate,
    Reminders,
    ReturnsATuple,
    SharesAValue,
    StopsTheReplica,
    Streaming,
    UsesTheOrderOfASet,
)


def failed(make: Callable[[], Any]) -> dict[str, str]:
    return {check: why for check, result, why in run(checks(make)) if result == FAILED}


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize("make", [Reminders, InBatches, Streaming])
def test_correct_state_machine_passes_every_check(make: Any) -> None:
    outcomes = list(run(checks(make)))
    assert {outcome.result for outcome in outcomes} == {PASSED}, outcomes
    assert len(outcomes) == (13 if make is InBatches else 12)


@pytest.mark.process
@pytest.mark.parametrize(
    ("make", "check"),
    [
        (ReadsAClock, "no clock, random source or id is used"),
        (DrawsANumber, "no clock, random source or id is used"),
        (UsesTheOrderOfASet, "other processes reach the same state"),
        (SharesAValue, "no list or dict is shared with the state"),
        (ForgetsATopic, "a waiting answer changes only with its topics"),
        (DependsOnBatches, "other batches give the same state"),
        (AliasesItsSnapshot, "a snapshot does not change afterwards"),
        (CountsTicks, "other ticks give the same state"),
        (RefusesTooLate, "a refused transition changes nothing"),
        (ExpiresWithoutBound, "a tick makes progress, 1,000 things at most"),
        (NeverExpires, "a tick makes progress, 1,000 things at most"),
        (ForgetsInItsSnapshot, "a snapshot and what follows give the same state"),
        (AddsASnapshot, "a snapshot replaces the whole state"),
        (ReturnsATuple, "every transition has a result"),
        (StopsTheReplica, "every transition has a result"),
    ],
)
@pytest.mark.slow
def test_faulty_state_machine_fails_exactly_the_matching_check(make: Any, check: str) -> None:
    assert list(failed(make)) == [check], failed(make)


@pytest.mark.slow
def test_clock_check_ignores_a_clock_read_by_a_gc_callback() -> None:
    def look(phase: str, info: dict[str, int]) -> None:
        time.perf_counter()

    thresholds = gc.get_threshold()
    gc.callbacks.append(look)
    gc.set_threshold(10)
    try:
        checks(Reminders)[1]()
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(look)


@pytest.mark.slow
def test_a_query_that_changes_the_state_is_found() -> None:
    assert "a query changes nothing" in failed(ChangesInAQuery)


def test_checks_rejects_an_invalid_machine_or_invalid_examples() -> None:
    class Local(Reminders): ...

    for make, transitions, text in [
        (Local, None, "top level of a module"),
        (lambda: Reminders(), None, "top level of a module"),
        (Reminders, [], "examples are"),
        (Reminders, 5, "examples are"),
        (StateMachine, None, "no method apply_transition"),
    ]:
        with pytest.raises(InvalidArgument, match=text):
            checks(make, transitions)


@pytest.mark.slow
def test_examples_come_from_a_function_a_strategy_or_a_list() -> None:
    def function(random: random.Random) -> Any:
        return {"set": str(random.random()), "after": 1, "tags": []}

    strategy = st.fixed_dictionaries({"set": st.text(), "after": st.integers(0, 10), "tags": st.just(["a"])})
    for examples in (function, strategy, [{"set": "a", "after": 1, "tags": []}, {"cancel": "a"}]):
        assert next(run(checks(Reminders, examples))).result == PASSED
    assert next(run(checks(Reminders, ["no transition"]))).why.startswith("every example failed")
