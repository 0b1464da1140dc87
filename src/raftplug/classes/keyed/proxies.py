"""The caller's side of keyed objects."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Generic, TypeVar, cast

from raftplug._base.constants import LINEARIZABLE, Consistency
from raftplug._util.foreign import short
from raftplug.arguments import whole
from raftplug.classes import calls
from raftplug.classes.base import Replicated
from raftplug.classes.proxies import AsyncProxy, Calls, Proxy
from raftplug.classes.tracking.current import here
from raftplug.errors import InvalidArgument
from raftplug.facade import Steps, coroutine, sync

if TYPE_CHECKING:
    from raftplug.client.client import Client
    from raftplug.node.node import Node

T = TypeVar("T")


class _Steps:
    def __init__(self, group: Calls) -> None:
        self._calls = group

    def _of(self, key: str) -> Calls:
        if here.key is not None:
            raise InvalidArgument("an object cannot call another one: send a message with logged.emit, to a worker")
        return self._calls.replace(key=calls.checked_key(key))

    def _keys(self, prefix: str = "", *, after: str = "", limit: int = calls.MOST_KEYS) -> Steps[list[str]]:
        """Return one page of keys, sorted by their UTF-8 bytes.  A page with fewer than `limit` is the last.

        Args:
            prefix: the text with which the keys begin.
            after: the last key of the page before.
            limit: the most keys to return, up to 1,000.
        """
        bounds = [each if each == "" else calls.checked_key(each, "a prefix or key") for each in (prefix, after)]
        return self._calls.read({calls.KEYS: [*bounds, whole(limit, "limit", 1, calls.MOST_KEYS)]})

    def _exists(self, key: str) -> Steps[bool]:
        """Return whether a call has changed this object since it was last deleted."""
        return (yield from self._keys(calls.checked_key(key), limit=1)) == [key]

    def _count(self) -> Steps[int]:
        """Return the number of objects."""
        return self._calls.read({calls.COUNT: None})

    def _delete(self, key: str) -> Steps[bool]:
        """Delete an object with its timers, and return whether it existed."""
        return self._calls.propose({calls.DELETE: calls.checked_key(key)})


class Objects(_Steps, Generic[T]):
    """The objects of a group; `raftplug.objects` makes it.

    `objects[key]` is a proxy, `key in objects` is `exists`, `del objects[key]` is `delete`, and `for` lists all keys.
    """

    keys = sync(_Steps._keys)
    exists = sync(_Steps._exists)
    count = sync(_Steps._count)
    delete = sync(_Steps._delete)

    def __getitem__(self, key: str) -> T:
        return cast("T", Proxy(self._of(key), sync))

    def __contains__(self, key: str) -> bool:
        return self.exists(key)

    def __len__(self) -> int:
        return self.count()

    def __bool__(self) -> bool:
        return True

    def __delitem__(self, key: str) -> None:
        self.delete(key)

    def __iter__(self) -> Iterator[str]:
        page = [""]
        while page := self.keys(after=page[-1]):
            yield from page


class AsyncObjects(_Steps, Generic[T]):
    """`Objects` for asyncio: `objects[key]` is an `AsyncProxy`, and `async for` lists all keys."""

    keys = coroutine(_Steps._keys)
    exists = coroutine(_Steps._exists)
    count = coroutine(_Steps._count)
    delete = coroutine(_Steps._delete)
    __iter__ = None

    def __getitem__(self, key: str) -> AsyncProxy[T]:
        return AsyncProxy(self._of(key), coroutine)

    async def __aiter__(self) -> AsyncIterator[str]:
        page = [""]
        while page := await self.keys(after=page[-1]):
            for key in page:
                yield key


def objects(
    machine: type[T],
    client: Client | Node,
    timeout: float | None = 10.0,
    *,
    consistency: Consistency = LINEARIZABLE,
    group: str | None = None,
) -> Objects[T]:
    """Return the objects of a group whose nodes run `raftplug.keyed(machine)`; the arguments are `proxy`'s."""
    return Objects(Calls(_checked(machine), client, timeout, consistency, group))


def async_objects(
    machine: type[T],
    client: Client | Node,
    timeout: float | None = 10.0,
    *,
    consistency: Consistency = LINEARIZABLE,
    group: str | None = None,
) -> AsyncObjects[T]:
    """Like `objects`, for asyncio."""
    return AsyncObjects(Calls(_checked(machine), client, timeout, consistency, group))


def _checked(machine: type) -> type:
    if not (isinstance(machine, type) and issubclass(machine, Replicated)):
        raise InvalidArgument(f"keyed objects need a subclass of raftplug.Replicated, not {short(machine)}")
    return machine
