"""`Leases`: a plain data structure for state machines, holding ids that expire in logged time unless renewed.

::

    class Machine(StateMachine):
        def __init__(self):
            self.leases = Leases()

        def due(self):
            return self.leases.due()

        def tick(self, at):
            for id, keys in self.leases.expire(at):
                ...
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from typing import Any, Final

from raftplug.arguments import LONGEST_S, finite
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short
from raftplug.machine.apply_context import ApplyContext

__all__ = ["LeaseExists", "Leases", "UnknownLease"]

Key = int | str | bytes
"""The type of a lease id, and of a key attached to a lease."""

_MAX_EXPIRED_PER_TICK: Final = 1_000  # The maximum number of leases plus attached keys that one tick expires.
_MIN_EXPIRED_PER_TICK: Final = 50  # A tick's allowance may be tiny because the state machine has other, slow work.
_TIDY: Final = 64  # The heap is rebuilt once its size exceeds twice the number of leases plus this margin.
_NUMBER_BITS: Final = 64
_NUMBER: Final = (1 << _NUMBER_BITS) - 1


class UnknownLease(InvalidArgument):
    """There is no such lease: it has expired, was revoked, or was never granted."""


class LeaseExists(InvalidArgument):
    """A lease with this id already exists."""


class _Lease:
    __slots__ = ("entry", "id", "keys", "ttl_us")

    def __init__(self, id: Key, ttl_us: int, expires_at: int, number: int, keys: dict[Key, None]) -> None:
        self.id = id
        self.ttl_us = ttl_us
        # The heap entry: expiry time and sequence number packed into one int.  A heap of tuples is four times slower.
        self.entry = expires_at << _NUMBER_BITS | number
        self.keys = keys

    @property
    def expires_at(self) -> int:
        return self.entry >> _NUMBER_BITS

    @property
    def number(self) -> int:
        return self.entry & _NUMBER


class Leases:
    """A table of leases and their attached keys, for use in a state machine.

    A lease lasts for at least its TTL, measured in logged time from the log entry that granted or renewed it.  Only
    `expire` and `revoke` end a lease.  A method that raises changes nothing.  Only the state machine's thread may use
    the table.
    """

    def __init__(self) -> None:
        self._leases: dict[Key, _Lease] = {}
        # The leases by sequence number.  Leases with the same expiry time expire in this order.
        self._numbered: dict[int, _Lease] = {}
        self._next = 0
        # A min-heap of `_Lease.entry` values.  Every lease has an item that is at most its current entry.  Items that
        # renewing or revoking a lease has made stale are ignored: `_first` updates or drops them.
        self._heap: list[int] = []

    def __len__(self) -> int:
        return len(self._leases)

    def __contains__(self, id: object) -> bool:
        return id in self._leases

    def __iter__(self) -> Iterator[Key]:
        """Iterate over the lease ids, in the order in which the leases were granted."""
        return iter(self._leases)

    def grant(self, id: Key, ttl: float, at: ApplyContext, *, most_s: float = LONGEST_S) -> None:
        """Create a lease.

        Args:
            id: the lease's id, an int, str or bytes.  If you need a unique id, use `at.serial`.
            ttl: the time to live, in seconds.
            most_s: the longest TTL that is accepted.
            at: the `ApplyContext` that was passed to `apply_at`.

        Raises:
            InvalidArgument: the id or the TTL is invalid.
            LeaseExists: the id is in use.
        """
        _check(id)
        if id in self._leases:
            raise LeaseExists(f"lease {short(id)} exists already")
        ttl_us = _microseconds(ttl, most_s)
        lease = _Lease(id, ttl_us, at.time_us + ttl_us, self._next, {})
        self._leases[id] = self._numbered[self._next] = lease
        self._next += 1
        self._push(lease)

    def renew(self, id: Key, at: ApplyContext, ttl: float | None = None) -> None:
        """Renew a lease, optionally with a new TTL.

        Raises:
            UnknownLease: there is no such lease.
            InvalidArgument: the TTL is invalid.
        """
        lease = self._find(id)
        if ttl is not None:
            lease.ttl_us = _microseconds(ttl)
        old = lease.entry
        lease.entry = (at.time_us + lease.ttl_us) << _NUMBER_BITS | (old & _NUMBER)
        if lease.entry < old:
            self._push(lease)

    def revoke(self, id: Key) -> list[Key]:
        """Revoke a lease, and return its keys in the order in which they were attached.

        Raises:
            UnknownLease: there is no such lease.
        """
        lease = self._find(id)
        del self._leases[id], self._numbered[lease.number]
        return list(lease.keys)

    def attach(self, id: Key, key: Key) -> None:
        """Attach a key to a lease, so that `revoke` and `expire` return it.  Several leases may have the same key.

        Raises:
            UnknownLease: there is no such lease.
            InvalidArgument: the key is not an int, str or bytes.
        """
        self._find(id).keys[_check(key)] = None

    def detach(self, id: Key, key: Key) -> None:
        """Detach a key.  Does nothing if the lease does not exist or the key is not attached."""
        if id in self._leases:
            self._leases[id].keys.pop(key, None)

    def detach_all(self, ids: Iterable[Key], keys: Iterable[Key]) -> None:
        """Like calling `detach` for each pair in `zip(ids, keys)`, but faster."""
        for lease, key in zip(map(self._leases.get, ids), keys, strict=True):
            if lease is not None:
                lease.keys.pop(key, None)

    def keys(self, id: Key) -> list[Key]:
        """Return the keys of a lease, in the order in which they were attached.

        Raises:
            UnknownLease: there is no such lease.
        """
        return list(self._find(id).keys)

    def ttl(self, id: Key) -> float:
        """Return the TTL of a lease, in seconds.

        Raises:
            UnknownLease: there is no such lease.
        """
        return self._find(id).ttl_us / 1e6

    def expires_at(self, id: Key) -> int:
        """Return the logged time, in µs, at which the lease expires.

        Raises:
            UnknownLease: there is no such lease.
        """
        return self._find(id).expires_at

    def due(self) -> int | None:
        """Return the logged time, in µs, of the next expiry, or None.  Call it from `StateMachine.due`."""
        lease = self._first()
        return None if lease is None else lease.expires_at

    def expire(self, at: ApplyContext) -> list[tuple[Key, list[Key]]]:
        """Remove the expired leases, and return the id and keys of each.  Call it from `StateMachine.tick`.

        The leases are ordered by expiry time, then by the order in which they were granted.  One call removes at most
        1,000 leases and keys in total, and fewer if the last tick was slow.  But it always removes a lease together
        with all of its keys.  If expired leases remain, another tick follows, after the waiting calls.
        """
        expired: list[tuple[Key, list[Key]]] = []
        left = max(at._allowance or _MAX_EXPIRED_PER_TICK, _MIN_EXPIRED_PER_TICK)
        end = at.time_us + 1 << _NUMBER_BITS
        while (lease := self._first()) is not None and lease.entry < end:
            left -= 1 + len(lease.keys)
            if left < 0 and expired:
                break
            del self._leases[lease.id], self._numbered[heapq.heappop(self._heap) & _NUMBER]
            expired.append((lease.id, list(lease.keys)))
        return expired

    def snapshot(self) -> list[Any]:
        """Return a copy of the leases as plain data."""
        return list(self.capture())

    def capture(self) -> Iterator[list[Any]]:
        """Like `snapshot`, but for streamed snapshots: return quickly, with an iterator that builds rows on demand."""
        leases = self._leases.values()
        columns = [each.ttl_us for each in leases], [each.entry for each in leases]
        rows = zip(list(self._leases), *columns, [tuple(each.keys) for each in leases], strict=True)
        return ([id, ttl_us, entry >> _NUMBER_BITS, list(keys)] for id, ttl_us, entry, keys in rows)

    def restore(self, snapshot: Iterable[Any]) -> None:
        """Replace all leases with those in a value that `snapshot` returned."""
        leases = {
            id: _Lease(id, ttl_us, expires_at, number, dict.fromkeys(keys))
            for number, (id, ttl_us, expires_at, keys) in enumerate(snapshot)
        }
        self._leases, self._numbered, self._next = leases, dict(enumerate(leases.values())), len(leases)
        self._rebuild()

    def _find(self, id: Key) -> _Lease:
        try:
            return self._leases[id]
        except (KeyError, TypeError):
            raise UnknownLease(f"there is no lease {short(id)}: it may have expired") from None

    def _first(self) -> _Lease | None:
        """Return the next lease to expire, or None.  Clears stale items so that its entry is at the top of the heap."""
        heap = self._heap
        while heap:
            entry = heap[0]
            lease = self._numbered.get(entry & _NUMBER)
            if lease is None:
                heapq.heappop(heap)
            elif lease.entry == entry:
                return lease
            else:
                heapq.heapreplace(heap, lease.entry)  # The lease was renewed.
        return None

    def _push(self, lease: _Lease) -> None:
        heapq.heappush(self._heap, lease.entry)
        if len(self._heap) > 2 * len(self._leases) + _TIDY:
            self._rebuild()

    def _rebuild(self) -> None:
        self._heap = [lease.entry for lease in self._leases.values()]
        heapq.heapify(self._heap)


def _check(key: Any) -> Key:
    if type(key) not in (int, str, bytes):
        raise InvalidArgument(f"a lease's id or key is an int, a str or bytes, not {short(key)}")
    return key  # type: ignore[no-any-return]


def _microseconds(ttl: Any, most_s: float = LONGEST_S) -> int:
    return max(1, round(finite(ttl, "ttl", most_s) * 1e6))
