"""A version of a key as one `bytes`, which is small and which the garbage collector does not track.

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
"""The bytes before the value.  The record of a deletion is shorter."""
FIELDS: Final = {
    "MOD": slice(0, 8),
    "CREATE": slice(8, 16),
    "VERSION": slice(16, 24),
    "LEASE": slice(24, 32),
    "VALUE": slice(HEAD, None),
}
HASH: Final = slice(32, HEAD)
OVERHEAD: Final = 80
"""Counted for a version beside its key and record."""

numbers: Final = _NUMBERS.unpack_from
"""A record's mod revision, create revision, version and lease."""
stamp: Final = Struct(">Q").pack
"""Bytes that sort before the records of a revision, and after all earlier ones."""


def pack(key: bytes, value: bytes, create: int, mod: int, version: int, lease: int) -> bytes:
    """The record of a version; version 0 is a deletion."""
    head = _NUMBERS.pack(mod, create, version, lease)
    return head + hashed(key, (value, create, mod, version, lease)).to_bytes(16) + value if version else head


def pack_with_crc(key: bytes, value: bytes, create: int, mod: int, version: int, lease: int) -> bytes:
    """The record of a present version, from version 3 of the machine on."""
    head = _NUMBERS.pack(mod, create, version, lease)
    return b"".join((head, crc32(value, crc32(head + key)).to_bytes(16), value))


def deletion(revision: int) -> bytes:
    """The record of a key that was deleted."""
    return _NUMBERS.pack(revision, 0, 0, 0)


def row(key: bytes, record: bytes, has_value: bool = True) -> list[Any]:
    """The arguments of `pack`, as answers have them."""
    mod, create, version, lease = numbers(record)
    return [key, record[HEAD:] if has_value else b"", create, mod, version, lease]


def hashes(records: Iterable[bytes]) -> int:
    """The sum of the hashes."""
    return sum(map(int.from_bytes, map(itemgetter(HASH), records)))


def leases(records: Iterable[bytes]) -> list[int]:
    """The lease of each record."""
    return [*map(itemgetter(0), map(_LEASE.unpack_from, records))]


def cost(key: bytes, record: bytes) -> int:
    """The bytes that a version counts towards the quota or the history."""
    return len(key) + len(record) + OVERHEAD


def costs(items: dict[bytes, bytes]) -> int:
    """The sum of `cost`."""
    return sum(map(len, items)) + sum(map(len, items.values())) + OVERHEAD * len(items)
