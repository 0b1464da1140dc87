"""The 32-bit checksum of a transition's result.  `checksums.pxi` computes the same one in the compiled core.

Replicas compare these checksums, and so does a replay after a restart, to detect that a code change has altered an
entry's result.  The checksums are stored and logged, so the computation must never change.

The order of the items in lists and dicts is ignored: a state machine that iterates over a set gets a different order in
each process, which must not be mistaken for a code change.
"""

from __future__ import annotations

from struct import Struct
from typing import Any, Final
from zlib import crc32

from raftplug.codec import DEPTH
from raftplug.errors import _OF_APPLICATION

_MASK: Final = (1 << 32) - 1
_ODD: Final = 0x9E3779B97F4A7C15  # Multiplying by it scatters the bits (Fibonacci hashing).
# Each type has its own seed, so that 1, True and "1" have different checksums.
_FALSE, _TRUE, _INT, _FLOAT, _STR, _BYTES, _LIST, _DICT, _OTHER, _RAISED = range(1, 11)
_DOUBLE: Final = Struct("<d")
SKIPPED: Final = 11
"""The checksum of an entry that was skipped."""


class _TooDeep(Exception):
    """The value is nested more deeply than plain data, or contains itself."""


def checksum_of(value: Any) -> int:
    """Return the checksum of a value.  It is 0 for None; all values that are not plain data share one checksum."""
    try:
        return _checksum(value, DEPTH)
    except _TooDeep:
        return _OTHER


def checksum_of_error(kind: str) -> int:
    """Return the checksum of an exception of this kind.  The message is omitted: it may contain a memory address."""
    name = kind.removeprefix(_OF_APPLICATION)  # Logs from before release 0.11.0 have the checksum of the bare name.
    return crc32(name.encode("utf-8", "surrogatepass"), _RAISED)


def _checksum(value: Any, depth: int) -> int:
    """Return the checksum of a value, or raise `_TooDeep` if it has more than `depth` levels."""
    kind = type(value)
    if kind is str:
        return crc32(value.encode("utf-8", "surrogatepass"), _STR)
    if kind is int:
        return int((value + _INT) * _ODD >> 32 & _MASK)
    if value is None:
        return 0
    if kind is bool:
        return _TRUE if value else _FALSE
    if kind is bytes:
        return crc32(value, _BYTES)
    if kind is float:
        return crc32(_DOUBLE.pack(value), _FLOAT)
    if kind is not list and kind is not dict:
        return _OTHER
    if not depth:
        raise _TooDeep
    depth -= 1
    # A sum does not depend on the order.  Each item is squared first, or [1, 4] and [2, 3] could have the same sum.
    if kind is list:
        total = _LIST
        for item in value:
            mixed = (_checksum(item, depth) + 1) * _ODD >> 32 & _MASK
            total += mixed * mixed >> 16
    else:
        total = _DICT
        for key, item in value.items():
            mixed = ((_checksum(key, depth) << 32 | _checksum(item, depth)) + 1) * _ODD >> 32 & _MASK
            total += mixed * mixed >> 16
    return total & _MASK
