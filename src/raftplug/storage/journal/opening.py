"""Reads a journal at startup: finds its records, builds the index, and decides whether the result can be trusted.

Each transaction is a record with a sequence number.  Records alternate between the two sides of a pair,
and the newest record says which pairs the journal consists of.

Each write begins only after the previous write was synced.  So a crash can tear only the newest record, and a missing
record that is followed by a later one must have been acknowledged.  That gives three cases:

- The newest record is incomplete.  If only one block is missing, the record's identifier restores it: see `segment`.
  Otherwise the record counts as never acknowledged, and is dropped.
- Older records are missing, but held only obsolete rows, log entries or snapshot pieces.  The journal is accepted,
  since other nodes can send that data again, and the records are listed in `lost`.
- A missing record held a current *small row*, such as a term or a vote.  No other node can supply that, so the journal
  is refused.  The newest record's digest of the small rows reveals this case: see `index`.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from raftplug import core
from raftplug.errors import Corrupt
from raftplug.storage.filesystem import os_errors
from raftplug.storage.journal.bookmark import read_bookmark
from raftplug.storage.journal.files import Files
from raftplug.storage.journal.index import Index
from raftplug.storage.journal.segment import (
    BLOCK,
    RECORD_BYTES,
    VERSION,
    Header,
    Record,
    Stamp,
    decode_header,
    decode_record,
    encode_header,
    identifiers,
    records,
    restored,
)
from raftplug.storage.rows import REPLACE

FILE_NAME: Final = "raftplug.journal"
"""The file that identifies the directory and its format; the names of all segment files begin with its name."""
FORMAT: Final = b"raftplug data directory, format %d\n" % VERSION
_LOST_VOTE: Final = "a newer term, vote or identity may have been in it"

Progress = Callable[[int, int], None]
"""Called with the number of bytes read so far, and the approximate total."""


def name_of(pair: int, side: int) -> str:
    """Return the name of a segment file."""
    return f"{FILE_NAME}.{pair:06d}.{'ab'[side]}"


def is_unfinished(files: Files) -> bool:
    """Return whether a directory without `FILE_NAME` has only files of an unfinished bootstrap: one pair, no records.

    Raises:
        OSError: a file is not readable.
    """
    pairs = pairs_of(files.names())
    return set(pairs.values()) <= {1} and not any(any(files.read(name)[BLOCK:]) for name in pairs)


def pairs_of(names: list[str]) -> dict[str, int]:
    """Return the segment files among `names`, each with the number of its pair."""
    found = {}
    for name in names:
        number, _, side = name.removeprefix(FILE_NAME + ".").partition(".")
        if side in ("a", "b") and number.isdecimal() and name == name_of(int(number), "ab".index(side)):
            found[name] = int(number)
    return found


@dataclass(slots=True)
class _Pair:
    """What was read from the two files of a pair.

    Attributes:
        headers, data: each file's header and content, by side.  Missing files and invalid headers are left out.
        records: (sequence number, side, record) for both files, in ascending order.
        highest_identified: the greatest sequence number found in an identifier (the trailer after a record).
        restored_sides: the sides in which a record was restored from its identifier, so `data` differs from the disk.
    """

    headers: dict[int, Header] = field(default_factory=dict)
    data: dict[int, bytes] = field(default_factory=dict)
    records: list[tuple[int, int, Record]] = field(default_factory=list)
    highest_identified: int = 0
    restored_sides: set[int] = field(default_factory=set)


class Opened:
    """The state of a journal.  The constructor reads it from the files, and writes nothing.

    Args:
        files: the files of the data directory.
        path: the directory's path, for messages.
        progress: see `Progress`.
        is_quick: whether a node is starting.  If so, use the bookmark (a saved index), and accept `broken` files.

    Attributes:
        index: the index of all rows.
        last: the newest record.
        pair: the pair that contains the newest record.
        first_sequence: the first sequence number in each pair that has records; the oldest pair is always included.
        ends: the end offset of the last record in each of the two files of `pair`.
        headers: the headers of all segment files, by pair and side.
        held: the corrected content of the files that `Journal.begin` must rewrite, by pair and side.  These are the
            files of `pair`, and any file with a restored record or a new header.
        lost: the sequence numbers of corrupt records.  The newest values of all small rows are still known.
        damaged: the name of the file that contained the records in `lost`.
        broken: files that are entirely unusable, but cannot have held the newest record.

    Raises:
        Corrupt: the newest state cannot be determined with certainty.
        StorageFailed: a file is not readable.
        OSError: the directory is not readable.
    """

    def __init__(
        self, files: Files, path: str, progress: Progress = lambda done, total: None, is_quick: bool = False
    ) -> None:
        self.index = Index()
        empty = Stamp(sequence=0, previous=0, oldest=1, newest=1, begins=1, digest=0)
        self.last = Record(sequence=0, stamp=empty, checksum=0, start=BLOCK, end=BLOCK)
        self.pair = 1
        self.first_sequence = {1: 1}
        self.ends = [BLOCK, BLOCK]
        self.headers: dict[tuple[int, int], Header] = {}
        self.held: dict[tuple[int, int], bytes] = {}
        self.lost: list[int] = []
        self.damaged = FILE_NAME
        self.broken: list[str] = []
        self._files = files
        self._path = path
        self._last_in_side: dict[int, Record] = {}  # The last record in each file of `pair`.
        self._may_break_below = 0  # Only files in pairs older than this one may be accepted as `broken`.
        self._unindexed: tuple[bytes, Record, int, int] | None = None  # `last`, until its changes are in `index`.
        self._check_format(accepts_broken=is_quick)
        self._pair_of = pairs_of(files.names())
        if not (is_quick and self._resume_from_bookmark()):
            self._read_all(progress, accepts_broken=is_quick)

    def _check_format(self, accepts_broken: bool) -> None:
        """Check the file that states the directory's format."""
        found = self._read(FILE_NAME, may_break=accepts_broken)
        named = re.match(rb"raftplug data directory, format (\d{1,9})\n", found)
        if named and int(named[1]) > VERSION:
            text = f"{self._path} has format {int(named[1])}, this raftplug reads up to {VERSION}"
            raise Corrupt(f"{text}: upgrade raftplug")
        if found != FORMAT:
            if not accepts_broken:
                raise self._corrupt(FILE_NAME, f"damaged: it does not record {FORMAT.decode().strip()!r}")
            self.broken.append(FILE_NAME)  # Safe, since each segment file's header has the version too.

    def _resume_from_bookmark(self) -> bool:
        """Try to load the state from the bookmark, reading only the newest pair.  Return whether that succeeded."""
        if (state := read_bookmark(self._files)) is None:
            return False
        checksum, first_sequence, headers, index = state
        pair, first = max(first_sequence)
        found = self._read_pair(pair)
        if len(found.data) < 2 or found.restored_sides or not found.records:
            return False
        _, _, last = found.records[-1]
        if last.checksum != checksum:  # The bookmark was written at a different point in the journal.
            return False
        if len(found.records) != last.sequence + 1 - first:  # A record is corrupt, or was left behind by a crash.
            return False
        self.first_sequence = dict(first_sequence)
        self.headers = {(header.number, header.side): header for header in map(Header._make, headers)}
        self.index.load(index)
        for _, side, record in found.records:
            self._advance_to(pair, side, record)
        self.held = {(pair, side): self._with_clean_end(side, data) for side, data in found.data.items()}
        return True

    # ------------------------------------------------------------- all records

    def _read_all(self, progress: Progress, accepts_broken: bool) -> None:
        """Read each pair that the newest record lists, oldest first, and build the index."""
        stamp = self.last.stamp
        already_read: dict[int, _Pair] = {}
        for pair in sorted(set(self._pair_of.values()), reverse=True):  # Find the newest record.
            already_read = {pair: self._read_pair(pair)}
            if already_read[pair].records:
                _, _, newest = already_read[pair].records[-1]
                stamp = newest.stamp
                self._may_break_below = pair if accepts_broken else 0
                break
        self.first_sequence = {stamp.oldest: stamp.begins}

        pairs = range(stamp.oldest, stamp.newest + 1)
        current_data: dict[int, bytes] = {}  # The file contents of `self.pair`, by side.
        highest_identified = 0
        read_bytes = 0
        for count, pair in enumerate(pairs, 1):
            found = already_read.pop(pair, None) or self._read_pair(pair)
            self._take_headers(pair, found)
            for _, side, record in found.records:
                self._take_record(found.data[side], record, pair, side, first=stamp.begins)
            for side in found.restored_sides:
                self.held[pair, side] = found.data[side]
            if pair == self.pair or not current_data:
                current_data = found.data
            highest_identified = max(highest_identified, found.highest_identified)
            read_bytes += sum(map(len, found.data.values()))
            progress(read_bytes, read_bytes // count * len(pairs))
        for side, data in current_data.items():
            self.held[self.pair, side] = self._with_clean_end(side, data)
        self._check_end(highest_identified)

    def _take_headers(self, pair: int, found: _Pair) -> None:
        """Store the file headers of a pair that the newest record lists.  Raises Corrupt unless both files have one."""
        if 0 < self._may_break_below < pair and len(found.headers) == 1:
            self._renew_unused_file(pair, found)
        for side in (0, 1):
            if side not in found.headers:
                name = name_of(pair, side)
                raise self._corrupt(name, f"damaged or cut off: {_LOST_VOTE}" if name in self._pair_of else "missing")
            self.headers[pair, side] = found.headers[side]

    def _renew_unused_file(self, pair: int, found: _Pair) -> None:
        """In a pair after the newest record, recreate a corrupt file if it cannot have held the next record.

        That holds if the file is blank, or if the next record would have gone into the pair's other file.
        """
        (sibling,) = found.headers.values()
        side = 1 - sibling.side
        name = name_of(pair, side)
        if name not in self._pair_of:
            return
        data = self._read(name, may_break=False)
        # A record and its identifier would appear in the two blocks that follow the header block.
        is_blank = len(data) >= 3 * BLOCK and not data[BLOCK:].strip(b"\0")
        is_next_in_sibling = side == self.last.sequence & 1
        if is_blank or is_next_in_sibling:
            start, found.headers[side] = encode_header(pair, side, sibling.size, sibling.nonce)
            self.held[pair, side] = start.ljust(sibling.size, b"\0")
            self.broken.append(name)

    def _take_record(self, data: bytes, record: Record, pair: int, side: int, first: int) -> None:
        """Check that a record in `data` continues the journal, and accept it.

        `first` is the journal's first sequence number.
        """
        is_first = self._unindexed is None
        expected = first if is_first else self.last.sequence + 1
        if record.sequence < expected:
            return  # Left behind by a write that crashed; another record has reused its sequence number.
        if record.sequence > expected:
            self.lost += range(expected, record.sequence)
            self.damaged = name_of(pair, 1 - side)
        elif not is_first and record.stamp.previous != self.last.checksum:
            what = f"damaged: record {record.sequence} does not follow the one before it"
            raise self._corrupt(name_of(pair, side), what)
        # Keep the index one record behind: `_check_end` compares a digest of the rows before the last record.
        if self._unindexed is not None:
            self.index.apply_record(*self._unindexed)
        self._unindexed = data, record, pair, side
        self._advance_to(pair, side, record)

    def _advance_to(self, pair: int, side: int, record: Record) -> None:
        """Make a record the last one."""
        if pair != self.pair or pair not in self.first_sequence:
            self.first_sequence.setdefault(pair, record.sequence)
            self.pair = pair
            self.ends = [BLOCK, BLOCK]
            self._last_in_side = {}
        self.ends[side] = record.end
        self._last_in_side[side] = record
        self.last = record

    def _check_end(self, highest_identified: int) -> None:
        """Refuse a journal that has lost its end, or the newest value of a small row.  Then index the last record."""
        # A crash may have torn the record after `last`.  But if an even later record was written, the missing record
        # must have been acknowledged.
        if highest_identified > self.last.sequence + 1:
            what = f"damaged: it ends with record {self.last.sequence}, not {highest_identified}"
            raise self._corrupt(name_of(self.pair, 0), what)
        if self._unindexed is not None:
            if self.index.digest != self.last.stamp.digest:
                raise self._corrupt(self.damaged, f"damaged: {_LOST_VOTE}")
            self.index.apply_record(*self._unindexed)
            self._unindexed = None

    def _with_clean_end(self, side: int, data: bytes) -> bytes:
        """Return a file's content, ending with its last record, a valid identifier for that record, and zeros.

        This removes the remains of a failed write.
        """
        record = self._last_in_side.get(side)
        if record is None:
            return data[:BLOCK].ljust(len(data), b"\0")
        body = data[record.start + RECORD_BYTES : record.end]
        written, _ = core.encode_record(body, self.headers[self.pair, side].seed, record.start, record.stamp)
        return (data[: record.start] + written).ljust(len(data), b"\0")

    # ------------------------------------------------------------------- files

    def _read_pair(self, pair: int) -> _Pair:
        """Read both files of a pair, as far as they exist, and find their valid records."""
        found = _Pair()
        for side in (0, 1):
            name = name_of(pair, side)
            if name not in self._pair_of:
                continue
            may_break = pair < self._may_break_below
            data = self._read(name, may_break)
            header = decode_header(data, len(data))
            if header is not None and (header.number, header.side) == (pair, side):
                self._find_records(header, data, found)
            elif may_break:  # Its records count as lost.  The small rows' digest shows whether that is acceptable.
                self.broken.append(name)
                found.headers[side] = Header(pair, side, size=len(data), nonce=b"", seed=0)
        found.records.sort()
        return found

    def _find_records(self, header: Header, data: bytes, found: _Pair) -> None:
        """Add one file to `found`, with its valid records and any later records that an identifier can restore."""
        side = header.side
        valid = list(records(data, header.seed))
        end = valid[-1].end if valid else BLOCK
        for identifier in identifiers(data, header.seed, end):
            found.highest_identified = max(found.highest_identified, identifier.sequence)
            if identifier.start < end:  # The identifier's record is valid, or a later record has overwritten it.
                continue
            try:
                whole = restored(data, identifier)
            except ValueError as error:
                raise self._corrupt(name_of(header.number, side), f"damaged: {error}") from None
            if whole is not None:
                repaired = data[: identifier.start] + whole + data[identifier.start + len(whole) :]
                record = decode_record(repaired, identifier.start, header.seed)
                if record is not None:
                    valid.append(record)
                    end = record.end
                    data = repaired
                    found.restored_sides.add(side)
        found.headers[side] = header
        found.data[side] = data
        found.records += [(record.sequence, side, record) for record in valid]

    def _read(self, name: str, may_break: bool) -> bytes:
        """Return a file's content.  If `may_break` is true, an I/O error (EIO) returns empty bytes instead."""
        with os_errors(os.path.join(self._path, name), "read"):
            try:
                return self._files.read(name)
            except OSError as error:
                if may_break and error.errno == errno.EIO:
                    return b""
                raise

    def _corrupt(self, name: str, what: str) -> Corrupt:
        remedy = f"put it back, or {REPLACE}" if what == "missing" else REPLACE
        return Corrupt(f"{os.path.join(self._path, name)} is {what}: {remedy}")
