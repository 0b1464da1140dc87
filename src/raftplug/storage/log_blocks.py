"""Iterates over the stored blocks of a group's log, and verifies their checksum chain.

A block is encoded as in messages: each entry is a header and a payload.  A row in the "log" table holds one block,
numbered by the index of its first entry.  Each entry's checksum continues the previous entry's checksum, and the state
row stores the last checksum.  So the chain reveals a flipped bit, a missing, outdated or misplaced row, and a truncated
log.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final
from zlib import crc32

from raftplug import core
from raftplug.base.constants import ENTRY_HEADER_BYTES
from raftplug.errors import MalformedMessage
from raftplug.storage.interface import StoredGroup
from raftplug.storage.row_format import State
from raftplug.storage.rows import Transactional

_HEADER: Final = Struct("<QQBII")  # Index, term, kind, length of the payload, checksum.
_CHECKED_BYTES: Final = 21  # The checksum covers this much of the header: everything before the checksum field.


class DamagedEntry(Exception):
    """A log entry is corrupt or missing.  `what` completes the sentence "entry N ..."."""

    def __init__(self, index: int, what: str) -> None:
        super().__init__(f"entry {index} {what}")
        self.index = index


def split_block(block: bytes, index: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield start, end, term and stated checksum of each entry in a block that begins with entry `index`.

    Raises:
        DamagedEntry: an entry is truncated, or has an unexpected index.
    """
    position = 0
    size = len(block)
    unpack = _HEADER.unpack_from
    while position < size:
        if position + ENTRY_HEADER_BYTES > size:
            raise DamagedEntry(index, "is cut off")
        found, term, _, length, checksum = unpack(block, position)
        end = position + ENTRY_HEADER_BYTES + length
        if found != index:
            raise DamagedEntry(index, f"says that it is entry {found}")
        if end > size:
            raise DamagedEntry(index, "is cut off")
        yield position, end, term, checksum
        position = end
        index += 1


def entries_in(stored: StoredGroup) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield index, term, kind and payload of each entry that `load` returned, including those below the snapshot."""
    index = stored.first
    for block in stored.blocks:
        for start, end, term, _ in split_block(block, index):
            _, _, kind, _, _ = _HEADER.unpack_from(block, start)
            yield index, term, kind, block[start + ENTRY_HEADER_BYTES : end]
            index += 1


def rows_below(rows: list[tuple[int, bytes]], index: int) -> Iterator[tuple[int, bytes]]:
    """Yield the log's rows, truncated to the entries below `index`.  Those entries must be valid."""
    for first, block in rows:
        # `zip` stops at the end of the range, before it parses the entry `index`, which may be corrupt.
        ends = [end for _, (_, end, _, _) in zip(range(first, index), split_block(block, first), strict=False)]
        if ends:
            yield first, block[: ends[-1]]


def expected_checksum(block: bytes, start: int, end: int, before: int) -> int:
    """Return the checksum that the entry at [start, end) must have, given the previous entry's checksum `before`."""
    return crc32(block[start + ENTRY_HEADER_BYTES : end], crc32(block[start : start + _CHECKED_BYTES], before))


def verify_quickly(
    block: bytes, first: int, before: int, highest_term: int, lowest_term: int = 0
) -> tuple[int, int, int] | None:
    """Verify a block in the compiled core, and return the index, checksum and term of its last entry.

    Return None if the block is invalid, or there is no compiled core.  The caller must then check the block entry by
    entry, which also shows which entry is wrong.
    """
    if core.name != "cython":
        return None  # The Python core's function is slower than `split_block`.
    try:
        return core.end_of_block(block, first, before, lowest_term, highest_term)
    except MalformedMessage:
        return None


def verify_log(state: State, base_term: int, rows: list[tuple[int, bytes]]) -> None:
    """Check that the rows form one chain, from the snapshot to the end that the state row records.

    Args:
        state: the group's state row.
        base_term: the term of the snapshot's last entry; 0 without a snapshot.
        rows: first index and block of each row, in order.

    Raises:
        DamagedEntry: for the first entry that is wrong or missing.
    """
    if base_term > state.term:
        raise DamagedEntry(state.base, f"has term {base_term}, above the current term {state.term}")
    index = state.base + 1  # The index of the next entry.
    before: int | None = state.base_checksum  # The checksum of the previous entry.
    lowest = base_term  # Terms never decrease along the log.
    if rows and rows[0][0] < index:
        # The log begins below the snapshot.  The checksum before its first entry is known only if that is entry 1.
        index = rows[0][0]
        lowest = 0
        before = 0 if index == 1 else None
    for first, block in rows:
        if first != index or not block or first < 1:
            raise DamagedEntry(index, f"is missing: the next row begins at {first}")
        # Use `verify_quickly` only for rows that start after the snapshot.  In other rows, an entry may have to be
        # compared with the snapshot.
        if before is not None and first > state.base:
            ended = verify_quickly(block, first, before, state.term, lowest)
            if ended is not None:
                last, before, lowest = ended
                index = last + 1
                continue
        for start, end, term, checksum in split_block(block, first):
            if before is not None and expected_checksum(block, start, end, before) != checksum:
                raise DamagedEntry(index, "fails its checksum")
            if not lowest <= term <= state.term:
                raise DamagedEntry(index, f"has term {term}, outside [{lowest}, {state.term}]")
            if index == state.base and (checksum, term) != (state.base_checksum, base_term):
                raise DamagedEntry(index, "is not the one that the snapshot ends with")
            before = checksum
            lowest = term
            index += 1
    if index != state.last + 1 or before != state.checksum:
        raise DamagedEntry(index, f"is missing: the log should end with entry {state.last}")


def verified_entries(
    rows: Transactional, group: str, state: State, first: int, block: bytes
) -> Iterator[tuple[int, int, int]]:
    """Verify a stored log row that is about to be split.  Yield the index, end offset and checksum of each entry.

    The row may have become corrupt since startup, and rewriting part of it must not hide that.

    Raises:
        DamagedEntry: on reaching an entry that is wrong.
    """
    if not block:  # The row is unreadable, or was emptied because it is lost.
        raise DamagedEntry(first, "is missing")
    before = None  # Stays unknown if the row starts at or below the snapshot, so its first entry is not verified.
    if first == state.base + 1:
        before = state.base_checksum
    elif first > state.base and (previous := rows.floor("log", group, first - 1)):
        previous_first, previous_block = previous
        for *_, checksum in split_block(previous_block, previous_first):
            before = checksum
    for index, (start, end, _, checksum) in enumerate(split_block(block, first), first):
        if before is not None and expected_checksum(block, start, end, before) != checksum:
            raise DamagedEntry(index, "fails its checksum")
        before = checksum
        yield index, end, checksum
