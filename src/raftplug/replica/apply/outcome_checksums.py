"""Computes a checksum of each log entry's outcome, for replicas to compare.

The leader records these checksums in a seal, and the other replicas compare their own checksums with it: see
`raftplug.replica.agreement`.  An entry's checksum covers the state machine's return value, or the kind of
exception that it raised.  If the state machine *tracks* its changes, as a `Replicated` class does, the checksum covers
the state changes.

`checksums.py` computes the checksum of a single value, and this module combines such checksums.  The formula must never
change, because the results are stored on disk and in the log.
"""

from array import array
from typing import Any, Final
from zlib import crc32

from raftplug.core import _cy as cython
from raftplug.errors import InvalidTransition

if not cython.compiled:
    from raftplug.core import encode
    from raftplug.replica.apply.checksums import checksum_of
    from raftplug.replica.apply.results import Results

_NOT_MIGRATED: Final = 12  # Mixed into the checksum of a tick whose version upgrade did not take effect.
_ONE_ZERO: Final = array("I", [0])  # Repeating it is the quickest way to make an array of zeros.


@cython.final
@cython.cclass
@cython.infer_types(True)
class OutcomeChecksums:
    """The outcome checksums of one job.

    Each job gets new arrays, so the owner may keep an earlier job's arrays.

    Attributes:
        values: the checksum of each outcome of the last job.  It ignores the order of the items in a result.
        orders: if `has_orders` is set, an order-sensitive CRC-32 of each result of the last job.
        has_orders: whether to compute `orders`.  Set by the owner.
    """

    values: "array[int]" = cython.declare(object, visibility="readonly")
    orders: "array[int]" = cython.declare(object, visibility="readonly")
    has_orders: bool = cython.declare(cython.bint, visibility="public")
    _results: Results
    # Returns the checksum of the state changes since its last call; None if the state machine does not track changes.
    _take_effects: Any
    _keeps_results_apart: cython.bint
    _first: cython.longlong  # The index of the job's first entry.
    _raised: list[int]  # The positions within the job at which the state machine raised.

    def __init__(self, results: Results) -> None:
        self.values = array("I")
        self.orders = array("I")
        self.has_orders = False
        self._results = results
        self._take_effects = None
        self._keeps_results_apart = False
        self._first = 0
        self._raised = []

    @cython.cfunc
    def track_effects(self, take_effects: Any, is_sealed: cython.bint) -> None:
        """Include state changes in the checksums from now on.

        Args:
            take_effects: returns a checksum of the state changes since its last call.
            is_sealed: whether the group records agreed checksums in its log.  If so, state changes and results get
                separate checksums: `values` covers only the state changes, and `orders` covers all results.  A result
                that merely varies between replicas can then be told apart from a state that has diverged.
        """
        self._take_effects = take_effects
        self._keeps_results_apart = is_sealed
        take_effects()  # Discard the changes made by loading the state, which belong to no entry.

    @cython.cfunc
    def begin_job(self, first: cython.longlong, count: cython.longlong) -> None:
        """Reset the checksums to zero for a job of `count` entries that starts at index `first`."""
        self._first = first
        del self._raised[:]
        self.values = _ONE_ZERO * count
        if self.has_orders:
            self.orders = _ONE_ZERO * count

    @cython.cfunc
    def add_call(self, index: cython.longlong, value: Any, has_raised: cython.bint) -> None:
        """Mix one state machine call into the checksums of entry `index`.

        `value` is what the call returned, and is ignored if `has_raised`.  The main checksum, in `values`, ignores the
        order of the items in a result.  The optional second checksum, in `orders`, depends on that order.
        """
        position: cython.longlong = index - self._first
        values = self.values
        if has_raised:
            self._raised.append(position)  # `end_job` adds the error kind, once it is known from the outcome.
        elif value is not None:
            if not self._keeps_results_apart:
                values[position] ^= checksum_of(value)
            if self.has_orders and (self._keeps_results_apart or isinstance(value, (list, dict, tuple))):
                try:
                    self.orders[position] = crc32(encode(value))
                except InvalidTransition:  # The result is not plain data.  The caller receives that error.
                    pass
        if self._take_effects is not None:
            values[position] = (31 * values[position] + self._take_effects()) & 0xFFFFFFFF

    @cython.cfunc
    def add_schema_change(self, index: cython.longlong) -> None:
        """Mix the state changes made by a new schema into an entry's checksum."""
        # One entry may also have a failed migration.  Some replicas call `add_failed_migration` before this method, and
        # others after it.  XOR gives the same checksum in either order.
        self.values[index - self._first] ^= self._take_effects()

    @cython.cfunc
    def add_failed_migration(self, index: cython.longlong) -> None:
        """Alter the checksum of entry `index`, to show that its state machine version upgrade did not take effect."""
        self.values[index - self._first] ^= _NOT_MIGRATED

    @cython.cfunc
    def set_skipped(self, index: cython.longlong) -> None:
        """Set an entry's checksum to the special value for a skipped entry, which the state machine never saw."""
        self.values[index - self._first] = self._results.SKIPPED

    @cython.cfunc
    def end_job(self, outcomes: list[tuple[int, Any]]) -> None:
        """Finish the job's checksums.  `outcomes` has a code and a value for each entry that the job applied.

        For each entry at which the state machine raised, mix the kind of error into the checksum.  If the job ended
        early, drop the checksums of the entries that it did not reach.
        """
        values = self.values
        while self._raised:
            position = self._raised.pop()
            _, failed = outcomes[position]
            kind = failed[0] if type(failed) is list else failed.kind  # A session's reply is [kind, message, ...].
            values[position] ^= self._results.checksum_of_error(kind)
        if len(values) > len(outcomes):
            del values[len(outcomes) :]
            del self.orders[len(outcomes) :]
