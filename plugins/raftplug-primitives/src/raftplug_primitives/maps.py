"""`Map`, `Set`, `Value` and their asyncio versions: plain data that all clients share and change atomically."""

from __future__ import annotations

from collections.abc import ItemsView, Iterable, Iterator, KeysView, Mapping, ValuesView
from typing import Any, Final

from raftplug import Client
from raftplug.errors import TooLarge
from raftplug.facade import Steps, coroutine, sync
from raftplug.outcomes import set_executed, was_executed
from raftplug_primitives.arguments import Duration, check_place, refuse_one_value, seconds_of
from raftplug_primitives.contender import Contender
from raftplug_primitives.errors import LockLost
from raftplug_primitives.machine.items import Key
from raftplug_primitives.observer import AsyncObserver, Observer
from raftplug_primitives.parts import written
from raftplug_primitives.requests import REQUEST_S, proposed, read

_ABSENT: Final[Any] = object()


class Items:
    """The base class of `Map`, `Set`, `Value` and `Barrier`, each of which is stored as a map in the state machine."""

    _kind = "map"

    def __init__(self, client: Client, name: str, *, timeout: Duration | None = REQUEST_S) -> None:
        check_place(client, name)
        self.name = name
        self._client = client
        self._request_s = seconds_of(timeout)
        self._place = f"{self._kind}/{name}"

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    def _store(
        self,
        put: Mapping[Key, Any] | None = None,
        remove: list[Key] | None = None,
        expect: list[list[Any]] | None = None,
        owner: Contender | None = None,
    ) -> Steps[tuple[bool, dict[Key, Any]]]:
        """Atomically store the items `put` and remove the keys `remove`, provided that the map matches `expect`.

        Each element of `expect` is `[key, value]` to require that value, or `[key]` to require that the key is absent.
        If `owner` is a held lock or similar resource, the new items are removed when it is released or lost.

        Returns whether the map matched, and the previous values of the keys named in the request.  A large put that is
        sent in several parts returns no previous values.

        Raises:
            InvalidArgument: a key is not a str, int or bytes.
            NotHeld, LockLost: `owner` does not hold its resource.
            Unavailable, Overloaded: the group cannot be reached; nothing changed.
            OutcomeUnknown: the items may or may not have been changed.
        """
        transition = {
            "op": "store",
            "name": self._place,
            "expect": expect or [],
            "put": [[key, value] for key, value in (put or {}).items()],
            "remove": remove or [],
            "owner": None if owner is None else owner._held().id,
        }
        answer = yield from (proposed if expect or remove else written)(self._client, transition, self._request_s)
        if answer is True:
            return True, {}
        if answer is None:
            assert owner is not None
            raise set_executed(LockLost(owner.name, owner.token), False)
        is_done, before = answer
        return is_done, dict(before)

    def _store_all(self, put: Mapping[Key, Any], owner: Contender | None) -> Steps[None]:
        """Store the items `put` atomically, like `_store`, but without returning the values that they replace."""
        try:
            yield from self._store(put, owner=owner)
        except TooLarge as error:
            # If the write was executed, only the reply with the previous values was too large, and it is not needed.
            if not was_executed(error):
                raise

    def _clear(self) -> Steps[None]:
        """Remove all items.  Raises the same errors as `Map.put`."""
        fields: dict[str, Any] = {"expect": [], "put": [], "remove": None, "owner": None}
        yield from proposed(self._client, {"op": "store", "name": self._place, **fields}, self._request_s)

    def _size(self) -> Steps[int]:
        """Return the number of items."""
        return (yield from read(self._client, {"op": "map_size", "name": self._place}, self._request_s))  # type: ignore[no-any-return]

    def _has(self, key: Key) -> Steps[bool]:
        """Whether the key or member exists."""
        return bool((yield from self._item(key)))

    def _item(self, key: Key) -> Steps[list[Any]]:
        """Return `[value]` for a key, or `[]` if the key is missing."""
        return (yield from read(self._client, {"op": "item", "name": self._place, "key": key}, self._request_s))  # type: ignore[no-any-return]

    def _all(self) -> Steps[dict[Key, Any]]:
        _, items = yield from read(self._client, {"op": "map", "name": self._place, "cursor": None}, self._request_s)
        return dict(items)

    def _popitem(self) -> Steps[tuple[Key, Any]]:
        """Remove and return the newest item.  No two callers get the same item.  Raises KeyError if there is none."""
        while True:
            keys = yield from read(self._client, {"op": "last_key", "name": self._place}, self._request_s)
            if not keys:
                raise KeyError(f"{self.name!r} is empty")
            _, before = yield from self._store(remove=keys)
            if before:
                return before.popitem()

    def _query(self) -> dict[str, Any]:
        return {"op": "map", "name": self._place}


class _Collection(Items):
    has = sync(Items._has)
    clear = sync(Items._clear)
    size = sync(Items._size)

    def __contains__(self, key: Key) -> bool:
        return self.has(key)

    def __len__(self) -> int:
        return self.size()


class _AsyncCollection(Items):
    has = coroutine(Items._has)
    clear = coroutine(Items._clear)
    size = coroutine(Items._size)


class _Map(Items):
    """A map from str, int or bytes keys to plain data.  Each call is a single atomic request.

    Args:
        client: a client of a group that runs the state machine "primitives".
        name: the map's name.
        timeout: the timeout of each request, in seconds; None means no limit.
    """

    def _get(self, key: Key, default: Any = None) -> Steps[Any]:
        """Return the value of a key, or the default."""
        found = yield from self._item(key)
        return found[0] if found else default

    def _put(self, key: Key, value: Any, owner: Contender | None = None) -> Steps[None]:
        """Store a value.

        Args:
            key: a str, int or bytes.
            value: plain data.
            owner: a held resource, such as a `Group`.  The item is removed when that resource is released or lost.

        Raises:
            InvalidArgument: the key is not a str, int or bytes.
            QuotaExceeded: the group's state has reached its size quota; nothing changed.
            NotHeld, LockLost: `owner` does not hold its resource; nothing changed.
            Unavailable, Overloaded: the group cannot be reached; nothing changed.
            OutcomeUnknown: the value may or may not have been stored.
        """
        yield from self._store({key: value}, owner=owner)

    def _update(self, items: Mapping[Key, Any], owner: Contender | None = None) -> Steps[None]:
        """Store several values atomically.  Otherwise like `put`.

        Raises:
            TooLarge: the items exceed `max_transition_bytes`, and there are also more than 250,000 of them or more than
                64 MiB; nothing changed.
        """
        copied = (yield from items._copy()) if isinstance(items, _Map) else dict(items)
        yield from self._store_all(copied, owner)

    def _pop(self, key: Key, default: Any = None) -> Steps[Any]:
        """Remove a key and return its value, or `default` if it is missing.  Raises the same errors as `put`."""
        _, before = yield from self._store(remove=[key])
        return before.get(key, default)

    def _setdefault(self, key: Key, value: Any = None, owner: Contender | None = None) -> Steps[Any]:
        """Store a value if the key is missing, and return the key's value.  Raises the same errors as `put`."""
        is_done, before = yield from self._store({key: value}, expect=[[key]], owner=owner)
        return value if is_done else before[key]

    def _compare_and_set(self, key: Key, expect: Any, value: Any) -> Steps[bool]:
        """Store `value` if the key currently has the value `expect`, and return whether it was stored.

        None stands for a missing key: `expect=None` requires the key to be missing, and `value=None` removes it.
        Raises the same errors as `put`.
        """
        expected = [[key] if expect is None else [key, expect]]
        change: dict[str, Any] = {"remove": [key]} if value is None else {"put": {key: value}}
        return (yield from self._store(expect=expected, **change))[0]

    def _copy(self) -> Steps[dict[Key, Any]]:
        """Return a consistent copy of all items, in insertion order."""
        return (yield from self._all())


class Map(_Map, _Collection):
    """A map that all clients share.  It has the methods of a dict, and each call is one request::

    addresses = Map(client, "addresses")
    addresses["worker 1"] = "10.0.0.7:8000"
    for name, address in addresses.items():
        ...
    """

    get = sync(_Map._get)
    put = sync(_Map._put)
    update = sync(_Map._update)
    pop = sync(_Map._pop)
    setdefault = sync(_Map._setdefault)
    compare_and_set = sync(_Map._compare_and_set)
    copy = sync(_Map._copy)
    popitem = sync(Items._popitem)
    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self.copy() == other if isinstance(other, Mapping) else NotImplemented

    def __reversed__(self) -> Iterator[Key]:
        return iter(list(self.copy())[::-1])

    def __getitem__(self, key: Key) -> Any:
        value = self.get(key, _ABSENT)
        if value is _ABSENT:
            raise KeyError(key)
        return value

    def __setitem__(self, key: Key, value: Any) -> None:
        self.put(key, value)

    def __delitem__(self, key: Key) -> None:
        if self.pop(key, _ABSENT) is _ABSENT:
            raise KeyError(key)

    def __iter__(self) -> Iterator[Key]:
        return iter(self.copy())

    def keys(self) -> KeysView[Key]:
        """Return the keys of a consistent copy."""
        return self.copy().keys()

    def values(self) -> ValuesView[Any]:
        """Return the values of a consistent copy."""
        return self.copy().values()

    def items(self) -> ItemsView[Key, Any]:
        """Return the items of a consistent copy."""
        return self.copy().items()

    def observe(self, timeout: float | None = None) -> Observer[dict[Key, Any]]:
        """Iterate over copies of the map: first the current one, then one after each change.

        Rapid changes may be coalesced, but the latest state is always delivered.

        Args:
            timeout: seconds without a change after which the iteration ends; None means no limit.
        """
        return Observer(self._client, self._query(), timeout, dict).started()


class AsyncMap(_Map, _AsyncCollection):
    """The asyncio version of `Map`."""

    get = coroutine(_Map._get)
    put = coroutine(_Map._put)
    update = coroutine(_Map._update)
    pop = coroutine(_Map._pop)
    setdefault = coroutine(_Map._setdefault)
    compare_and_set = coroutine(_Map._compare_and_set)
    copy = coroutine(_Map._copy)
    popitem = coroutine(Items._popitem)

    def observe(self, timeout: float | None = None) -> AsyncObserver[dict[Key, Any]]:
        """Like `Map.observe`, but for use with `async for`."""
        return AsyncObserver(self._client, self._query(), timeout, dict)


class _Set(Items):
    """A set of str, int or bytes members.  Each call is a single atomic request.

    Args:
        client: a client of a group that runs the state machine "primitives".
        name: the set's name.
        timeout: the timeout of each request, in seconds; None means no limit.
    """

    _kind = "set"

    def _add(self, member: Key, owner: Contender | None = None) -> Steps[bool]:
        """Add a member, and return whether it is new.  See `Map.put` for `owner` and the errors."""
        _, before = yield from self._store({member: None}, owner=owner)
        return not before

    def _update(self, members: Iterable[Key], owner: Contender | None = None) -> Steps[None]:
        """Add several members atomically.  Otherwise like `add`."""
        if not isinstance(members, Mapping):  # A mapping's keys are a set.
            refuse_one_value(members, "Set.update")
        yield from self._store(dict.fromkeys(members), owner=owner)

    def _discard(self, member: Key) -> Steps[bool]:
        """Remove a member, and return whether it was present.  Raises the same errors as `add`."""
        _, before = yield from self._store(remove=[member])
        return bool(before)

    def _remove(self, member: Key) -> Steps[None]:
        """Like `discard`, but raise KeyError if there is no such member."""
        if not (yield from self._discard(member)):
            raise KeyError(member)

    def _pop(self) -> Steps[Key]:
        """Remove and return a member; no two callers get the same one.  Raises KeyError if there is none."""
        return (yield from self._popitem())[0]

    def _copy(self) -> Steps[set[Key]]:
        """Return a consistent copy of all members."""
        return set((yield from self._all()))


class Set(_Set, _Collection):
    """A set that all clients share::

    done = Set(client, "done")
    if done.add("report 7"):
        send("report 7")
    """

    add = sync(_Set._add)
    update = sync(_Set._update)
    discard = sync(_Set._discard)
    copy = sync(_Set._copy)
    remove = sync(_Set._remove)
    pop = sync(_Set._pop)
    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self.copy() == other if isinstance(other, set | frozenset) else NotImplemented

    def __iter__(self) -> Iterator[Key]:
        return iter(self.copy())

    def observe(self, timeout: float | None = None) -> Observer[set[Key]]:
        """Iterate over copies of the set, like `Map.observe`."""
        return Observer(self._client, self._query(), timeout, lambda found: set(dict(found))).started()


class AsyncSet(_Set, _AsyncCollection):
    """The asyncio version of `Set`."""

    add = coroutine(_Set._add)
    update = coroutine(_Set._update)
    discard = coroutine(_Set._discard)
    copy = coroutine(_Set._copy)
    remove = coroutine(_Set._remove)
    pop = coroutine(_Set._pop)

    def observe(self, timeout: float | None = None) -> AsyncObserver[set[Key]]:
        """Like `Set.observe`, but for use with `async for`."""
        return AsyncObserver(self._client, self._query(), timeout, lambda found: set(dict(found)))


class _Value(Items):
    """A single value.

    Args:
        client: a client of a group that runs the state machine "primitives".
        name: the value's name.
        timeout: the timeout of each request, in seconds; None means no limit.
    """

    _kind = "value"

    def _get(self) -> Steps[Any]:
        """Return the value, or None if there is none."""
        return _only((yield from self._all()))

    def _set(self, value: Any, owner: Contender | None = None) -> Steps[None]:
        """Store plain data, or remove the value if `value` is None.  See `Map.put` for `owner` and the errors."""
        change: dict[str, Any] = {"remove": [""]} if value is None else {"put": {"": value}}
        yield from self._store(owner=owner, **change)

    def _compare_and_set(self, expect: Any, value: Any) -> Steps[bool]:
        """Store `value` if the current value is `expect`, and return whether it was stored.  None means no value."""
        expected = [[""] if expect is None else ["", expect]]
        change: dict[str, Any] = {"remove": [""]} if value is None else {"put": {"": value}}
        return (yield from self._store(expect=expected, **change))[0]


class Value(_Value):
    """A value that all clients share::

    setting = Value(client, "mode")
    setting.set("read only")
    """

    get = sync(_Value._get)
    set = sync(_Value._set)
    compare_and_set = sync(_Value._compare_and_set)

    def observe(self, timeout: float | None = None) -> Observer[Any]:
        """Iterate over the values: first the current one, or None, then each change, like `Map.observe`."""
        return Observer(self._client, self._query(), timeout, lambda found: _only(dict(found))).started()


class AsyncValue(_Value):
    """The asyncio version of `Value`."""

    get = coroutine(_Value._get)
    set = coroutine(_Value._set)
    compare_and_set = coroutine(_Value._compare_and_set)

    def observe(self, timeout: float | None = None) -> AsyncObserver[Any]:
        """Like `Value.observe`, but for use with `async for`."""
        return AsyncObserver(self._client, self._query(), timeout, lambda found: _only(dict(found)))


def _only(items: dict[Key, Any]) -> Any:
    return items.get("")
