"""The checksums of the outcomes since the last seal that a replica's state has matched.  Its snapshots keep them."""

from array import array
from typing import Any
from zlib import crc32

from raftplug._base.constants import CLAIM, FIRST_CHANGING_ACT, NEVER, SEAL, SESSION_TRANSITION, TICK, TRANSITION
from raftplug.core import _cy as cython


@cython.ccall
def may_change(kind: cython.longlong, payload: bytes) -> cython.bint:
    """Whether an entry's outcome depends on the state machine's code, so that it needs a seal."""
    if kind == SEAL:
        return len(payload) > 0 and payload[0] >= FIRST_CHANGING_ACT
    return kind in (TRANSITION, SESSION_TRANSITION, TICK)


@cython.final
@cython.cclass
@cython.infer_types(True)
class Trail:
    """Only the loop's thread uses it.  `Execution` appends to it, and reads what the other parts set for it.

    Args:
        has_orders: whether the order of the items in results is compared.

    Attributes:
        verified: the index of that seal, or the position of the group's first SEAL entry; 0 before that.
        last: index of the last applied entry.
        changed: that of the last one that needs a seal.
        unknown: the outcomes up to there are unknown: a machine had those entries on its own disk.
        digests: of the state, by the value that `changed` had.
        compared: the key of the last one that every replica takes.
        limit: the last entry that may be executed now.
        is_granted: whether the outcomes of the next entries may be shown without a seal.
        proof: the log up to there is committed, and has the SEAL entries that justify the state.
        alarm: the leader wants to know when `changed` reaches it.
    """

    verified: int = cython.declare(cython.longlong, visibility="readonly")
    last: int = cython.declare(cython.longlong, visibility="public")
    changed: int = cython.declare(cython.longlong, visibility="readonly")
    unknown: int = cython.declare(cython.longlong, visibility="public")
    digests: dict[int, int] = cython.declare(dict, visibility="readonly")
    compared: int = cython.declare(cython.longlong, visibility="public")
    limit: int = cython.declare(cython.longlong, visibility="public")
    is_granted: bool = cython.declare(cython.bint, visibility="public")
    proof: int = cython.declare(object, visibility="public")
    alarm: int = cython.declare(cython.longlong, visibility="public")
    results: "array[int]" = cython.declare(object, visibility="readonly")
    _orders: Any
    _has_orders: cython.bint
    _seeds: Any  # The two sums at `verified` …
    _results_sum: Any  # … and at `changed`.
    _orders_sum: Any

    def __init__(self, has_orders: bool) -> None:
        self._has_orders = has_orders
        self.limit = self.alarm = NEVER
        self.is_granted = True
        self.proof = 0
        self.begin(0)

    def begin(self, index: int) -> None:
        """Begin anew after the entry `index`."""
        self.verified = self.last = self.changed = index
        self.unknown = self.compared = 0
        self.results, self._orders, self.digests = array("I"), array("I"), {}
        self._results_sum, self._orders_sum = self._seeds = 0, 0

    @cython.ccall
    def append(self, results: Any, orders: Any, changed: cython.longlong, digest: cython.longlong) -> None:
        """Add the checksums of the next entries, and the digest after them, unless that is -1."""
        before = self.last
        self.last += len(results)
        self.results += results
        if self._has_orders:
            self._orders += orders
        if changed <= before:
            return
        if self.changed != before or changed != self.last:
            low, high = self.changed - self.verified, changed - self.verified
            results, orders = self.results[low:high], self._orders[low:high]
        self.changed, self._results_sum = changed, crc32(results, self._results_sum)
        if self._has_orders:
            self._orders_sum = crc32(orders, self._orders_sum)
        if digest >= 0:
            self.digests[changed] = digest

    @cython.cfunc
    def _known(self, index: Any, results: Any, orders: Any) -> Any:
        if self.unknown > self.verified:
            results = orders = -1
        return index, results, orders if self._has_orders else -1, self.digests.get(index, -1)

    @cython.ccall
    def claim(self) -> bytes:
        """Return the `Sums` of the state, and `proof`, for the record of outcomes."""
        index, results, orders, digest = self._known(self.changed, self._results_sum, self._orders_sum)
        return CLAIM.pack(index, results, orders, digest, self.proof)

    def sums_at(self, index: int) -> Any:
        """Return the fields of the `Sums` at an index from `verified` to `last`."""
        results, orders = self._summed(index)
        return self._known(index, results, orders)

    def _summed(self, index: int) -> tuple[int, int]:
        count = index - self.verified
        return crc32(self.results[:count], self._seeds[0]), crc32(self._orders[:count], self._seeds[1])

    def accept(self, index: int, results: int, orders: int) -> None:
        """Go on from the sums of a seal, so that a difference which is tolerated counts once."""
        del self.results[: index - self.verified], self._orders[: index - self.verified]
        self.verified, self.changed, self._seeds = index, max(index, self.changed), (max(0, results), max(0, orders))
        self.digests = {at: digest for at, digest in self.digests.items() if at > index}
        self._results_sum, self._orders_sum = self._summed(self.changed)

    def plain(self) -> list[Any]:
        """Return what a snapshot keeps."""
        checksums = [self.results.tobytes(), self._orders.tobytes(), [*map(list, self.digests.items())]]
        return [self.verified, self.changed, self.unknown, *self._seeds, *checksums]

    def load(self, index: int, data: Any) -> None:
        """Take over what `plain` returned at `index`.  Raises ValueError, TypeError or OverflowError if it is not."""
        verified, self.changed, self.unknown, results_seed, orders_seed, results, orders, digests = data
        self.verified, self.last, self.digests = verified, index, {int(at): int(each) for at, each in digests}
        self.results = array("I", results)
        self._orders = array("I", orders or bytes(len(results)) if self._has_orders else b"")
        if not 0 < verified <= self.changed <= index or len(self.results) != index - verified:
            raise ValueError
        self.accept(verified, results_seed, orders_seed)
