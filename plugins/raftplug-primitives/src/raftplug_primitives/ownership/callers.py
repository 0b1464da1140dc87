"""Identifies callers: the current process, and the thread or task on whose behalf a method runs.

`asyncio.gather`, `shield` and, on Python 3.11, `wait_for` run `lock.acquire()` in a short-lived helper task.  The call
still belongs to the task that made it, so `noting_caller` records that task when the coroutine is created.
"""

from __future__ import annotations

import asyncio
import secrets
import threading
import weakref
from collections.abc import Callable, Container
from contextvars import ContextVar
from functools import update_wrapper
from types import FunctionType, MethodType
from typing import Any, TypeVar, cast

from raftplug.kit.forks import notice, on_fork

Owner = threading.Thread | asyncio.Task[Any]
_Method = TypeVar("_Method")  # With a bound, pyright would infer Any for the result of a decorated method.

_calls: weakref.WeakKeyDictionary[Any, Call] = weakref.WeakKeyDictionary()  # By the coroutine that executes the call.
_process: dict[None, str] = {}  # Holds at most one item.  It is a dict because `setdefault` is atomic.
on_fork(_process.clear)
# A context never forgets a variable, so the variables of discarded objects are used again.
_spare_variables: list[ContextVar[Call | None]] = []


class Call:
    """One call of a lock object's method.

    For a call of `acquire`, it is also what the caller knows about the lock object until its next such call.

    Attributes:
        resource: the lock object.
        caller: the thread or task that made the call.
        ticket_id: the acquisition that tasks inherit if the caller creates them after this call.
        outer_id: the acquisition that the caller has inherited itself.  It applies again after a nested one has ended.
        has_acquired: whether the call has succeeded.
        has_rival: whether the object had another ticket when the call began or failed.
        early_tasks: if a helper task has made a second acquisition for the caller, the tasks that existed at its grant.
            The caller may have created them for either acquisition, so they inherit neither.
        successors: the ids of the other tickets that existed when the caller released its ticket and found it lost.
    """

    __slots__ = (
        "caller",
        "early_tasks",
        "has_acquired",
        "has_rival",
        "outer_id",
        "resource",
        "successors",
        "ticket_id",
    )

    def __init__(self, resource: object, ticket_id: int | None = None) -> None:
        self.resource = weakref.ref(resource)
        self.caller = weakref.ref(caller())
        self.ticket_id = ticket_id
        self.outer_id: int | None = None
        self.has_acquired = False
        self.has_rival = False
        self.early_tasks: Container[Owner] = ()
        self.successors: Container[int] = ()

    def grant(self, ticket_id: int) -> None:
        """Record the acquisition that this call has made."""
        if self.ticket_id not in (None, ticket_id) and delegated_call() is self:
            self.early_tasks = weakref.WeakSet(asyncio.all_tasks())
        self.ticket_id, self.has_acquired = ticket_id, True

    def may_release(self, ticket_id: int) -> bool:
        """Whether the current caller, which made or inherited this call, may release another caller's ticket."""
        return self.has_acquired and not (ticket_id in self.successors and self.caller() is caller())


def variable_for(resource: object) -> ContextVar[Call | None]:
    """Return a context variable for the calls of one lock object.  It may still hold a call of a discarded object."""
    try:
        variable = _spare_variables.pop()
    except IndexError:
        variable = ContextVar("raftplug_primitives_call", default=None)
    weakref.finalize(resource, _spare_variables.append, variable).atexit = False
    return variable


def process_identity() -> str:
    """Return a random string that is unique to this process.

    The host name and process id would not be enough, because containers may share both.
    """
    notice()
    return _process.get(None) or _process.setdefault(None, secrets.token_hex(8))


def has_ended(owner: Owner) -> bool:
    """Whether a thread or task has ended."""
    # gevent replaces the class Thread, so `isinstance` would miss its greenlets.
    return not owner.is_alive() if hasattr(owner, "is_alive") else owner.done()


def running() -> Owner:
    """Return the current task, or the current thread if it is not running a task."""
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:  # No event loop runs in this thread.
        return threading.current_thread()


def delegated_call() -> Call | None:
    """Return the call that the current task executes, if it is a helper task as in `shield(lock.acquire())`."""
    task = running()
    return _calls[task.get_coro()] if hasattr(task, "get_coro") and task.get_coro() in _calls else None


def caller() -> Owner:
    """Return the thread or task on whose behalf the current code runs."""
    call = delegated_call()
    return (call and call.caller()) or running()


class _NotingCaller:
    """A proxy for a coroutine method that records which task calls it.

    It poses as the function, so that `inspect.iscoroutinefunction` and `unittest.mock` treat it as one.
    """

    __class__ = FunctionType  # type: ignore[assignment]
    __wrapped__: FunctionType

    def __init__(self, begin: Callable[[Any], Call]) -> None:
        self._begin = begin

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __call__(self, resource: Any, /, *args: Any, **kwargs: Any) -> Any:
        coroutine = self.__wrapped__(resource, *args, **kwargs)
        _calls[coroutine] = self._begin(resource)
        return coroutine

    def __get__(self, resource: object, owner: type | None = None) -> Any:
        return self.__wrapped__ if resource is None else MethodType(self, resource)


def noting_caller(method: _Method, begin: Callable[[Any], Call] = Call) -> _Method:
    """Wrap a coroutine method of a lock object, so that `begin(object)` runs in the task that calls the method."""
    return cast("_Method", update_wrapper(_NotingCaller(begin), cast("Callable[..., Any]", method)))
