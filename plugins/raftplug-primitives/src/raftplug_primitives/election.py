"""`Election`, `Group`, and the same for asyncio: resources whose holders are what others want to know."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, ParamSpec, TypeVar

from raftplug import Client
from raftplug.facade import Steps, coroutine, sync
from raftplug.kit.guards import guarded
from raftplug_primitives.contender import Contender, Holder, holders_of
from raftplug_primitives.locks import AsyncLock, Lock
from raftplug_primitives.observer import AsyncObserver, Observer

P = ParamSpec("P")
T = TypeVar("T")


class _Public(Contender):
    """As `Contender`.

    Args:
        value: plain data that others see while this object holds the resource, such as an address.
    """

    _is_single = True

    def __init__(self, client: Client, name: str, value: Any = None, **options: Any) -> None:
        super().__init__(client, name, value=value, **options)

    def _query(self) -> dict[str, Any]:
        return {"op": "holders", "kind": self._kind, "name": self.name}


class _Candidate(_Public):
    _kind = "election"

    def is_leader(self) -> bool:
        """Whether this object is certainly the leader.  It sends no request."""
        return self.is_held()

    def _leader(self) -> Steps[Holder | None]:
        """Return the leader, or None if there is none."""
        return _first((yield from self._holders()))


class Election(_Candidate, Lock):
    """An election.  Candidates lead in order of arrival, each until it resigns or its lease ends; otherwise as `Lock`.

    ::

        with Election(client, "scheduler", value=address) as election:
            while election.is_leader():
                ...
    """

    campaign = guarded(sync(Contender._acquire), Contender._plan_taking)
    resign = guarded(sync(Contender._release), Contender._plan_release)
    leader = sync(_Candidate._leader)

    def run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Wait until this object leads, call a function, resign, and return its result.  Raises as a `with` block."""
        with self:
            return function(*args, **kwargs)

    def observe(self, timeout: float | None = None) -> Observer[Holder | None]:
        """Iterate over the leaders: first the current one, or None, then each change.

        Short-lived leaders may be skipped, but never the latest.

        Args:
            timeout: seconds without a change after which the iteration ends; None means no limit.
        """
        return Observer(self._client, self._query(), timeout, lambda found: _first(holders_of(found))).started()


class AsyncElection(_Candidate, AsyncLock):
    """As `Election`, for asyncio."""

    campaign = guarded(coroutine(Contender._acquire), Contender._plan_taking)
    resign = guarded(coroutine(Contender._release), Contender._plan_release)
    leader = coroutine(_Candidate._leader)

    async def run(self, function: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """As `Election.run`, for a coroutine function."""
        async with self:
            return await function(*args, **kwargs)

    def observe(self, timeout: float | None = None) -> AsyncObserver[Holder | None]:
        """As `Election.observe`, for `async for`."""
        return AsyncObserver(self._client, self._query(), timeout, lambda found: _first(holders_of(found)))


class _Member(_Public):
    _kind = "group"
    _limit = 0


class Group(_Member, Lock):
    """A group of processes.  A member belongs to it until it leaves or its lease ends.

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
    """As `Group`, for asyncio."""

    join = guarded(coroutine(Contender._acquire), Contender._plan_taking)
    leave = guarded(coroutine(Contender._release), Contender._plan_release)
    members = coroutine(Contender._holders)

    def observe(self, timeout: float | None = None) -> AsyncObserver[list[Holder]]:
        """As `Group.observe`, for `async for`."""
        return AsyncObserver(self._client, self._query(), timeout, holders_of)


def _first(holders: list[Holder]) -> Holder | None:
    return holders[0] if holders else None
