"""`Barrier`, `DoubleBarrier`, and the same for asyncio: clients wait for a permission, or for each other.

The state machine has no operations for a plain barrier: it is a map that is closed while it has an item.  A double
barrier is a resource like a lock, which is granted to `count` clients at once, with one token for all of them.

Each method is written once, as a generator; `raftplug.facade` makes the blocking and the asyncio form from it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftplug import Client
from raftplug.errors import InvalidArgument
from raftplug.facade import Steps, coroutine, sync
from raftplug.kit.guards import guarded
from raftplug.outcomes import may_take_effect
from raftplug_primitives.arguments import seconds_of
from raftplug_primitives.callers import noting_caller
from raftplug_primitives.contender import Contender
from raftplug_primitives.maps import Items
from raftplug_primitives.requests import answered, bounded, end_of, left_until, limit_of, waited


class _Gate(Items):
    """The methods of `Barrier` and `AsyncBarrier`.  The barrier exists while its map has the key "".

    Args:
        client: a client of a group that runs the state machine "primitives".
        name: the barrier's name.
        timeout: the timeout of `create` and `remove`, in seconds; None means no limit.
    """

    _kind = "barrier"

    def _create(self) -> Steps[bool]:
        """Create the barrier, so that `wait` blocks.  Return False if it existed.  Raises the errors of `Map.put`."""
        was_absent, _ = yield from self._store({"": None}, expect=[[""]])  # A key without a value must be absent.
        return was_absent

    def _remove(self) -> Steps[bool]:
        """Remove the barrier, releasing all waiters.  Return False if it did not exist.  Raises as `create` does."""
        _, removed = yield from self._store(remove=[""])
        return bool(removed)

    def _wait(self, timeout: float | None = None) -> Steps[bool]:
        """Wait until there is no barrier of this name.

        Args:
            timeout: seconds; None waits without limit.

        Returns:
            False on timeout.
        """
        until = end_of(self._client, seconds_of(timeout))
        limit = limit_of(self._client, until)
        query = {"op": "map", "name": self._place}
        return (yield from _wait_for(self._client, query, lambda items: not items, until, limit))


class Barrier(_Gate):
    """A barrier that clients wait at while it exists::

    ready = Barrier(client, "migration")
    ready.create()        # in the process that migrates, which calls ready.remove() at the end
    ready.wait()          # in the others
    """

    create = sync(_Gate._create)
    remove = sync(_Gate._remove)
    wait = sync(_Gate._wait)


class AsyncBarrier(_Gate):
    """As `Barrier`, for asyncio."""

    create = coroutine(_Gate._create)
    remove = coroutine(_Gate._remove)
    wait = coroutine(_Gate._wait)


class _Meeting(Contender):
    """The methods of `DoubleBarrier` and `AsyncDoubleBarrier`.  To enter is to acquire, and to leave is to release.

    Args:
        client: a client of a group that runs the state machine "primitives".
        name: the barrier's name.
        count: how many clients enter and leave together; the same for all.
        options: those of `Lock`.  A client that dies leaves when its `ttl` expires.
    """

    _kind = "barrier"

    def __init__(self, client: Client, name: str, count: int, **options: Any) -> None:
        if type(count) is not int or count < 1:
            raise InvalidArgument(f"count must be a positive integer, not {count!r}")
        super().__init__(client, name, **options)
        self._limit = count

    def _enter(self, timeout: float | None = None) -> Steps[bool]:
        """Wait until `count` clients have called `enter`.

        Args:
            timeout: seconds; None waits without limit.

        Returns:
            False on timeout; this client then no longer counts.
        """
        return (yield from self._acquire(seconds_of(timeout)))

    def _leave(self, timeout: float | None = None) -> Steps[bool]:
        """Wait until all who entered together have called `leave`, or died.

        Args:
            timeout: seconds; None waits without limit.

        Returns:
            False on timeout; this client has left anyway.

        Raises:
            NotHeld: this object has not entered.
        """
        until = end_of(self._client, seconds_of(timeout))
        token = self.token
        limit = limit_of(self._client, until)
        yield from self._give(self._hold, limit=limit)
        query = {"op": "holders", "kind": self._kind, "name": self.name}

        def have_left(holders: list[dict[str, Any]]) -> bool:
            # The next clients may have entered already.  They have another token.
            return all(holder["token"] != token for holder in holders)

        with may_take_effect("this client has left"):
            return (yield from _wait_for(self._client, query, have_left, until, limit))


class DoubleBarrier(_Meeting):
    """A barrier at the beginning and at the end of a piece of work::

    barrier = DoubleBarrier(client, "load test", 3)
    barrier.enter()
    work()
    barrier.leave()
    """

    enter = guarded(sync(_Meeting._enter), Contender._plan_taking)
    leave = guarded(sync(_Meeting._leave), Contender._plan_release)


class AsyncDoubleBarrier(_Meeting):
    """As `DoubleBarrier`, for asyncio."""

    _is_async = True

    enter = noting_caller(guarded(coroutine(_Meeting._enter), Contender._plan_taking))
    leave = guarded(coroutine(_Meeting._leave), Contender._plan_release)


def _wait_for(
    client: Client, query: dict[str, Any], is_over: Callable[[Any], bool], until: float, limit: float
) -> Steps[bool]:
    """Watch a part of the state until `is_over` holds for it.  Return False if it does not before `until`.

    `limit` is the later time at which it stops waiting for a reply, so that even a timeout of 0 gets one answer.
    """
    # A query without a cursor is answered at once.  One with a cursor waits until the state differs from it.
    request = client.wait_async({**query, "cursor": None}, left_until(client, until))
    answer = yield from answered(client, bounded(client, request, limit))
    while answer is not None:
        cursor, state = answer[:2]
        if is_over(state):
            return True
        answer = yield from waited(client, {**query, "cursor": cursor}, until, limit, None)
    return False
