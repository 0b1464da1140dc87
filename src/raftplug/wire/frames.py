"""Parses and authenticates frames, the units in which one process sends data to another.

A frame is a fixed header, two ids, any number of items and a MAC::

    "RP"  version  key id  cluster id  directory id  boot  nonce  sequence      struct <2sBB16s16sQQQ
    from  to                                                                    a length byte and msgpack, each
    group  kind  length  body                                                   struct <QBI, for each item
    MAC                                                                         16 bytes, over everything before

Only magic, version and key id are read before the MAC is verified.  `raftplug.wire.framing` reads and writes the rest.
`raftplug.wire.encryption` describes the layout of an encrypted frame.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Final, NamedTuple

import msgpack

from raftplug import core
from raftplug.base.constants import LIMIT, MAC_BYTES
from raftplug.base.ids import Id
from raftplug.core import Sender as Sender
from raftplug.errors import MalformedMessage
from raftplug.wire.cluster_key import Key
from raftplug.wire.outbox import address as address
from raftplug.wire.outbox import addressed as addressed
from raftplug.wire.signing import NO_KEY as NO_KEY
from raftplug.wire.signing import OTHER_KEY as OTHER_KEY

_IDS_REMEMBERED: Final = 4_096

Send = Callable[[Id, int, bytes], None]
"""Queues an item for another process, given the target, the kind (a Raft message, REQUEST or REPLY) and the body."""


class Item(NamedTuple):
    """One message in a frame.

    Args:
        group: `group_number` of the group, or `constants.NO_GROUP`.
        kind: one of the item kinds in `constants`.
        body: depends on the kind; see docs/internals/protocol.md.
    """

    group: int
    kind: int
    body: bytes


class Frame(NamedTuple):
    """A received frame: its verified header, and its items.  `Sender` explains the fields."""

    cluster_id: bytes
    directory_id: bytes
    boot: int
    nonce: int
    sequence: int
    source: Id
    target: Id
    items: list[Item]


def decode_frame(data: bytes, keys: Sequence[Key] = ()) -> Frame:
    """Verify and parse a received frame.

    Args:
        data: the message that the transport delivered.
        keys: the accepted keys; without any, only unsigned frames are accepted.

    Raises:
        MalformedMessage: the data is not a frame, or none of the keys signed or encrypted it.
    """
    return parse_frame(core.open_frame(data, keys))


def parse_frame(data: bytes) -> Frame:
    """Parse a frame that `open_frame` has returned.  Raises MalformedMessage."""
    return _frame(core.split_frame(data, len(data) - MAC_BYTES, _read_id, _item))


_frame = partial(tuple.__new__, Frame)  # Faster than `Frame(...)`; every transition takes several frames.
_item = partial(tuple.__new__, Item)


@lru_cache(_IDS_REMEMBERED)
def _read_id(data: bytes) -> Id:
    try:
        value = msgpack.unpackb(data)
    except ValueError:
        raise MalformedMessage("a frame with an unreadable id") from None
    if type(value) is int and 0 <= value < LIMIT:
        return value
    if isinstance(value, str) and value:
        return value
    raise MalformedMessage("a frame with an invalid id")
