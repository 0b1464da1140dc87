"""What the committed SEAL entries say.  They are read ahead of the state machine."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from raftplug._base.constants import NEVER
from raftplug._machine.fingerprint import Code
from raftplug.replica.agreement.entries import Act, Seal, seals_in

NO_CODE: Final = Code(bytes(8), "")


class Grant(NamedTuple):
    """The newest grant: the entries between the positions `start` and `end` are reserved to `code`."""

    code: Code = NO_CODE
    start: int = 0
    end: int = 0

    @property
    def is_open(self) -> bool:
        return self.end == NEVER

    def after(self, position: int, seal: Seal) -> Grant:
        """Return the grant after an entry."""
        if seal.act is Act.GRANT:
            return Grant(seal.code, position, NEVER)
        if seal.act is Act.REVOKE and self.is_open:
            return self._replace(end=position)
        return Grant(self.code, position, position) if seal.act in (Act.RELEASE, Act.WAIVE) else self


class Seals:
    """Only the loop's thread uses it.

    Args:
        log: the replica's `Log`.
        read: see `Identity.read`.

    Attributes:
        scanned: the log was read up to there.
        first: the position of the first SEAL entry that was read; 0 if there is none.
        last: that of the last one that is known, which a snapshot may know before the log does.
        waived: that of the last WAIVE.
        code: that in the last one that was read.
        sealed: the index of the last seal.
        pending: the seals that this replica has not matched yet.
    """

    def __init__(self, log: Any, read: Callable[[bytes, str], Code] = Code) -> None:
        self.scanned = self.first = self.last = self.waived = self.sealed = 0
        self.grant, self.code = Grant(), NO_CODE
        self.is_unordered = False
        self.pending: deque[Seal] = deque()
        self._log, self._read = log, read

    def between(self, after: int, last: int) -> Iterator[tuple[int, Seal]]:
        """As `seals_in`, with each code as this replica knows it."""
        for position, seal in seals_in(self._log, after, last):
            yield position, seal._replace(code=self._read(*seal.code.plain()))

    def scan(self, last: int, verified: int) -> None:
        """Read on up to the entry `last`, for a state that has matched the seal at the index `verified`."""
        for position, seal in self.between(self.scanned, last):
            self.first, self.code = self.first or position, seal.code
            if position > self.last:
                self.last, self.grant = position, self.grant.after(position, seal)
                self.is_unordered |= seal.is_unordered
                if seal.act is Act.WAIVE:
                    self.waived = position
                    self.pending.clear()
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
        """Return what a snapshot keeps."""
        return [self.last, self.waived, self.is_unordered, *self.grant.code.plain(), *self.grant[1:]]

    def load(self, data: Any) -> None:
        """Take over what `plain` returned, unless more is known.  Raises ValueError if it is something else."""
        match data:
            case [int(last), int(waived), bool(is_unordered), bytes(id), str(label), int(start), int(end)]:
                if last > self.last:
                    self.last, self.waived, self.is_unordered = last, waived, is_unordered
                    self.grant = Grant(self._read(id, label), start, end)
            case _:
                raise ValueError

    def rewind(self, index: int) -> None:
        """The state was replaced by that at `index`: the later seals are to be matched again."""
        self.scanned = index
        self.pending.clear()
