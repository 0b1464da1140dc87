"""How much fits into the messages of a transport, given its `largest_message`.

A message carries one *frame*, which holds *items*: requests, results and Raft's messages.  An item that is too large
for one message is sent in fragments (wire/lanes.py).  That requires messages of at least 64 KiB.  With smaller ones,
the settings must keep every item within one message.
"""

from __future__ import annotations

from typing import Final

from raftplug._base.constants import LARGEST_MESSAGE, MESSAGE_OVERHEAD
from raftplug._base.settings import Settings
from raftplug.errors import InvalidArgument
from raftplug.transport.cluster import Cluster

_UNSPLIT_BYTES: Final = 64 << 10  # A message of up to this size bypasses the lanes that split.
_NEEDED_BYTES: Final = 2 << 20  # The default settings and the plugins' pages count on items of nearly this size.


def room_in_one_message(cluster: Cluster) -> int:
    """Return how many bytes an item may have without being split."""
    return getattr(cluster, "largest_message", LARGEST_MESSAGE) - MESSAGE_OVERHEAD


def frame_bytes(cluster: Cluster, wanted: int) -> int:
    """Return how many bytes the items of one frame may have together.  Half a message is left for their headers."""
    return min(wanted, room_in_one_message(cluster) // 2)


def room_in_messages(cluster: Cluster, settings: Settings) -> int:
    """Return how many bytes one item may have so that it is delivered, whole or in fragments.

    Raises:
        InvalidArgument: the settings allow larger items.
    """
    room = room_in_one_message(cluster)
    can_split = room + MESSAGE_OVERHEAD >= _UNSPLIT_BYTES
    if can_split:
        room = max(room, _NEEDED_BYTES - MESSAGE_OVERHEAD)
    for name in ("max_transition_bytes", "max_append_bytes", "snapshot_piece_bytes"):
        value = getattr(settings, name)
        if value > room:
            raise InvalidArgument(
                f"settings: {name} must be at most {room}, the transport's message size limit, but is {value}"
            )
    return room
