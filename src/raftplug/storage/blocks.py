"""Encodes the journal's records for the Python core.  `commit_record.pxi` does the same compiled, with the same bytes.

The journal writes each transaction as one *record*, whose body lists the *changes* of rows.  An *identifier* follows in
the next 4 KB block of the file, so that damage to one block cannot destroy both:

    record       header (magic, length, `segment.Stamp`, checksum), body, zeros up to the next block
    identifier   magic, the record's offset, a copy of its header, sums, checksum, parity

The *sums* are the checksums of the body's part in each block, and show which block is lost.  The *parity* is the XOR of
those parts, and restores it.  `segment` reads the format, and docs/internals/formats.md has every field.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Final
from zlib import crc32

from raftplug._base.constants import BLOCK_BYTES
from raftplug.core import error_texts as refusals

RECORD: Final = Struct("<4sIQIIIQQ")  # Magic, body length, the fields of a Stamp; then a checksum.
RECORD_MAGIC: Final = b"\x93Rec"
IDENTIFIER: Final = Struct("<4sI")  # Magic, offset of the record; then the record's header.
IDENTIFIER_MAGIC: Final = b"\x93Idf"
CHECKSUM: Final = Struct("<I")
CHANGE: Final = Struct("<BBHQI")  # Kind, table, length of the name, number, length of the value.
HIGH: Final = Struct("<Q")  # The value of a Delete: the last number that it removes.
PUT: Final = 1
DELETE: Final = 2

Change = tuple[bool, int, bytes, int, int, int, int]
"""Locates a change in a record's bytes: whether it is a Put; its table, name and number; and three offsets, which are
the change's beginning, its value's beginning, and the end of both."""


def encode_changes(
    changes: Sequence[tuple[str, str, int, bytes | int]], tables: dict[str, int]
) -> tuple[bytes, list[Change]]:
    """Return the body of a record, and the place of each change in it.

    Args:
        changes: table, name, number and value of each Put; table, name, first and last number of each Delete.
        tables: the number of each table.
    """
    parts: list[bytes] = []
    places: list[Change] = []
    begin = 0
    for table, name, number, value in changes:
        is_put = isinstance(value, bytes)
        encoded = name.encode()
        data = value if isinstance(value, bytes) else HIGH.pack(value)
        parts += CHANGE.pack(PUT if is_put else DELETE, tables[table], len(encoded), number, len(data)), encoded, data
        start = begin + CHANGE.size + len(encoded)
        end = start + len(data)
        places.append((is_put, tables[table], encoded, number, begin, start, end))
        begin = end
    return b"".join(parts), places


def encode_record(body: bytes, seed: int, start: int, stamp: tuple[int, int, int, int, int, int]) -> tuple[bytes, int]:
    """Return what to write at offset `start` of a file: a record, and in the next block its identifier.

    Args:
        body: of the record.
        seed: of the file's checksums.
        start: offset in the file.
        stamp: the fields of a `segment.Stamp`.

    Returns: the bytes, and the record's checksum.
    """
    body_at = start + RECORD.size + CHECKSUM.size
    sums = block_sums(body, body_at)
    header = RECORD.pack(RECORD_MAGIC, len(body), *stamp)
    # The checksum depends on the file and the offset, so that a record in another place is invalid.
    checksum = crc32(sums, crc32(header, seed ^ start))
    header += CHECKSUM.pack(checksum)
    padding = bytes(-(body_at + len(body)) % BLOCK_BYTES)

    identifier = IDENTIFIER.pack(IDENTIFIER_MAGIC, start) + header + sums
    identifier += CHECKSUM.pack(crc32(identifier, seed))
    spans_blocks = len(sums) > CHECKSUM.size
    parity = block_parity(body, body_at) if spans_blocks else body
    return b"".join((header, body, padding, identifier, parity)), checksum


def bulk_crc32(data: bytes | memoryview, checksum: int = 0) -> int:
    """Return `zlib.crc32(data, checksum)`, which the compiled core computes several times as fast for long data."""
    return crc32(data, refusals.whole("checksum", checksum))


def block_sums(data: bytes | memoryview, at: int) -> bytes:
    """Return the CRC-32 of each part of `data` that lies in one block of the file, 4 bytes each.

    Args:
        data: any bytes-like object.
        at: offset of `data` in the file.
    """
    view = memoryview(data)
    return b"".join([crc32(view[low:high]).to_bytes(4, "little") for low, high, _ in _parts(view.nbytes, at)])


def block_parity(data: bytes | memoryview, at: int) -> bytes:
    """Return the XOR of the file's blocks, `BLOCK_BYTES` long; bytes outside `data` count as zero.

    Arguments as of `block_sums`.
    """
    view = memoryview(data)
    parity = 0
    for low, high, shift in _parts(view.nbytes, at):
        parity ^= int.from_bytes(view[low:high], "little") << 8 * shift
    return parity.to_bytes(BLOCK_BYTES, "little")


def _parts(size: int, at: int) -> Iterator[tuple[int, int, int]]:
    """Cut `size` bytes at offset `at` of a file into blocks; yield each part's start, end, and offset in its block."""
    low = 0
    shift = refusals.whole("at", at) % BLOCK_BYTES
    while low < size:
        high = min(size, low + BLOCK_BYTES - shift)
        yield low, high, shift
        low = high
        shift = 0
