"""Remembers which transactions the current thread or asyncio task is using, so that it does not wait for itself."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from typing import Generic, NamedTuple, Protocol, TypeVar
from weakref import ref


class _HasTicket(Protocol):
    last_use: object

    @property
    def ticket(self) -> int: ...


_Session = TypeVar("_Session", bound=_HasTicket)


class _Use(NamedTuple, Generic[_Session]):
    """A transaction, and the `_caller` that has run a statement in it."""

    session: ref[_Session]
    ticket: int
    caller: tuple[int, int]


class OwnTransactions(Generic[_Session]):
    """The open transactions of each thread, greenlet and task.

    A transaction belongs to the caller of its latest statement.  It is identified by its ticket, because a pool may
    have passed the session on to other code since.
    """

    def __init__(self) -> None:
        self._uses: ContextVar[tuple[_Use[_Session], ...]] = ContextVar("raftplug_transactions", default=())

    def note_use(self, session: _Session) -> None:
        """Record that the caller runs a statement in the session's transaction, if that has a ticket."""
        if ticket := session.ticket:
            session.last_use = use = _Use(ref(session), ticket, _caller())
            self._uses.set((*filter(_is_current, self._uses.get()), use))

    def __iter__(self) -> Iterator[_Session]:
        """Yield the sessions whose open transactions belong to the caller."""
        for use in self._uses.get():
            session = use.session()
            # A new task inherits its parent's context, but the parent does not necessarily wait for it.
            if session is not None and _is_current(use) and use.caller == _caller():
                yield session


def _is_current(use: _Use[_Session]) -> bool:
    session = use.session()
    return session is not None and session.last_use is use and session.ticket == use.ticket


def may_be_pooled() -> bool:
    """Return whether the caller may be a pool's thread, whose earlier statements belong to unrelated jobs."""
    thread, task = _caller()
    return thread != threading.main_thread().ident and task == id(None)


def _caller() -> tuple[int, int]:
    """Return an identity of the current thread and asyncio task."""
    task = None
    if asyncio := sys.modules.get("asyncio"):  # Blocking programs need not load it.
        with suppress(RuntimeError):
            task = asyncio.current_task()
    return threading.get_ident(), id(task)
