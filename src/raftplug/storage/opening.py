"""Reads a journal: finds its valid records, its end, and missing records.

Each write begins after the sync of the previous one, so a missing record was acknowledged if a later one exists.  Only
the newest record may be torn by a crash; its identifier helps to detect that: see `segment`.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable
from typing import Final, NamedTuple

from raftplug import core
from raftplug.errors import Corrupt
from raftplug.storage.bookmark import read_bookmark
from raftplug.storage.directory import os_errors
from raftplug.storage.files import Files
from raftplug.storage.index import Index
from raftplug.storage.rows import REPLACE
from raftplug.storage.segment import (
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

FILE_NAME: Final = "raftplug.journal"
"""The file that identifies the directory and its format; the names of all segment files begin with its name."""
FORMAT: Final = b"raftplug data directory, format %d\n" % VERSION
_LOST_VOTE: Final = "a newer term, vote or identity may have been in it"

Progress = Callable[[int, int], None]
"""Called with the number of bytes read so far, and the approximate total."""


def name_of(pair: int, lane: int) -> str:
    """Return the name of a segment file."""
    return f"{FILE_NAME}.{pair:06d}.{'ab'[lane]}"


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
        number, _, lane = name.removeprefix(FILE_NAME + ".").partition(".")
        if lane in ("a", "b") and number.isdecimal() and name == name_of(int(number), "ab".index(lane)):
            found[name] = int(number)
    return found


class _Pair(NamedTuple):
    """Two segment files and their content; `headers` lacks a file that is missing or has an invalid header."""

    headers: dict[int, Header]
    data: dict[int, bytes]
    records: list[tuple[int, int, Record]]  # Sequence number, lane and record, in ascending order.
    newest: int  # The greatest sequence number in an identifier.
    mended: set[int]  # Lanes with a record that was restored from its identifier.


class Opened:
    """The state of a journal after reading it.

    Args:
        files: of its directory.
        path: of the directory, for messages.
        progress: see `Progress`.
        is_quick: whether this is a node's start, which uses a `bookmark`, and accepts `broken` files.

    Attributes:
        index: all rows.
        last: the newest record.
        pair: the pair that contains it.
        begins: first sequence number of each pair that has records; the oldest pair is always included.
        ends: end of the last record in each of the two files of `pair`.
        headers: of all segment files, by pair and lane.
        held: content of the files of `pair`, and of files with a restored record; it may differ from the disk.
        lost: sequence numbers of damaged records; the newest values of all small rows are known nevertheless.
        damaged: name of the file that contained the records in `lost`.
        broken: files that are unusable as a whole, but cannot have held the newest record.

    Raises:
        Corrupt: the newest state cannot be determined with certainty.
        StorageFailed: a file is not readable.
        OSError: the directory is not readable.
    """

    def __init__(
        self, files: Files, path: str, progress: Progress = lambda done, total: None, is_quick: bool = False
    ) -> None:
        self.index = Index()
        self.last = Record(0, Stamp(0, 0, 1, 1, 1, 0), 0, BLOCK, BLOCK)
        self.pair = 1
        self.begins = {1: 1}
        self.ends = [BLOCK, BLOCK]
        self.headers: dict[tuple[int, int], Header] = {}
        self.held: dict[tuple[int, int], bytes] = {}
        self.lost: list[int] = []
        self.damaged = FILE_NAME
        self._newest: dict[int, Record] = {}  # In each lane of `pair`.
        self.broken: list[str] = []
        self._may_break_below = 0  # The files of older pairs than this may be `broken`.
        self._files = files
        self._path = path
        found = self._read(FILE_NAME, may_break=is_quick)
        named = re.match(rb"raftplug data directory, format (\d{1,9})\n", found)
        if named and int(named[1]) > VERSION:
            raise Corrupt(f"{path} has format {int(named[1])}, this raftplug reads up to {VERSION}: upgrade raftplug")
        if found != FORMAT:
            if not is_quick:
                raise self._corrupt(FILE_NAME, f"damaged: it does not record {FORMAT.decode().strip()!r}")
            self.broken.append(FILE_NAME)  # The header of each segment file has the version too.
        if not (is_quick and self._resume()):
            self._read_all(progress, is_quick)

    def _resume(self) -> bool:
        """Take the state from the bookmark, if there is one, and it is of the newest record.  Reads only one pair."""
        if (state := read_bookmark(self._files)) is None:
            return False
        checksum, begins, headers, index = state
        names, pair = pairs_of(self._files.names()), max(begins)[0]
        found = self._read_pair(pair, names)
        if len(found.data) < 2 or found.mended or not found.records or found.records[-1][2].checksum != checksum:
            return False
        if len(found.records) != found.records[-1][0] + 1 - max(begins)[1]:  # One is damaged, or left by a crash.
            return False
        self.begins, self.headers = dict(begins), {(each[0], each[1]): Header(*each) for each in headers}
        self.index.load(index)
        for _, lane, record in found.records:
            self._reached(pair, lane, record)
        self.held = {(pair, lane): self._with_clean_end(lane, data) for lane, data in found.data.items()}
        return True

    def _read_all(self, progress: Progress, accepts_broken: bool) -> None:
        names = pairs_of(self._files.names())
        read: dict[int, _Pair] = {}
        stamp = self.last.stamp
        for pair in sorted(set(names.values()), reverse=True):
            read = {pair: self._read_pair(pair, names)}
            if read[pair].records:
                stamp = read[pair].records[-1][2].stamp
                self._may_break_below = pair if accepts_broken else 0
                break
        self.begins = {stamp.oldest: stamp.begins}
        waiting: tuple[bytes, Record, int, int] | None = None  # A record's digest is of the rows before it.
        current: dict[int, bytes] = {}
        done = 0
        proven, expected, before = 0, stamp.begins, -1
        for pair in range(stamp.oldest, stamp.newest + 1):
            found = read.pop(pair, None) or self._read_pair(pair, names)
            if 0 < self._may_break_below < pair and len(found.headers) == 1:
                self._renew_spare(pair, found, names)
            for lane in (0, 1):
                if lane not in found.headers:
                    name = name_of(pair, lane)
                    raise self._corrupt(name, f"damaged or cut off: {_LOST_VOTE}" if name in names else "missing")
                self.headers[pair, lane] = found.headers[lane]
            proven = max(proven, found.newest)
            for sequence, lane, record in found.records:
                if sequence < expected:
                    continue  # Left by an attempt that a crash ended; another record has its number.
                if sequence > expected:
                    self.lost += range(expected, sequence)
                    self.damaged = name_of(pair, 1 - lane)
                elif before >= 0 and record.stamp.previous != before:
                    raise self._corrupt(
                        name_of(pair, lane), f"damaged: record {sequence} does not follow the one before it"
                    )
                if waiting is not None:
                    self.index.take(*waiting)
                waiting = found.data[lane], record, pair, lane
                expected, before = sequence + 1, record.checksum
                self._reached(pair, lane, record)
            for lane in found.mended:
                self.held[pair, lane] = found.data[lane]
            if pair == self.pair or not current:
                current = found.data
            done += sum(map(len, found.data.values()))
            progress(done, done // (pair - stamp.oldest + 1) * (stamp.newest - stamp.oldest + 1))
        for lane, data in current.items():
            self.held[self.pair, lane] = self._with_clean_end(lane, data)
        if proven > self.last.sequence + 1:
            raise self._corrupt(
                name_of(self.pair, 0), f"damaged: it ends with record {self.last.sequence}, not {proven}"
            )
        self.index.mark_all()
        if waiting is not None:
            if self.index.digest != self.last.stamp.digest:
                raise self._corrupt(self.damaged, f"damaged: {_LOST_VOTE}")
            self.index.take(*waiting)

    def _reached(self, pair: int, lane: int, record: Record) -> None:
        if pair != self.pair or pair not in self.begins:
            self.begins.setdefault(pair, record.sequence)
            self.pair, self.ends, self._newest = pair, [BLOCK, BLOCK], {}
        self.ends[lane] = record.end
        self._newest[lane] = self.last = record

    def _with_clean_end(self, lane: int, data: bytes) -> bytes:
        """Return a file's content without remains of a failed write after its end, but with a valid identifier."""
        record = self._newest.get(lane)
        if record is None:
            return data[:BLOCK].ljust(len(data), b"\0")
        body, seed = data[record.start + RECORD_BYTES : record.end], self.headers[self.pair, lane].seed
        written, _ = core.encode_record(body, seed, record.start, record.stamp)
        return (data[: record.start] + written).ljust(len(data), b"\0")

    def _read(self, name: str, may_break: bool) -> bytes:
        """Return a file's content; nothing if the disk cannot read it, and it may be `broken`."""
        with os_errors(os.path.join(self._path, name), "read"):
            try:
                return self._files.read(name)
            except OSError as error:
                if may_break and error.errno == errno.EIO:
                    return b""
                raise

    def _renew_spare(self, pair: int, found: _Pair, names: dict[str, int]) -> None:
        """Replace the damaged file of a pair after the newest record, if it cannot have had the next record."""
        (sibling,) = found.headers.values()
        lane = 1 - sibling.lane
        name = name_of(pair, lane)
        if name not in names:
            return
        data = self._read(name, may_break=False)
        is_blank = len(data) >= 3 * BLOCK and not data[BLOCK:].strip(b"\0")  # A record and its identifier would show.
        if is_blank or lane == self.last.sequence & 1:
            start, found.headers[lane] = encode_header(pair, lane, sibling.size, sibling.nonce)
            self.held[pair, lane] = start.ljust(sibling.size, b"\0")
            self.broken.append(name)

    def _read_pair(self, pair: int, names: dict[str, int]) -> _Pair:
        found = _Pair({}, {}, [], 0, set())
        newest = 0
        for lane in (0, 1):
            name = name_of(pair, lane)
            may_break = name in names and pair < self._may_break_below
            data = self._read(name, may_break) if name in names else b""
            header = decode_header(data, len(data))
            if header is None or (header.number, header.lane) != (pair, lane):
                if may_break:  # Its records count as lost, and the digest tells whether they are dispensable.
                    self.broken.append(name)
                    found.headers[lane] = Header(pair, lane, len(data), b"", 0)
                continue
            found.headers[lane] = header
            good = list(records(data, header.seed))
            for each in identifiers(data, header.seed, good[-1].end if good else BLOCK):
                newest = max(newest, each.sequence)
                if each.start < (good[-1].end if good else BLOCK):
                    continue
                try:
                    whole = restored(data, each)
                except ValueError as error:
                    raise self._corrupt(name, f"damaged: {error}") from None
                if whole is not None:
                    mended = data[: each.start] + whole + data[each.start + len(whole) :]
                    record = decode_record(mended, each.start, header.seed)
                    if record is not None:
                        good.append(record)
                        found.mended.add(lane)
                        data = mended
            found.data[lane] = data
            found.records.extend((record.sequence, lane, record) for record in good)
        found.records.sort()
        return found._replace(newest=newest)

    def _corrupt(self, name: str, what: str) -> Corrupt:
        remedy = f"put it back, or {REPLACE}" if what == "missing" else REPLACE
        return Corrupt(f"{os.path.join(self._path, name)} is {what}: {remedy}")
