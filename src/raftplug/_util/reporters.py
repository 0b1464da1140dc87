"""Connects the listeners that a node's services and transport open with the status of that node."""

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
    """The node's loop reads both members, so they must not block."""

    _expiries: tuple[Certificate, ...]

    def _problems(self) -> list[Problem]: ...


_current: ContextVar[set[Reporter]] = ContextVar("raftplug_reporters")


@contextmanager
def collecting(reporters: set[Reporter]) -> Iterator[None]:
    """Have the reporters of a block, and of the tasks that it creates, join this set."""
    token = _current.set(reporters)
    try:
        yield
    finally:
        _current.reset(token)


@contextmanager
def reporting(reporter: Reporter) -> Iterator[None]:
    """Report during a block to the node on whose behalf it begins, if there is one."""
    reporters = _current.get(set())
    reporters.add(reporter)
    try:
        yield
    finally:
        reporters.discard(reporter)
