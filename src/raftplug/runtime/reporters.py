"""Lets the network listeners of a node's services and transport report problems in that node's status."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple, Protocol

from raftplug.problems import Problem


class Certificate(NamedTuple):
    """A PEM file that is in use, and the Unix time at which it expires, in seconds."""

    file: str
    expires: int


class Reporter(Protocol):
    """A source of certificate expiry times and problems.  The node's event loop reads both, so neither may block."""

    _expiries: tuple[Certificate, ...]

    def _problems(self) -> list[Problem]: ...


_current: ContextVar[set[Reporter]] = ContextVar("raftplug_reporters")


@contextmanager
def collecting(reporters: set[Reporter]) -> Iterator[None]:
    """Add to `reporters` each reporter that calls `reporting` in the `with` block, or in a task created there."""
    token = _current.set(reporters)
    try:
        yield
    finally:
        _current.reset(token)


@contextmanager
def reporting(reporter: Reporter) -> Iterator[None]:
    """For the duration of the `with` block, register `reporter` with the node that is `collecting`, if any."""
    reporters = _current.get(set())
    reporters.add(reporter)
    try:
        yield
    finally:
        reporters.discard(reporter)
