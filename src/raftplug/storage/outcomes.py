"""The record of outcomes: which entries this node has applied, and a checksum of the outcome of each.

It is written before the replies, and without a sync, so it survives the end of the process but not always that of the
host.  A group's record is *complete* if no applied entry can be missing from it.  That holds if the previous process on
this directory wrote the file, the file is not torn, and either that process closed it or the host has not restarted.

No failure to read or write the record is an error, but only a complete one can release a grant.  The layout is in
docs/internals/formats.md.
"""

import contextlib
import logging
from array import array
from collections.abc import Iterator
from struct import Struct
from typing import Any, Final, NamedTuple, TypeAlias
from zlib import crc32

import msgpack

from raftplug._base.constants import CLAIM
from raftplug._base.ids import group_number
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.storage.outcome_file import OutcomeFile

_logger = logging.getLogger("raftplug")
_OUTCOMES_MAGIC: Final = b"raftplug outcomes 1\n"
_INTACT, _LAGGING = b"+", b"-"  # The byte after `_OUTCOMES_MAGIC`: whether every write has succeeded.
_ROW_CRC: Final = Struct("=I")
_ROW_HEAD: Final = Struct("=BIQQI")  # Kind, size of the body, group, index, the log's checksum there.
_ROW_WRITER, _ROW_RUN, _ROW_NOTES, _ROW_CLOSED, _ROW_CLAIM, _ROW_DIVERGED, _ROW_RETRACTED = range(1, 8)
_SLACK_BYTES: Final = 1 << 20  # The file is rewritten once it has twice the size that it began with, and this.
_RETRY_WRITES: Final = 256  # After a failed write, so many are left out before the file is rewritten.
MOST_NOTED: Final = 1_024
"""The most entries of a group that are marked, or remembered as skipped."""


Checksums: TypeAlias = "array[int]"


class StoppedAt(NamedTuple):
    """The entries that the state machine was applying when its replica stopped, and the log's checksum at the last."""

    first: int
    last: int
    chain: int


@cython.final
@cython.cclass
class GroupOutcomes:
    """The record of one group.  After a change of the last four attributes, call `save`.

    Attributes:
        last: index of the last applied entry; 0 if none is known.
        chain: the log's checksum there, which ties the record to this log.
        checksums: of the outcomes of the entries that end with `last`.
        claim: see `CLAIM`; of the state after `last`.  Empty before the group's first SEAL entry.
        diverged: the index of a state that is known to be wrong, and is on a machine's own disk; or 0.
        retracted: the last entry that was applied to a damaged state, until that is repaired; or 0.
        is_failing: whether the file lacks rows, and does not say so.
        is_complete: whether no later entry was ever applied here.
        stop: where the replica stopped, until it has applied those entries.
        marks: the log's checksum at each entry that an operator wants skipped, by index.
        skipped: indexes of the entries that were skipped, ascending.
    """

    last: int = cython.declare(cython.longlong, visibility="readonly")
    chain: int = cython.declare(cython.longlong, visibility="public")
    checksums: Checksums = cython.declare(object, visibility="readonly")
    claim: bytes = cython.declare(bytes, visibility="readonly")
    diverged: int = cython.declare(cython.longlong, visibility="readonly")
    retracted: int = cython.declare(cython.longlong, visibility="readonly")
    is_failing: bool = cython.declare(cython.bint, visibility="public")
    is_complete: bool = cython.declare(cython.bint, visibility="public")
    stop: StoppedAt | None = cython.declare(object, visibility="public")
    marks: dict[int, int] = cython.declare(object, visibility="public")
    skipped: list[int] = cython.declare(object, visibility="public")
    _record: Any
    _number: Any

    def __init__(self, record: "Outcomes", number: int) -> None:
        self.last = self.chain = self.diverged = self.retracted = 0
        self.checksums, self.claim = array("I"), b""
        self.is_complete = self.is_failing = False
        self.stop = None
        self.marks = {}
        self.skipped = []
        self._record = record
        self._number = number

    def append(self, first: int, last: int, chain: int, checksums: Checksums, claim: bytes = b"") -> None:
        """Record that the entries from `first` to `last` were applied; `checksums` is empty or has one for each."""
        if first == self.last + 1 and checksums:
            self.checksums += checksums
        else:
            self.checksums = checksums[:]
        self.last, self.chain, self.claim = last, chain, claim
        body = claim + checksums.tobytes()
        body = _ROW_HEAD.pack(_ROW_CLAIM if claim else _ROW_RUN, len(body), self._number, last, chain) + body
        self._record.write(_ROW_CRC.pack(crc32(body)) + body)

    def first(self) -> int:
        """Return the index of the first entry that has a checksum."""
        return self.last + 1 - len(self.checksums)

    def trim(self, index: int) -> None:
        """Forget the checksums up to `index`; the file follows when it is rewritten."""
        del self.checksums[: max(0, index + 1 - self.first())]

    def clear(self) -> None:
        """Forget all applied entries; the file follows likewise."""
        self.last = self.chain = self.retracted = 0
        self.checksums, self.skipped, self.is_complete, self.claim = array("I"), [], False, b""

    def save(self) -> None:
        """Write the attributes that `append` does not."""
        self._record.write(self._notes())

    def set_diverged(self, index: int) -> None:
        """Change `diverged`, durably unless it becomes 0."""
        if index != self.diverged:
            self.diverged = index
            self.rewrite()

    def set_retracted(self, index: int) -> None:
        """Change `retracted`.  A sync on a disk that has just failed could hold up the hand-over, so there is none."""
        if index != self.retracted:
            self.retracted = index
            self._record.write(_row(_ROW_RETRACTED, b"", self._number, index))

    def rewrite(self) -> None:
        """Write the whole file, after a change of `checksums`."""
        self._record.rewrite()

    def encoded(self) -> bytes:
        """Return the rows that describe this record."""
        kind, body = _ROW_CLAIM if self.claim else _ROW_RUN, self.claim + self.checksums.tobytes()
        verdict = _row(_ROW_DIVERGED, b"", self._number, self.diverged) if self.diverged else b""
        retraction = _row(_ROW_RETRACTED, b"", self._number, self.retracted) if self.retracted else b""
        return _row(kind, body, self._number, self.last, self.chain) + self._notes() + verdict + retraction

    def _notes(self) -> bytes:
        notes = [self.is_complete, self.stop, list(self.marks.items()), self.skipped]
        return _row(_ROW_NOTES, msgpack.packb(notes), self._number)

    def take(self, kind: int, index: int, chain: int, body: bytes) -> None:
        """Take over a row of the file."""
        if kind == _ROW_DIVERGED:
            self.diverged = index
        elif kind == _ROW_RETRACTED:
            self.retracted = index
        elif kind == _ROW_RUN or (kind == _ROW_CLAIM and len(body) >= CLAIM.size):
            self.claim = body[: CLAIM.size] if kind == _ROW_CLAIM else b""
            checksums = array("I", body[len(self.claim) :])
            if not checksums or index - len(checksums) != self.last:
                del self.checksums[:]
            self.checksums += checksums
            self.last, self.chain = index, chain
        elif kind == _ROW_NOTES:
            is_complete, stop, marks, skipped = msgpack.unpackb(body)
            self.is_complete, self.stop = is_complete is True, StoppedAt(*map(int, stop)) if stop else None
            self.marks, self.skipped = {int(at): int(value) for at, value in marks}, list(map(int, skipped))


@cython.final
@cython.cclass
class Outcomes:
    """The records of all groups of a node.  One thread at a time calls it; nothing is written before `begin`.

    Args:
        file: holds them.
        previous: the nonce of the last process that ran on this storage; None if there was none.

    Attributes:
        was_closed: whether that process closed the file.
    """

    was_closed: bool = cython.declare(cython.bint, visibility="readonly")
    _file: Any
    _groups: dict[int, GroupOutcomes]
    _nonce: Any
    _room: cython.longlong
    _retry_in: cython.longlong
    _has_failed: cython.bint

    def __init__(self, file: OutcomeFile, previous: int | None) -> None:
        self.was_closed = False
        self._file = file
        self._groups = {}
        self._nonce = None  # Of the writer, between `begin` and `close`.
        self._room = 0  # Bytes that may be appended before the file is rewritten.
        self._retry_in = 0
        self._has_failed = False
        try:
            is_complete = self._load(file.read(), previous)
        except (OSError, ValueError, TypeError, OverflowError):
            is_complete = False
        for each in self._groups.values():
            each.is_complete = each.is_complete and is_complete

    def _load(self, data: bytes, previous: int | None) -> bool:
        """Take over the rows; returns whether none can be missing.  Raises ValueError at a damaged one."""
        if not data.startswith(_OUTCOMES_MAGIC):
            return False
        writer: Any = None, b""
        for kind, number, index, chain, body in _rows(data, len(_OUTCOMES_MAGIC) + 1):
            self.was_closed = kind == _ROW_CLOSED
            if kind == _ROW_WRITER:
                writer = index, body
            elif kind != _ROW_CLOSED:
                self._numbered(number).take(kind, index, chain, body)
        if writer[0] != previous or not data.startswith(_INTACT, len(_OUTCOMES_MAGIC)):
            return False
        return self.was_closed or bool(writer[1] and writer[1] == self._file.boot_of_host())

    def of(self, group: str) -> GroupOutcomes:
        """Return the record of a group."""
        return self._numbered(group_number(group))

    def _numbered(self, number: int) -> GroupOutcomes:
        if number not in self._groups:
            self._groups[number] = GroupOutcomes(self, number)
        return self._groups[number]

    def begin(self, nonce: int) -> None:
        """Write the file anew, as the process with this nonce."""
        self._nonce = nonce
        self.rewrite()

    def write(self, row: bytes) -> None:
        """Append a row, whose content the group's record has already."""
        self._room -= len(row)
        if self._room >= 0:
            try:
                if self._file.append(row) != len(row):
                    raise OSError("the disk is full")
            except OSError as error:
                self._fail(error)
        elif self._retry_in:
            self._retry_in -= 1
        else:
            self.rewrite()

    def rewrite(self) -> None:
        """Replace the file by one that holds the present records only."""
        if self._nonce is None:
            return
        data = self._encoded(self._nonce)
        try:
            self._file.replace(data, any(each.marks or each.diverged for each in self._groups.values()))
        except OSError as error:
            self._fail(error)
        else:
            self._room, self._retry_in, self._has_failed = len(data) + _SLACK_BYTES, 0, False
            self._set_failing(False)

    def _encoded(self, nonce: int) -> bytes:
        writer = _row(_ROW_WRITER, self._file.boot_of_host(), index=nonce)
        return b"".join([_OUTCOMES_MAGIC, _INTACT, writer, *(each.encoded() for each in self._groups.values())])

    def _fail(self, error: OSError) -> None:
        if not self._has_failed:
            _logger.warning("the record of outcomes cannot be written, and is tried again later: %s", error)
        self._room, self._retry_in, self._has_failed = -1, _RETRY_WRITES, True
        try:
            self._file.overwrite(len(_OUTCOMES_MAGIC), _LAGGING)
        except OSError:
            self._set_failing(True)

    def _set_failing(self, is_failing: bool) -> None:
        for each in self._groups.values():
            each.is_failing = is_failing

    def store(self, nonce: int) -> None:
        """Replace the file durably, as closed by the process with this nonce.

        Raises:
            OSError: the file is as it was.
        """
        self._file.replace(self._encoded(nonce) + _row(_ROW_CLOSED, b""), True)

    def close(self) -> None:
        """Make the file durable and mark it as closed, if `begin` was called.  Nothing is written afterwards."""
        nonce, self._nonce, self._room = self._nonce, None, -1
        if nonce is not None:
            with contextlib.suppress(OSError):
                self.store(nonce)


def _row(kind: int, body: bytes, number: int = 0, index: int = 0, chain: int = 0) -> bytes:
    data = _ROW_HEAD.pack(kind, len(body), number, index, chain) + body
    return _ROW_CRC.pack(crc32(data)) + data


def _rows(data: bytes, at: int) -> Iterator[tuple[int, int, int, int, bytes]]:
    """Yield kind, group, index, the log's checksum and body of each row; raise ValueError at a damaged one."""
    while at < len(data):
        head, body = at + _ROW_CRC.size, at + _ROW_CRC.size + _ROW_HEAD.size
        if body > len(data):
            raise ValueError
        kind, size, number, index, chain = _ROW_HEAD.unpack_from(data, head)
        if (crc32(data[head : body + size]),) != _ROW_CRC.unpack_from(data, at):
            raise ValueError
        at = body + size
        yield kind, number, index, chain, data[body:at]
