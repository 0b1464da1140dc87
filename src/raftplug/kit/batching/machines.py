"""Batchers for any state machine, for use in the event loop of a service."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from raftplug.errors import QueryFailed, TransitionFailed
from raftplug.kit.batching.batcher import Batcher
from raftplug.state_machine import Wait

if TYPE_CHECKING:
    from raftplug import Node


def reads(node: Node, group: str) -> Batcher:
    """Batch linearizable queries; the machine needs no support for it."""
    return Batcher(partial(node.read_async, group=group), lambda queries: partial(_query_each, queries))


def writes(node: Node, group: str, join: Callable[[list[Any]], Any] | None = None) -> Batcher:
    """Batch transitions.

    Args:
        node: a running node.
        group: the group's name.
        join: makes one transition of a list, which the machine passes to `apply_each`.  Without it the machine needs no
            support: the transitions are proposed together, each as its own log entry.
    """
    propose = partial(node.propose, group=group)
    return Batcher(propose, list, max_requests=1) if join is None else Batcher(propose, join, _outcome)


def apply_each(
    apply: Callable[[Any], Any], transitions: Iterable[Any], refusals: tuple[type[Exception], ...] = (ValueError,)
) -> list[list[Any]]:
    """In a state machine: apply a batch of `writes`.  A transition that raises one of `refusals` fails alone."""
    outcomes = []
    for transition in transitions:
        try:
            outcomes.append([apply(transition)])
        except refusals as error:
            outcomes.append([type(error).__name__, str(error)])
    return outcomes


def _outcome(item: list[Any]) -> Any:
    return item[0] if len(item) == 1 else TransitionFailed(*item)


def _query_each(queries: list[Any], machine: Any) -> list[Any]:
    answers = []
    for query in queries:
        try:
            answer = machine.query(query)
        except Exception as error:
            answer = QueryFailed(type(error).__name__, str(error))
        answers.append(answer.answer if isinstance(answer, Wait) else answer)
    return answers
