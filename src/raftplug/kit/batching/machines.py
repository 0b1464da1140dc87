"""Batchers for any state machine, for use in the event loop of a service."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftplug.errors import QueryFailed, QuotaExceeded, TransitionFailed
from raftplug.kit.batching.batcher import RETRY, Batcher
from raftplug.machine.state_machine import Wait
from raftplug.replica.apply import results

if TYPE_CHECKING:
    from raftplug import Node

# The CPU time limit for a batch of reads.  The remaining queries are then sent one by one, so that writes can run in
# between.
_BATCH_S: Final = 0.02


def reads(node: Node, group: str) -> Batcher:
    """Return a batcher of linearizable queries or read functions.  It needs no support from the state machine."""
    return Batcher(partial(node.read_async, group=group), lambda queries: partial(_query_each, queries))


def writes(node: Node, group: str, join: Callable[[list[Any]], Any] | None = None) -> Batcher:
    """Return a batcher of transitions.

    Args:
        node: a running node.
        group: the group's name.
        join: combines a list of transitions into one transition; the state machine passes the list to `apply_each`.
            Without `join`, the state machine needs no support: the transitions are proposed together, but each gets
            its own log entry.
    """
    propose = partial(node.propose, group=group)
    return Batcher(propose, list, max_requests=1) if join is None else Batcher(propose, join, _outcome)


def apply_each(
    apply: Callable[[Any], Any],
    transitions: Iterable[Any],
    refusals: tuple[type[Exception], ...] = (ValueError, QuotaExceeded),
) -> list[list[Any]]:
    """Apply a batch of transitions from `writes`, inside a state machine.

    If a transition raises one of `refusals`, only that transition fails.  Any other exception fails the whole batch,
    although its earlier transitions were applied.  All results together must fit the size limit of one result, so do
    not batch a transition that has a large result.
    """
    outcomes = []
    for transition in transitions:
        try:
            outcomes.append([apply(transition)])
        except refusals as error:
            outcomes.append([type(error).__name__, str(error)])
    return outcomes


def _outcome(item: list[Any]) -> Any:
    if len(item) == 1:
        return item[0]
    return QuotaExceeded(*item) if item[0] == QuotaExceeded.__name__ else TransitionFailed(*item)


def _query_each(queries: list[Any], machine: Any) -> list[Any] | results.Deferred:
    end = time.thread_time() + _BATCH_S
    calls = ((query, machine) if callable(query) else (machine.query, query) for query in queries)
    answers = [_answer(*call) if time.thread_time() < end else RETRY for call in calls]
    pending = [each for each in answers if isinstance(each, Future)]
    if not pending:
        return answers
    together: Future[None] = Future()

    def check(_: object) -> None:
        if all(each.done() for each in pending):
            with suppress(InvalidStateError):
                together.set_result(None)

    for each in pending:
        each.add_done_callback(check)
    return results.Deferred(
        together, lambda _: [_answer(one.result, 0) if isinstance(one, Future) else one for one in answers]
    )


def _answer(ask: Callable[[Any], Any], argument: Any) -> Any:
    try:
        answer = ask(argument)
    except Exception as error:
        return QueryFailed(type(error).__name__, str(error))
    return answer.answer if isinstance(answer, Wait) else answer
