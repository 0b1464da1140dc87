"""Encodes one version of a key as a *record*: a `bytes`, which is compact and not tracked by the garbage collector.

A record holds the mod revision, create revision, version, lease, the item's hash, and the value.  The numbers are
big-endian, so records sort by their mod revisions.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter
from struct import Struct
from typing import Any, Final
from zlib import crc32

from raftplug.kit.state import hashed

_NUMBERS: Final = Struct(">qqqq")
_LEASE: Final = Struct(">24xq")
HEAD: Final = 48
"""The size of a record's header, which precedes the value.  The record of a deletion is shorter than this."""
FIELDS: Final = {
    "MOD": slice(0, 8),
    "CREATE": slice(8, 16),
    "VERSION": slice(16, 24),
    "LEASE": slice(24, 32),
    "VALUE": slice(HEAD, None),
}
HASH: Final = slice(32, HEAD)
OVERHEAD: Final = 80
"""The memory overhead that is charged for each version, in addition to the lengths of its key and record."""

numbers: Final = _NUMBERS.unpack_from
"""Unpacks a record's mod revision, create revision, version and lease."""
stamp: Final = Struct(">Q").pack
"""Encodes a revision as bytes that sort before the records of that revision, and after all earlier records."""


def pack(key: bytes, value: bytes, create: int, mod: int, version: int, lease: int) -> bytes:
    """Build the record for one version of a key.  A `version` of 0 means a deletion."""
    head = _NUMBERS.pack(mod, create, version, lease)
    return head + hashed(key, (value, create, mod, version, lease)).to_bytes(16) + value if version else head


def pack_with_crc(key: bytes, value: bytes, create: int, mod: int, version: int, lease: int) -> bytes:
    """Build the record for one version of a key, with a CRC as its hash.  Cannot encode a deletion.

    From state machine version 3 on, this replaces `pack`, which differs only in the hash and in supporting deletions.
    """
    head = _NUMBERS.pack(mod, create, version, lease)
    return b"".join((head, crc32(value, crc32(head + key)).to_bytes(16), value))


def deletion(revision: int) -> bytes:
    """Return the record that marks a key as deleted at a revision (a tombstone)."""
    return _NUMBERS.pack(revision, 0, 0, 0)


def row(key: bytes, record: bytes, has_value: bool = True) -> list[Any]:
    """Unpack a record into a response row: `[key, value, create revision, mod revision, version, lease]`."""
    mod, create, version, lease = numbers(record)
    return [key, record[HEAD:] if has_value else b"", create, mod, version, lease]


def hashes(records: Iterable[bytes]) -> int:
    """Return the sum of the hashes that are stored in the records.  The state machine's digest is built from it."""
    return sum(map(int.from_bytes, map(itemgetter(HASH), records)))


def leases(records: Iterable[bytes]) -> list[int]:
    """Return the lease id of each record."""
    return [*map(itemgetter(0), map(_LEASE.unpack_from, records))]


def cost(key: bytes, record: bytes) -> int:
    """Return the bytes that one version of a key counts towards the quota or the history size."""
    return len(key) + len(record) + OVERHEAD


def costs(items: dict[bytes, bytes]) -> int:
    """Return the bytes that all versions in `items` (key -> record) count towards the quota or the history size."""
    return sum(map(len, items)) + sum(map(len, items.values())) + OVERHEAD * len(items)
