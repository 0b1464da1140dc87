"""`Election`, `Group` and their asyncio versions: resources whose holders other clients can observe."""

from __future__ import annotations

import inspect
import logging
import threading
from collections.abc import Awaitable, Callable
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

from raftplug import Client
from raftplug.errors import ClusterError, InvalidArgument, QuotaExceeded, RaftplugError
from raftplug.facade import Steps, coroutine, sync
from raftplug.kit.closing import is_closing
from raftplug.kit.guards import Repair, guarded
from raftplug_primitives.contender import Contender, Holder, holders_of
from raftplug_primitives.locks import AsyncLock, Lock
from raftplug_primitives.observer import AsyncObserver, Observer
from raftplug_primitives.ownership.tickets import Ticket
from raftplug_primitives.terms import NOT_ASYNC, Term

P = ParamSpec("P")
T = TypeVar("T")

_logger = logging.getLogger("raftplug.primitives")

_PAUSE_S: Final = 1.0  # Between the campaigns of `keep_running`, so that a job that fails immediately does not spin.


class _Public(Contender):
    """A `Contender` that represents a single participant, whose presence other clients can observe.

    Args:
        value: plain data that others see while this object holds the resource, such as an address.
    """

    _is_single = True

    def __init__(self, client: Client, name: str, value: Any = None, **options: Any) -> None:
        super().__init__(client, name, value=value, **options)

    def _query(self) -> dict[str, Any]:
        return {"op": "holders", "kind": self._kind, "name": self.name}


class _Candidate(_Public):
    """The methods that `Election` and `AsyncElection` share.  Each object is one candidate for the leadership."""

    _kind = "election"
    _term: Term | None = None  # The most recent leadership term that `keep_running` started.
    _resigned_id: int | None = None  # The ticket that `resign` was last called for.

    def is_leader(self) -> bool:
        """Whether this object is certain to be the leader, and has not resigned.  This check sends no request."""
        hold = self._hold
        return hold is not None and hold.is_held() and hold.id != self._resigned_id

    def _leader(self) -> Steps[Holder | None]:
        """Return the leader, or None if there is none."""
        return _first((yield from self._holders()))

    def cancel(self) -> None:
        """Cancel another thread's campaign and all later ones, as `Lock.cancel` does.  It also ends `keep_running`."""
        super().cancel()
        if self._term is not None:
            self._term.set()

    def _resign(self) -> Steps[bool]:
        """Give up the leadership, so that the next candidate gets it.

        If `keep_running` is running a job, this only tells the job to stop, and does not wait.  The leadership then
        ends when the job has returned.

        Returns:
            False if this object was not the leader.

        Raises:
            ClusterError: the group cannot be reached; the leadership ends when the TTL expires.
        """
        hold = self._releasable()
        if hold is not None and self._stop_job(hold):
            return hold.is_held()
        return (yield from self._give(hold))

    def _plan_resign(self) -> Repair:
        """Return a cleanup function that completes an interrupted `resign`."""
        hold, release = self._releasable(), self._plan_release()
        return lambda: (hold is not None and self._stop_job(hold)) or release()

    def _stop_job(self, hold: Ticket) -> bool:
        """Keep `keep_running` from running a job under the ticket `hold`.  Returns whether one may still be running."""
        if hold.is_inherited():
            return False
        self._resigned_id = hold.id  # Set this first, for a term that `_next_term` is just creating.
        term = self._term
        if term is None or term.ticket is not hold:
            return False
        term.set()
        term.delay_close()
        return term.is_active

    def _next_term(self, pause: float) -> Steps[Term | None]:
        """Wait `pause` seconds, then campaign until this object is the leader.  This is a step of `keep_running`.

        Returns a new `Term`: an event that tells the leader's job to stop once it is set.  Returns None after `cancel`,
        or once the client is closing.
        """
        try:
            while not self._is_cancelled:
                # This raises if the client is closed, or its cluster was replaced by one that it cannot switch to.
                yield self._client.sleep_async(pause, interruptible=True)
                pause = _PAUSE_S
                if (ticket := (yield from self._campaign_once())) is not None:
                    self._term = Term(self._client, self.name, ticket, self.cancel)
                    # If another thread called `cancel` or `resign` just before `_term` was assigned, that call could
                    # not stop the new term.  So stop it here.
                    if self._is_cancelled or ticket.id == self._resigned_id:
                        self._term.set()
                    _logger.info("this process runs the job of %r from now on", self.name)
                    return self._term
        except RaftplugError as error:
            if not is_closing(self._client):
                # Log the error as well: in a background task, nobody may ever retrieve the exception.
                _logger.error("this process no longer campaigns for %r: %s", self.name, error)
                raise
        return None

    def _campaign_once(self) -> Steps[Ticket | None]:
        try:
            taken = yield from self._take(None)
        except (ClusterError, QuotaExceeded) as error:
            if is_closing(self._client):
                raise
            _logger.warning("still waiting for %r: %s", self.name, error)
            return None
        return taken if isinstance(taken, Ticket) else None

    def _end_term(self, term: Term) -> None:
        """End a period of leadership in `keep_running`: tell the job to stop, resign, and stop delaying shutdown.

        This does not wait for the response to the resignation, so that an outage does not delay a shutdown.
        """
        term.set()
        self._reduce(term.ticket, 0)
        term.is_active = False
        term.allow_exit()


class Election(_Candidate, Lock):
    """A leader election.  Candidates lead in order of arrival, each until it resigns or its lease ends.

    In all other respects it behaves like a `Lock`.

    ::

        with Election(client, "scheduler", value=address) as election:
            while election.is_leader():
                ...
    """

    campaign = guarded(sync(Contender._acquire), Contender._plan_taking)
    resign = guarded(sync(_Candidate._resign), _Candidate._plan_resign)
    release = resign
    leader = sync(_Candidate._leader)
    _begin_term = guarded(sync(_Candidate._next_term), Contender._plan_taking)

    def run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Wait to become the leader, call `function`, resign, and return the function's result.

        Raises the same errors as a `with` block.  Losing the leadership does not stop the function, so use
        `keep_running` for long-running work.

        Raises:
            InvalidArgument: `function` returns a coroutine, or is a generator function.  Its code would run only after
                the resignation.
        """
        _require_blocking(function, "run")
        with self:
            return _not_a_coroutine(function(*args, **kwargs), "run")

    def keep_running(
        self, job: Callable[Concatenate[threading.Event, P], object], /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Keep a job running on one candidate: call `job(stop, *args, **kwargs)` whenever this object is the leader.

        `stop` is an event that is set when the leadership ends, and by `resign` or `cancel`; the job must then return.
        When the job returns or raises, for whatever reason, this object resigns and campaigns again a second later.
        The job's exceptions are logged.

        This method waits through outages.  It returns after `cancel`, or when the client is closed.

        If it runs in a daemon thread, process shutdown sets `stop` and waits up to one TTL for the job to return.  The
        process exits sooner if the lease of this or another election ends while its background job is still running.

        Raises:
            InvalidArgument: the job returns a coroutine, is a generator function or cannot take these arguments, or the
                group runs another state machine.
            ClusterError: the client's cluster was replaced by another, and the client cannot switch to that cluster.
        """
        _require_blocking(job, "keep_running")
        _check_job(job, "job(stop, *args, **kwargs)", (None, *args), kwargs)
        pause = 0.0
        while (term := self._begin_term(pause)) is not None:
            try:
                term.begin()
                _not_a_coroutine(term.run(lambda stop: job(stop, *args, **kwargs)), "keep_running")
            finally:
                self._end_term(term)
            pause = _PAUSE_S

    def observe(self, timeout: float | None = None) -> Observer[Holder | None]:
        """Iterate over the leaders: first the current one, or None, then each change.

        Short-lived leaders may be skipped, but never the latest.

        Args:
            timeout: seconds without a change after which the iteration ends; None means no limit.
        """
        return Observer(self._client, self._query(), timeout, lambda found: _first(holders_of(found))).started()


class AsyncElection(_Candidate, AsyncLock):
    """The asyncio version of `Election`."""

    campaign = guarded(coroutine(Contender._acquire), Contender._plan_taking)
    resign = guarded(coroutine(_Candidate._resign), _Candidate._plan_resign)
    release = resign
    leader = coroutine(_Candidate._leader)
    _begin_term = guarded(coroutine(_Candidate._next_term), Contender._plan_taking)

    async def run(self, function: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `Election.run`, but for a coroutine function."""
        async with self:
            return await function(*args, **kwargs)

    async def keep_running(self, job: Callable[P, Awaitable[object]], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Like `Election.keep_running`, but run `job(*args, **kwargs)` in a task.

        The task is cancelled when the leadership ends.  The job must be an `async def` function, or a lambda that calls
        one.  Cancelling this call cancels the job, waits for it to finish, and resigns.
        """
        # Reject an ordinary function without calling it to see what it returns: it could block the event loop for ever.
        if _is_plain_def(job):
            raise InvalidArgument(NOT_ASYNC)
        _check_job(job, "job(*args, **kwargs)", args, kwargs)
        pause = 0.0
        while (term := await self._begin_term(pause)) is not None:
            try:
                term.begin(is_task=True)
                await term.run_async(lambda: job(*args, **kwargs))
            finally:
                self._end_term(term)
            pause = _PAUSE_S

    def observe(self, timeout: float | None = None) -> AsyncObserver[Holder | None]:
        """Like `Election.observe`, but for use with `async for`."""
        return AsyncObserver(self._client, self._query(), timeout, lambda found: _first(holders_of(found)))


class _Member(_Public):
    _kind = "group"
    _limit = 0


class Group(_Member, Lock):
    """Membership in a named group of processes.  A member stays in the group until it leaves or its lease ends.

    ::

        with Group(client, "workers", value=address) as group:
            for members in group.observe():
                ...
    """

    join = guarded(sync(Contender._acquire), Contender._plan_taking)
    leave = guarded(sync(Contender._release), Contender._plan_release)
    members = sync(Contender._holders)

    def observe(self, timeout: float | None = None) -> Observer[list[Holder]]:
        """Iterate over the members in the order in which they joined: first the current ones, then after each change.

        Rapid changes may be coalesced.

        Args:
            timeout: seconds without a change after which the iteration ends; None means no limit.
        """
        return Observer(self._client, self._query(), timeout, holders_of).started()


class AsyncGroup(_Member, AsyncLock):
    """The asyncio version of `Group`."""

    join = guarded(coroutine(Contender._acquire), Contender._plan_taking)
    leave = guarded(coroutine(Contender._release), Contender._plan_release)
    members = coroutine(Contender._holders)

    def observe(self, timeout: float | None = None) -> AsyncObserver[list[Holder]]:
        """Like `Group.observe`, but for use with `async for`."""
        return AsyncObserver(self._client, self._query(), timeout, holders_of)


def _require_blocking(job: object, method: str) -> None:
    """Raise InvalidArgument if calling `job` in the `Election` method named `method` would not run the job's code."""
    if inspect.iscoroutinefunction(job):
        raise InvalidArgument(f"the job is a coroutine function: use `await AsyncElection(...).{method}(job)`")
    if inspect.isgeneratorfunction(job) or inspect.isasyncgenfunction(job):
        raise InvalidArgument("the job is a generator function: pass a function that iterates over the generator")


def _not_a_coroutine(result: T, method: str) -> T:
    """Return a job's result.  If it is a coroutine, as from a lambda, close it and raise InvalidArgument."""
    if inspect.iscoroutine(result):
        result.close()
        raise InvalidArgument(f"the job has returned a coroutine: use `await AsyncElection(...).{method}(job)`")
    return result


def _check_job(job: object, call: str, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
    """Raise InvalidArgument unless `job(*args, **kwargs)` is a valid call.  The error message shows it as `call`."""
    if not callable(job):
        raise InvalidArgument(f"the job must be a function, not {type(job).__name__}: pass `job` instead of `job()`")
    try:
        signature = inspect.signature(job, follow_wrapped=False)  # A decorator may supply arguments.
    except (TypeError, ValueError):  # Some built-in functions have no signature.
        return
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        raise InvalidArgument(f"the job cannot be called as `{call}`: {error}") from None


def _is_plain_def(job: object) -> bool:
    """Whether `job` is an ordinary, synchronous function or method.

    Returns False for lambdas and decorated functions, because they often return a coroutine.
    """
    if not (inspect.isfunction(job) or inspect.ismethod(job)):
        return False
    return job.__name__ != "<lambda>" and not hasattr(job, "__wrapped__") and not inspect.iscoroutinefunction(job)


def _first(holders: list[Holder]) -> Holder | None:
    return holders[0] if holders else None
