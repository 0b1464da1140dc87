"""Size limits that follow from a transport's `largest_message`.

A message carries one frame.  An item that is too large for one message is sent in fragments (wire/flow_control.py).
That requires messages of at least 64 KiB.  With smaller ones, the settings must keep every item within one message.
"""

from __future__ import annotations

from typing import Final

from raftplug.base.constants import LARGEST_MESSAGE, MESSAGE_OVERHEAD
from raftplug.base.settings import Settings
from raftplug.errors import InvalidArgument
from raftplug.transport.cluster import Cluster

# A message up to this size may bypass the queues that split items (wire/flow_control.py), so the transport must
# carry it whole.
_UNSPLIT_BYTES: Final = 64 << 10
# The default settings need items nearly this large, and so do the paginated responses of plugins such as raftplug-kv.
_NEEDED_BYTES: Final = 2 << 20


def room_in_one_message(cluster: Cluster) -> int:
    """Return the size in bytes of the largest item that fits in one message without being split."""
    return getattr(cluster, "largest_message", LARGEST_MESSAGE) - MESSAGE_OVERHEAD


def frame_bytes(cluster: Cluster, wanted: int) -> int:
    """Return the limit on the total size of one frame's items: `wanted`, capped at half a message.

    The other half is reserved for the items' headers.
    """
    return min(wanted, room_in_one_message(cluster) // 2)


def room_in_messages(cluster: Cluster, settings: Settings) -> int:
    """Return the size in bytes of the largest item that the transport can deliver, whole or in fragments.

    Raises:
        InvalidArgument: `settings` would allow larger items than that.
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
