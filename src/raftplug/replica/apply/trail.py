"""Keeps each entry's outcome checksum until a seal matches.

To check a seal, or to create one, a replica needs its own checksums up to that index, which it cannot know in advance.
So it keeps one checksum per entry, and drops the checksums once a seal has matched.  Snapshots include the trail, so
that a mismatch is detected again after a restart.

There are two series of checksums.  `results` ignores the order of the items in a result, while *orders* depends on it.
They are separate because an order that varies between processes must not be mistaken for a code change.  A seal
contains a running CRC-32 of each series.
"""

from array import array
from typing import Any
from zlib import crc32

from raftplug.base.constants import CLAIM, FIRST_CHANGING_ACT, NEVER, SEAL, SESSION_TRANSITION, TICK, TRANSITION
from raftplug.core import _cy as cython


@cython.ccall
def may_change(kind: cython.longlong, payload: bytes) -> cython.bint:
    """Return whether an entry's outcome depends on the state machine's code, so that a later seal must cover it.

    Besides transitions and ticks, that includes two kinds of SEAL entries, which are identified by their first byte:
    those that compare the replicas' states, and those that give up earlier seals.
    """
    if kind == SEAL:
        return len(payload) > 0 and payload[0] >= FIRST_CHANGING_ACT
    return kind in (TRANSITION, SESSION_TRANSITION, TICK)


@cython.final
@cython.cclass
@cython.infer_types(True)
class Trail:
    """The *trail*: this replica's checksums for the entries after `verified`, the last index that matched a seal.

    It also holds the agreement protocol's limits on the next job, because compiled code reads them for every job.

    `Execution` appends to the trail after each job.  Event loop thread only.

    Args:
        has_orders: whether the order of the items in results is compared.

    Attributes:
        verified: the index of the last matched seal, or of the group's first SEAL entry; 0 before that entry.
        last: the index of the last applied entry.
        changed: the index of the last applied entry that needs a seal.
        unknown: outcomes up to this index are unknown, because the state machine had already persisted those entries
            in its own storage.
        results: the checksum of each entry after `verified`.
        digests: the known state digests, keyed by the value of `changed` when each was taken.
        compared: the key in `digests` of the last digest that all replicas take at the same index.
        limit: the index of the last entry that may be executed now.
        is_granted: whether the outcomes of the next entries may be shown to callers before they are sealed.
        proof: the log up to this index is committed, and contains the SEAL entries that justify the state.
        alarm: the leader's `Sealer` is notified when `changed` reaches this index.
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
    # The two running sums at `verified`, and at `changed`.
    _results_seed: Any
    _orders_seed: Any
    _results_sum: Any
    _orders_sum: Any

    def __init__(self, has_orders: bool) -> None:
        self._has_orders = has_orders
        self.limit = NEVER
        self.alarm = NEVER
        self.is_granted = True
        self.proof = 0
        self.begin(0)

    def begin(self, index: int) -> None:
        """Drop all checksums, and start a new trail after entry `index`."""
        self.verified = self.last = self.changed = index
        self.unknown = 0
        self.compared = 0
        self.results = array("I")
        self._orders = array("I")
        self.digests = {}
        self._results_seed = self._orders_seed = 0
        self._results_sum = self._orders_sum = 0

    @cython.ccall
    def append(self, results: Any, orders: Any, changed: cython.longlong, digest: cython.longlong) -> None:
        """Add the checksums of a batch of entries that has just been applied.

        This also extends the *running sums*, the cumulative CRC-32s over those checksums that a seal contains.

        Args:
            results: one checksum for each entry, which ignores the order of the items in the entry's result.
            orders: one checksum for each entry, which depends on that order.
            changed: the index of the last applied entry that needs a seal, possibly from an earlier batch.
            digest: a checksum of the whole state after the batch; -1 if none was computed.
        """
        last_before = self.last
        self.last += len(results)
        self.results += results
        if self._has_orders:
            self._orders += orders
        if changed <= last_before:
            return
        # The running sums end at `self.changed`.  Extend them to `changed`, which usually adds exactly this batch.
        if self.changed != last_before or changed != self.last:
            low = self.changed - self.verified
            high = changed - self.verified
            results = self.results[low:high]
            orders = self._orders[low:high]
        self.changed = changed
        self._results_sum = crc32(results, self._results_sum)
        if self._has_orders:
            self._orders_sum = crc32(orders, self._orders_sum)
        if digest >= 0:
            self.digests[changed] = digest

    @cython.cfunc
    def _as_sums(self, index: Any, results: Any, orders: Any) -> Any:
        """Return what a seal for `index` contains: the index, two cumulative checksums, and the state's digest.

        `results` is the cumulative checksum that ignores the order of the items in results, and `orders` is the one
        that depends on it.  Each value that this replica does not know is returned as -1.
        """
        if self.unknown > self.verified:
            results = orders = -1
        if not self._has_orders:
            orders = -1
        return index, results, orders, self.digests.get(index, -1)

    @cython.ccall
    def sums(self) -> Any:
        """Return what a seal of the current state contains: see `sums_at`."""
        return self._as_sums(self.changed, self._results_sum, self._orders_sum)

    @cython.ccall
    def claim(self) -> bytes:
        """Pack a summary of the current state for the outcome record, the file in which a node stores its checksums.

        The summary has the checksums that a seal of this state would contain.  It also has `proof`, the index up to
        which the log is committed and contains the SEAL entries that justify this state.
        """
        index, results, orders, digest = self.sums()
        return CLAIM.pack(index, results, orders, digest, self.proof)

    def sums_at(self, index: int) -> Any:
        """Return what a seal for `index` contains: the index, two cumulative checksums, and the state's digest.

        `index` must be between `verified` and `last`, inclusive.
        """
        results, orders = self._running_sums(index)
        return self._as_sums(index, results, orders)

    def _running_sums(self, index: int) -> tuple[int, int]:
        count = index - self.verified
        return crc32(self.results[:count], self._results_seed), crc32(self._orders[:count], self._orders_seed)

    def accept(self, index: int, results: int, orders: int) -> None:
        """Drop the checksums up to `index`, because the seal for that index has matched.

        `results` and `orders` are the seal's two cumulative checksums, and later checksums build on them.  They may
        differ from this replica's values in a way that was tolerated.  If the replica continued from its own values,
        that difference would reappear at every later seal.
        """
        count = index - self.verified
        del self.results[:count]
        del self._orders[:count]
        self.verified = index
        self.changed = max(index, self.changed)
        self._results_seed = max(0, results)
        self._orders_seed = max(0, orders)
        if index == self.changed:  # The usual case.
            self.digests.clear()
            self._results_sum = self._results_seed
            self._orders_sum = self._orders_seed
            return
        self.digests = {at: digest for at, digest in self.digests.items() if at > index}
        self._results_sum, self._orders_sum = self._running_sums(self.changed)

    def plain(self) -> list[Any]:
        """Return the trail as plain data, for storing in a snapshot."""
        return [
            self.verified,
            self.changed,
            self.unknown,
            self._results_seed,
            self._orders_seed,
            self.results.tobytes(),
            self._orders.tobytes(),
            [[at, digest] for at, digest in self.digests.items()],
        ]

    def load(self, index: int, data: Any) -> None:
        """Restore the trail from `data`, which `plain` returned for the state at `index`.

        Raises:
            ValueError, TypeError, OverflowError: `data` is malformed.
        """
        verified, self.changed, self.unknown, results_seed, orders_seed, results, orders, digests = data
        self.verified = verified
        self.last = index
        self.digests = {int(at): int(digest) for at, digest in digests}
        self.results = array("I", results)
        if not self._has_orders:
            orders = b""
        elif not orders:
            # The snapshot has only the checksums that ignore the order of items in results.  Fill in zeros for the
            # order-sensitive checksums, so that both arrays have one element per entry.
            orders = bytes(len(results))
        self._orders = array("I", orders)
        if not 0 < verified <= self.changed <= index or len(self.results) != index - verified:
            raise ValueError
        self.accept(verified, results_seed, orders_seed)
