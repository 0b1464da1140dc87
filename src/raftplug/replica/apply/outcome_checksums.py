"""Collects the checksum of each entry's outcome, while a job applies the entries.

The leader logs these checksums (a *seal*), and the other replicas compare theirs: see `raftplug.replica.agreement`.
An entry's checksum covers what the machine returned, or the kind of its exception.  For a machine that *tracks* its
changes, as a `Replicated` class does, it covers the changes to the state.

`checksums.py` computes the checksum of one value.  This module combines them, in a way that must never change, since
the results are stored and logged.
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

_NOT_MIGRATED: Final = 12  # Part of the checksum of a tick whose version did not take effect.
_ONE_ZERO: Final = array("I", [0])  # Repeating it is the quickest way to make an array of zeros.


@cython.final
@cython.cclass
@cython.infer_types(True)
class OutcomeChecksums:
    """The checksums of one job.  Each job gets new arrays, so the owner may keep those of an earlier one.

    Attributes:
        values: the checksum of each outcome of the last job.  It ignores the order of the items in a result.
        orders: with `has_orders`, a CRC-32 of each result of the last job that shows the order of its items.
        has_orders: whether to compute `orders`.  The owner sets it.
    """

    values: "array[int]" = cython.declare(object, visibility="readonly")
    orders: "array[int]" = cython.declare(object, visibility="readonly")
    has_orders: bool = cython.declare(cython.bint, visibility="public")
    _results: Results
    _take_effects: Any  # Returns the checksum of the machine's changes since the last call; None if it tracks none.
    _keeps_results_apart: cython.bint
    _first: cython.longlong  # The index of the job's first entry.
    _raised: list[int]  # The positions in the job at which the machine raised.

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
        """Include the machine's changes from now on.  `take_effects` returns a checksum of those since its last call.

        In a group with seals, `values` then stands for the state alone, and `orders` has all results.  So a result that
        varies between replicas can be told from a state that differs.
        """
        self._take_effects = take_effects
        self._keeps_results_apart = is_sealed
        take_effects()  # Discard the changes of a load, which belong to no entry.

    @cython.cfunc
    def begin_job(self, first: cython.longlong, count: cython.longlong) -> None:
        """Begin with zeros for `count` entries from the index `first` on."""
        self._first = first
        del self._raised[:]
        self.values = _ONE_ZERO * count
        if self.has_orders:
            self.orders = _ONE_ZERO * count

    @cython.cfunc
    def add_call(self, index: cython.longlong, value: Any, has_raised: cython.bint) -> None:
        """Add a call of the machine, which has returned `value` or has raised, to the checksum of the entry `index`."""
        position: cython.longlong = index - self._first
        values = self.values
        if has_raised:
            self._raised.append(position)  # `end_job` adds the kind of error, once the outcome has it.
        elif value is not None:
            if not self._keeps_results_apart:
                values[position] ^= checksum_of(value)
            if self.has_orders and (self._keeps_results_apart or isinstance(value, (list, dict, tuple))):
                try:
                    self.orders[position] = crc32(encode(value))
                except InvalidTransition:  # The result is no plain data.  Its caller gets that error.
                    pass
        if self._take_effects is not None:
            values[position] = (31 * values[position] + self._take_effects()) & 0xFFFFFFFF

    @cython.cfunc
    def add_schema_change(self, index: cython.longlong) -> None:
        """Add the changes that a new schema has made to the state."""
        # XOR, because replicas differ in whether this comes before or after `add_failed_migration`.
        self.values[index - self._first] ^= self._take_effects()

    @cython.cfunc
    def add_failed_migration(self, index: cython.longlong) -> None:
        """Make the checksum of a tick say that its version has not taken effect."""
        self.values[index - self._first] ^= _NOT_MIGRATED

    @cython.cfunc
    def set_skipped(self, index: cython.longlong) -> None:
        """Give an entry the checksum which says that the machine was not called."""
        self.values[index - self._first] = self._results.SKIPPED

    @cython.cfunc
    def end_job(self, outcomes: list[tuple[int, Any]]) -> None:
        """Add the kinds of the job's errors, and drop the checksums of entries for which the job had no time."""
        values = self.values
        while self._raised:
            position = self._raised.pop()
            _, failed = outcomes[position]
            kind = failed[0] if type(failed) is list else failed.kind  # A session's reply is [kind, message, ...].
            values[position] ^= self._results.checksum_of_error(kind)
        if len(values) > len(outcomes):
            del values[len(outcomes) :]
            del self.orders[len(outcomes) :]
