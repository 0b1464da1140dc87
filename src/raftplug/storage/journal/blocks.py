"""Encodes journal records for the Python core.  The compiled version, `commit_record.pxi`, produces the same bytes.

The journal writes each transaction as one record, whose body lists the row *changes*.  The record is followed by an
*identifier* in the file's next 4 KB block, so that one corrupt block cannot destroy both:

    record       header (magic, length, `segment.Stamp`, checksum), body, zeros up to the next block
    identifier   magic, the record's offset, a copy of its header, sums, checksum, parity

The body is split at block boundaries.  The *sums* are the checksums of these parts, and show which block was lost.  The
*parity* is the XOR of the parts, and can restore that block.  `segment` reads the format, and docs/internals/formats.md
describes every field.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Final
from zlib import crc32

from raftplug.base.constants import BLOCK_BYTES
from raftplug.core import error_texts as refusals

RECORD: Final = Struct("<4sIQIIIQQ")  # Magic, body length, the fields of a Stamp; then a checksum.
RECORD_MAGIC: Final = b"\x93Rec"
IDENTIFIER: Final = Struct("<4sI")  # Magic, offset of the record; then the record's header.
IDENTIFIER_MAGIC: Final = b"\x93Idf"
CHECKSUM: Final = Struct("<I")
CHANGE: Final = Struct("<BBHQI")  # Kind, table, length of the name, number, length of the value.
HIGH: Final = Struct("<Q")  # The value of a Delete: the last row number that it removes.
PUT: Final = 1
DELETE: Final = 2

Change = tuple[bool, int, bytes, int, int, int, int]
"""Locates a change within a record's bytes: whether it is a Put; its table, name and number; and three offsets: the
start of the change, the start of its value, and the end of both."""


def encode_changes(
    changes: Sequence[tuple[str, str, int, bytes | int]], tables: dict[str, int]
) -> tuple[bytes, list[Change]]:
    """Return the encoded body of a record, and the location of each change within it.

    Args:
        changes: (table, name, number, value) for each Put; (table, name, first number, last number) for each Delete.
        tables: maps table names to table numbers.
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
    """Encode a record, and its identifier in the following block, for writing at offset `start` of a file.

    Args:
        body: the encoded changes.
        seed: the initial value of the file's checksums.
        start: the record's offset in the file.
        stamp: the fields of a `segment.Stamp`.

    Returns: the bytes to write, and the record's checksum.
    """
    body_at = start + RECORD.size + CHECKSUM.size
    sums = block_sums(body, body_at)
    header = RECORD.pack(RECORD_MAGIC, len(body), *stamp)
    # The checksum depends on the file and the offset, so a misplaced record is invalid.
    checksum = crc32(sums, crc32(header, seed ^ start))
    header += CHECKSUM.pack(checksum)
    padding = bytes(-(body_at + len(body)) % BLOCK_BYTES)

    identifier = IDENTIFIER.pack(IDENTIFIER_MAGIC, start) + header + sums
    identifier += CHECKSUM.pack(crc32(identifier, seed))
    spans_blocks = len(sums) > CHECKSUM.size
    parity = block_parity(body, body_at) if spans_blocks else body
    return b"".join((header, body, padding, identifier, parity)), checksum


def bulk_crc32(data: bytes | memoryview, checksum: int = 0) -> int:
    """Return `zlib.crc32(data, checksum)`.  The compiled core's version is several times faster for long data."""
    return crc32(data, refusals.whole("checksum", checksum))


def block_sums(data: bytes | memoryview, at: int) -> bytes:
    """Split `data` at the file's block boundaries, and return the CRC-32 of each part, 4 bytes each.

    Args:
        data: any bytes-like object.
        at: offset of `data` in the file.
    """
    view = memoryview(data)
    return b"".join([crc32(view[low:high]).to_bytes(4, "little") for low, high, _ in _parts(view.nbytes, at)])


def block_parity(data: bytes | memoryview, at: int) -> bytes:
    """Return the XOR of the file blocks that `data` spans, `BLOCK_BYTES` long.  Bytes outside `data` count as zero.

    The arguments are the same as for `block_sums`.
    """
    view = memoryview(data)
    parity = 0
    for low, high, shift in _parts(view.nbytes, at):
        parity ^= int.from_bytes(view[low:high], "little") << 8 * shift
    return parity.to_bytes(BLOCK_BYTES, "little")


def _parts(size: int, at: int) -> Iterator[tuple[int, int, int]]:
    """Split `size` bytes at file offset `at` on block boundaries.  Yield (start, end, offset in block) per part."""
    low = 0
    shift = refusals.whole("at", at) % BLOCK_BYTES
    while low < size:
        high = min(size, low + BLOCK_BYTES - shift)
        yield low, high, shift
        low = high
        shift = 0
