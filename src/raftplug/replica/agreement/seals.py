"""Reads SEAL log entries.

A *seal* contains the leader's checksums of all outcomes up to an earlier index.  A *grant* lets the code that it names
execute the following entries, and respond to their callers, before they are sealed; no other code may execute them
meanwhile.

A seal comes after the entries that it covers, but a replica needs the seal before it executes them: the seal permits
their execution, and says where to stop and compare.  So SEAL entries are read ahead of the state machine, as soon as
they are committed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from raftplug.base.constants import NEVER
from raftplug.machine.fingerprint import Code
from raftplug.replica.agreement.entries import Act, Seal, seals_in

NO_CODE: Final = Code(bytes(8), "")


class Grant(NamedTuple):
    """A logged permission for one code to respond before its results are sealed.  It covers the indexes start to end.

    This is always the newest grant.  Only `code` may execute the unsealed entries between `start` and `end`.
    """

    code: Code = NO_CODE
    start: int = 0
    end: int = 0

    @property
    def is_open(self) -> bool:
        """Whether the grant has not been revoked, so that it covers new entries too."""
        return self.end == NEVER

    def after(self, position: int, seal: Seal) -> Grant:
        """Return the grant that is in force after the SEAL entry `seal`, whose log index is `position`."""
        if seal.act is Act.GRANT:
            return Grant(seal.code, position, NEVER)
        if seal.act is Act.REVOKE and self.is_open:
            return self._replace(end=position)
        if seal.act in (Act.RELEASE, Act.WAIVE):
            return Grant(self.code, position, position)  # An empty range: any code may now execute the entries.
        return self


class Seals:
    """Tracks the seals to be matched, and the grant.

    It reads them from a replica's committed SEAL entries.  Event loop thread only.

    Args:
        log: the replica's `Log`.
        read: converts a stored code fingerprint and label to the `Code` that this replica uses for that code.

    Attributes:
        scanned: the index up to which the log has been read.
        first: the index of the first SEAL entry that was read since `rewind`; 0 if there is none.
        last: the index of the last known SEAL entry.  It may be known from a snapshot before it is read from the log.
        waived: the index of the last WAIVE entry.
        sealed: the highest index that a seal covers.
        grant: the newest committed grant.
        code: the code named in the last SEAL entry that was read.
        is_unordered: whether the order of items in results has varied with the same code, so that order is ignored.
        pending: the seals that this replica has not matched yet, oldest first.
    """

    def __init__(self, log: Any, read: Callable[[bytes, str], Code] = Code) -> None:
        self.scanned = 0
        self.first = 0
        self.last = 0
        self.waived = 0
        self.sealed = 0
        self.grant = Grant()
        self.code = NO_CODE
        self.is_unordered = False
        self.pending: deque[Seal] = deque()
        self._log = log
        self._read = read

    def between(self, after: int, last: int) -> Iterator[tuple[int, Seal]]:
        """Yield the log index and content of each SEAL entry in (after, last].

        The code fingerprint in each entry is normalized, so that it can be compared with this replica's.
        """
        for position, seal in seals_in(self._log, after, last):
            yield position, seal._replace(code=self._read(*seal.code.plain()))

    def scan(self, last: int, verified: int) -> None:
        """Read the new SEAL entries up to index `last`: update the grant, and queue the seals to match in `pending`.

        Seals that end at or before index `verified` are left out, since the state has already matched them.
        """
        for position, seal in self.between(self.scanned, last):
            self.first = self.first or position
            self.code = seal.code
            # After a snapshot load (`rewind`), entries are read a second time.  Apply each to the grant only once, so
            # that an old entry cannot bring back a revoked grant.
            if position > self.last:
                self.last = position
                self.grant = self.grant.after(position, seal)
                self.is_unordered |= seal.is_unordered
                if seal.act is Act.WAIVE:
                    self.waived = position
                    self.pending.clear()  # A WAIVE entry discards all earlier seals.
            if seal.act is Act.SEAL and position > self.waived and seal.sums.index > verified:
                self.pending.append(seal)
                self.sealed = max(self.sealed, seal.sums.index)
        self.scanned = max(self.scanned, last)

    def newest_grant(self) -> Grant | None:
        """Return the grant as of the log's end, committed or not; None if the group has no SEAL entry."""
        grant = self.grant if self.last else None
        for position, seal in self.between(max(self.scanned, self.last), self._log.last_index):
            grant = (grant or Grant()).after(position, seal)
        return grant

    def plain(self) -> list[Any]:
        """Return the plain data to store in a snapshot."""
        grant = self.grant
        return [self.last, self.waived, self.is_unordered, *grant.code.plain(), grant.start, grant.end]

    def load(self, data: Any) -> None:
        """Restore the data that `plain` stored in a snapshot, unless later SEAL entries have already been read.

        Raise ValueError if the data is invalid.
        """
        match data:
            case [int(last), int(waived), bool(is_unordered), bytes(id), str(label), int(start), int(end)]:
                if last > self.last:
                    self.last = last
                    self.waived = waived
                    self.is_unordered = is_unordered
                    self.grant = Grant(self._read(id, label), start, end)
            case _:
                raise ValueError

    def rewind(self, index: int) -> None:
        """After the snapshot at `index` was loaded, make `scan` restart there: the new state must match later seals."""
        self.scanned = index
        # `first` is the first SEAL entry that was read.  If the loaded state is older than the previous one, an earlier
        # SEAL entry may now be found.
        self.first = 0
        self.pending.clear()
