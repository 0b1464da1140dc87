"""Remembers which transactions the current thread or asyncio task has begun, to explain a read that waits for one."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from typing import Generic, NamedTuple, Protocol, TypeVar
from weakref import ref


class _HasTicket(Protocol):
    _ticket: int


_Session = TypeVar("_Session", bound=_HasTicket)


class _Begun(NamedTuple, Generic[_Session]):
    """A transaction, and the `_caller` that has begun it."""

    session: ref[_Session]
    ticket: int
    caller: tuple[int, int]


class OwnTransactions(Generic[_Session]):
    """The open transactions of each thread, greenlet and task.

    A transaction is identified by its ticket, because a pool may have passed the session on to other code since.
    """

    def __init__(self) -> None:
        self._begun: ContextVar[tuple[_Begun[_Session], ...]] = ContextVar("raftplug_transactions", default=())

    def add(self, session: _Session) -> None:
        """Record that the caller has just got the session's current ticket."""
        others = [_Begun(ref(each), each._ticket, _caller()) for each in self]
        self._begun.set((*others, _Begun(ref(session), session._ticket, _caller())))

    def __iter__(self) -> Iterator[_Session]:
        """Yield the sessions whose open transactions the caller has begun."""
        for begun in self._begun.get():
            session = begun.session()
            # A new task inherits its parent's context, but the parent does not necessarily wait for it.
            if session is not None and session._ticket == begun.ticket and begun.caller == _caller():
                yield session


def _caller() -> tuple[int, int]:
    """Return an identity of the current thread and asyncio task."""
    task = None
    if asyncio := sys.modules.get("asyncio"):  # Blocking programs need not load it.
        with suppress(RuntimeError):
            task = asyncio.current_task()
    return threading.get_ident(), id(task)
