"""The byte layout of a frame.  `framing.pxi` has compiled versions of the same functions.

`raftplug.wire.frames` explains the format, and verifies the MAC.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from struct import Struct
from typing import Any, Final

from raftplug.base.constants import LIMIT, NO_MAC
from raftplug.core import error_texts as refusals
from raftplug.errors import MalformedMessage

HEADER: Final = Struct("<2sBB16s16sQQQ")
_ITEM: Final = Struct("<QBI")
MAGIC: Final = b"RP"
VERSION: Final = 1
FRAME_BEGINNING: Final = MAGIC + bytes((VERSION,))
SHORTEST_FRAME: Final = HEADER.size + len(NO_MAC)
_UUID_BYTES: Final = 16
_SEQUENCE_AT: Final = HEADER.size - 8


def join_frame(
    key_id: int,
    cluster_id: bytes,
    directory_id: bytes,
    boot: int,
    nonce: int,
    sequence: int,
    ids: bytes,
    items: Sequence[tuple[int, int, bytes]],
) -> bytes:
    """Return a frame without its MAC.

    Args:
        key_id: the id of the key that signs the frame; 0 for none.
        cluster_id, directory_id: 16 bytes each.
        boot, nonce, sequence: the sender's boot counter, process nonce and frame sequence number.
        ids: the sender's and receiver's ids, each prefixed with its length.
        items: (group, kind, body) for each item.
    """
    if len(cluster_id) != _UUID_BYTES or len(directory_id) != _UUID_BYTES:
        raise refusals.wrong_uuids()
    parts = [HEADER.pack(MAGIC, VERSION, key_id, cluster_id, directory_id, boot, nonce, sequence), ids]
    for group, kind, body in items:
        parts += _ITEM.pack(group, kind, len(body)), body
    return b"".join(parts)


def split_frame(
    data: bytes, end: int, read_id: Callable[[bytes], int | str], item: Callable[[tuple[int, int, bytes]], Any]
) -> tuple[Any, ...]:
    """Return the fields of a frame: cluster id, directory id, boot, nonce, sequence, sender, receiver and items.

    Args:
        data: the frame.
        end: the offset of the MAC, which has already been verified.
        read_id: makes an id from its bytes.
        item: makes an item from its group, kind and body.

    Raises:
        MalformedMessage: the data is not a valid frame.
    """
    _, _, _, cluster_id, directory_id, boot, nonce, sequence = HEADER.unpack_from(data)
    if boot | nonce | sequence >= LIMIT:
        raise MalformedMessage("a frame with a number out of range")
    middle = HEADER.size + 1 + data[HEADER.size]
    at = middle + 1 + data[middle] if middle < end else LIMIT
    if at > end:
        raise MalformedMessage("a frame that ends within an id")
    source, target = read_id(data[HEADER.size + 1 : middle]), read_id(data[middle + 1 : at])
    items = [item(each) for each in _read_items(data, at, end)]
    return cluster_id, directory_id, boot, nonce, sequence, source, target, items


def _read_items(data: bytes, at: int, end: int) -> list[tuple[int, int, bytes]]:
    items = []
    while at < end:
        start = at + _ITEM.size
        if start > end:
            raise MalformedMessage("a frame that ends within an item")
        group, kind, length = _ITEM.unpack_from(data, at)
        at = start + length
        if at > end or group >= LIMIT:
            raise MalformedMessage("a frame whose item is out of bounds")
        items.append((group, kind, data[start:at]))
    return items


def frame_origin(data: bytes) -> bytes:
    """Return the header up to the sequence number, which is the same in all frames from one process."""
    return data[:_SEQUENCE_AT]


def frame_ids(data: bytes) -> bytes:
    """The encoded ids of sender and receiver in a valid frame."""
    middle = HEADER.size + 1 + data[HEADER.size]
    return data[HEADER.size : middle + 1 + data[middle]]


def has_ids(data: bytes, ids: bytes) -> bool:
    """Whether a frame has these encoded ids, and room for a MAC after them."""
    return data.startswith(ids, HEADER.size, -len(NO_MAC))


def frame_sequence(data: bytes) -> int:
    """The sequence number of a frame.  Raises MalformedMessage."""
    sequence = int.from_bytes(data[_SEQUENCE_AT : HEADER.size], "little")
    if sequence >= LIMIT:
        raise MalformedMessage("a frame with a number out of range")
    return sequence


def frame_items(data: bytes, ids: int) -> list[tuple[int, int, bytes]]:
    """Return (group, kind, body) of each item in a frame whose ids take `ids` bytes.  Raises MalformedMessage."""
    return _read_items(data, HEADER.size + ids, len(data) - len(NO_MAC))
