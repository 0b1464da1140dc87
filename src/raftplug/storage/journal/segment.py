"""Reads the format of a *segment file*, which is one of the journal's files.  `blocks` encodes its records.

    header | record | record | ... | newest record | identifier | zeros

The header fills the first block of 4 KB.  Each record holds one transaction.  Consecutive records alternate between
the two sides of a pair (pairs.py).  docs/internals/formats.md describes every byte.

A checksum alone cannot distinguish a record torn by a crash, which may be dropped, from an acknowledged record that was
corrupted later.  For an older record, the existence of a later record settles the question.  For the newest record, its
identifier does.  The identifier lies in the next block, so one write and one sync cover both, and one corrupt block
leaves either the record or the identifier intact (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based
Storage", FAST 2018, §3.3).  It holds a copy of the record's header, and the XOR of the body's blocks, which can restore
one missing block, whatever caused the loss.  The file's next record overwrites the identifier.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from struct import Struct
from typing import Final, NamedTuple
from zlib import crc32

from raftplug import core
from raftplug.base.constants import BLOCK_BYTES
from raftplug.storage.journal.blocks import (
    CHANGE,
    CHECKSUM,
    HIGH,
    IDENTIFIER,
    IDENTIFIER_MAGIC,
    PUT,
    RECORD,
    RECORD_MAGIC,
    Change,
)

BLOCK: Final = BLOCK_BYTES
VERSION: Final = 3
TABLES: Final = ("node", "configuration", "state", "snapshot", "piece", "log")
NONCE_BYTES: Final = 16
TABLE: Final = {table: number for number, table in enumerate(TABLES)}
"""Maps each table name to the number that identifies it in records."""
RECORD_BYTES: Final = RECORD.size + CHECKSUM.size
"""The size of a record without its body."""

_FILE_MAGIC: Final = b"raftplug"
_FILE: Final = Struct("<8sIIIQ16s")  # Magic, version, number, side, size, nonce; then a checksum.
_MISPLACED: Final = "blocks are at the wrong offset"


class Header(NamedTuple):
    """The header of a segment file.

    Args:
        number: the number of the file's pair, starting at 1.
        side: 0 for the file with the even sequence numbers, 1 for the file with the odd ones.
        size: the file size in bytes; it never changes.
        nonce: 16 random bytes.
        seed: the initial value of every checksum in the file, so that data from another file is invalid in this one.
    """

    number: int
    side: int
    size: int
    nonce: bytes
    seed: int


class Stamp(NamedTuple):
    """The state of the journal, as stored in each record.

    Args:
        sequence: the record's sequence number, starting at 1, without gaps.
        previous: the checksum of the previous record.
        oldest, newest: the first and last pair of files that exist when this record is durable.
        begins: the sequence number of the first record in the oldest pair.
        digest: the digest of the small rows (such as terms and votes) before this transaction: see `index`.
    """

    sequence: int
    previous: int
    oldest: int
    newest: int
    begins: int
    digest: int


class Record(NamedTuple):
    """One transaction and its position.

    Args:
        sequence: the sequence number, same as `stamp.sequence`.
        stamp: the state of the journal at this record.
        checksum: covers the record's header and the checksums of its body's blocks.
        start, end: the record's offsets in the file.
    """

    sequence: int
    stamp: Stamp
    checksum: int
    start: int
    end: int


class Identifier(NamedTuple):
    """A trailer in the block after a record.  It proves that the record was written, and can restore one lost block.

    Args:
        sequence: the record's sequence number.
        start, body, end: the offsets of the record, its body and its end.
        header: a copy of the record's header.
        sums: the checksum of each part of the body, split at block boundaries.
        at: the offset of the identifier.
        parity: the offset of the XOR of the body's parts, or of a copy of the body if it has only one part.
    """

    sequence: int
    start: int
    body: int
    end: int
    header: bytes
    sums: tuple[int, ...]
    at: int
    parity: int


def rounded(size: int) -> int:
    """Round `size` up to a multiple of `BLOCK`."""
    return -(-size // BLOCK) * BLOCK


# -------------------------------------------------------------------------------------------------------------- header


def encode_header(number: int, side: int, size: int, nonce: bytes) -> tuple[bytes, Header]:
    """Return the first bytes of a segment file, and its header."""
    data = _FILE.pack(_FILE_MAGIC, VERSION, number, side, size, nonce)
    return data + CHECKSUM.pack(crc32(data)), Header(number, side, size, nonce, crc32(data))


def decode_header(data: bytes, file_bytes: int) -> Header | None:
    """Return the header of a segment file, or None if it is corrupt or does not match the file's size."""
    end = _FILE.size + CHECKSUM.size
    if len(data) < end or data[_FILE.size : end] != CHECKSUM.pack(crc32(data[: _FILE.size])):
        return None
    magic, version, number, side, size, nonce = _FILE.unpack_from(data)
    if (magic, version) != (_FILE_MAGIC, VERSION) or size != file_bytes:
        return None
    return Header(number, side, size, nonce, crc32(data[: _FILE.size]))


# ------------------------------------------------------------------------------------------------------------- records


def written_bytes(start: int, length: int) -> int:
    """Return the maximum size of what `core.encode_record` returns for a body of `length` bytes."""
    # A body touches at most two more blocks than it fills.  Each block has a checksum, and so has the identifier.
    identifier = IDENTIFIER.size + RECORD_BYTES + CHECKSUM.size * (length // BLOCK + 3)
    parity = min(length, BLOCK)
    return rounded(start + RECORD_BYTES + length) - start + identifier + parity


def decode_record(data: bytes, start: int, seed: int) -> Record | None:
    """Return the record at offset `start`, or None if there is none or it is corrupt."""
    body = start + RECORD_BYTES
    if data[start : start + len(RECORD_MAGIC)] != RECORD_MAGIC or body > len(data):
        return None
    _, length, *stamp = RECORD.unpack_from(data, start)
    end = body + length
    if end > len(data):
        return None
    sums = core.block_sums(memoryview(data)[body:end], body)
    # The checksum depends on the offset, so a copy of a record at a different offset is invalid.
    checksum = crc32(sums, crc32(data[start : body - CHECKSUM.size], seed ^ start))
    if data[body - CHECKSUM.size : body] != CHECKSUM.pack(checksum):
        return None
    return Record(stamp[0], Stamp(*stamp), checksum, start, end)


def records(data: bytes, seed: int) -> Iterator[Record]:
    """Yield all valid records of a segment file in order.  After a corrupt record, search for the next valid one."""
    at = BLOCK
    while at >= 0:
        record = decode_record(data, at, seed)
        if record is None:
            at = data.find(RECORD_MAGIC[:1], at + 1)  # A search for one byte is ten times as fast as for four.
        else:
            yield record
            at = record.end


def changes(data: bytes, record: Record) -> Iterator[Change]:
    """Yield the changes of a valid record."""
    begin = record.start + RECORD_BYTES
    unpack = CHANGE.unpack_from
    while begin < record.end:
        kind, table, name_length, number, length = unpack(data, begin)
        name_start = begin + CHANGE.size
        start = name_start + name_length
        yield kind == PUT, table, data[name_start:start], number, begin, start, start + length
        begin = start + length


def high_of(data: bytes, start: int) -> int:
    """Return the last row number that a Delete removes.  `start` is the offset of the Delete's value."""
    return int(HIGH.unpack_from(data, start)[0])


# --------------------------------------------------------------------------------------------------------- identifiers


def identifiers(data: bytes, seed: int, at: int) -> Iterator[Identifier]:
    """Yield all valid identifiers of a segment file from offset `at` on."""
    for begin in range(rounded(at), len(data), BLOCK):
        if not data.startswith(IDENTIFIER_MAGIC, begin):
            continue
        _, start = IDENTIFIER.unpack_from(data, begin)
        copy = begin + IDENTIFIER.size  # The offset of the copy of the record's header.
        _, length, sequence, *_ = RECORD.unpack_from(data, copy)
        body = start + RECORD_BYTES
        count = len(_parts(body, body + length))
        end = copy + RECORD_BYTES + CHECKSUM.size * count
        if data[end : end + CHECKSUM.size] == CHECKSUM.pack(crc32(data[begin:end], seed)):
            header = data[copy : copy + RECORD_BYTES]
            sums = Struct(f"<{count}I").unpack_from(data, copy + RECORD_BYTES)
            parity = end + CHECKSUM.size
            yield Identifier(
                sequence, start, body, end=body + length, header=header, sums=sums, at=begin, parity=parity
            )


def restored(data: bytes, found: Identifier) -> bytes | None:
    """Rebuild a record with the help of its identifier, restoring up to one missing block, and return its bytes.

    Return None if more blocks are missing, as after a crash.

    Raises:
        ValueError: blocks are misplaced, which a crash cannot cause.
    """
    if found.at != rounded(found.end):
        raise ValueError(_MISPLACED)
    parts = _parts(found.body, found.end)
    missing = [each for each, wanted in zip(parts, found.sums, strict=True) if crc32(data[slice(*each)]) != wanted]
    body = data[found.body : found.end]
    if missing:
        low, high = missing[0]
        if len(parts) == 1:
            part = data[found.parity : found.parity + len(body)]
        else:
            # The stored parity and the recomputed parity differ by exactly the error in the one wrong part.
            stored_parity = data[found.parity : found.parity + BLOCK]
            present_parity = core.block_parity(body, found.body)
            columns = slice(low % BLOCK, low % BLOCK + high - low)
            part = _xor(data[low:high], present_parity[columns], stored_parity[columns])
        if len(missing) > 1 or crc32(part) != found.sums[parts.index(missing[0])]:
            _refuse_swapped_blocks(data, found, missing)
            return None
        body = data[found.body : low] + part + data[high : found.end]
    return found.header + body


def _refuse_swapped_blocks(data: bytes, found: Identifier, missing: Sequence[tuple[int, int]]) -> None:
    """Raise ValueError if a missing part of a record turns up in another block.

    Otherwise two swapped blocks would look like a torn write, and the record would be dropped although it was
    acknowledged.  The search covers the blocks of the missing parts, and all blocks after the identifier's first block.
    """
    if len(missing) > 2:  # One swap misplaces two blocks at most.
        return
    blocks = [low // BLOCK * BLOCK for low, _ in missing] + list(range(found.at + BLOCK, len(data), BLOCK))
    for low, high in missing:
        wanted = found.sums[low // BLOCK - found.body // BLOCK]
        for block in blocks:
            start = block + low % BLOCK
            if crc32(data[start : start + high - low]) == wanted:
                raise ValueError(_MISPLACED)


def _parts(start: int, end: int) -> Sequence[tuple[int, int]]:
    """Split the range [start, end) at the file's block boundaries, and return each part's start and end."""
    bounds = [start, *range((start // BLOCK + 1) * BLOCK, end, BLOCK), end]
    return list(pairwise(bounds)) if start < end else []


def _xor(*parts: bytes) -> bytes:
    folded = 0
    for part in parts:
        folded ^= int.from_bytes(part, "little")
    return folded.to_bytes(len(parts[0]), "little")
