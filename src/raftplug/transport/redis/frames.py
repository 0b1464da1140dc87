"""How a frame is appended to the inbox of another process, and how that bounds the size of the inbox.

The reader of an inbox may be paused or dead, so the senders must bound it.  The bound should be in bytes, but the
option MAXLEN of XADD counts entries.  So a sender chooses MAXLEN by the size of its frame:

- A frame of up to 4 KB allows 4,096 entries, so that a burst of small requests from many clients pushes out none.
- A larger frame allows 256 entries, which is 16 MB at 64 KB each.
- A frame above 64 KB is followed by one empty entry, *padding*, for each further 64 KB.

An inbox then holds about 16 MB, or about 32 MB with frames of both kinds, whatever their sizes and senders.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftplug._base.constants import SMALL_BYTES
from raftplug.transport.redis.wire import pack_beginning, pack_last

FRAME_FIELD: Final = b"f"
_PADDING_FIELD: Final = b"p"

_INBOX_BYTES: Final = 16 << 20
_LARGE_ENTRY_BYTES: Final = 64 << 10
_SMALL_MAXLEN: Final = _INBOX_BYTES // SMALL_BYTES
LARGE_MAXLEN: Final = _INBOX_BYTES // _LARGE_ENTRY_BYTES


class Target:
    """The inbox of another process.

    Attributes:
        key: of its stream.
        small_command: the encoded XADD for a frame of up to `SMALL_BYTES`, without its last word, the frame.
        large_command: the same for a larger frame.
        last_address: in a Redis Cluster, the server to which the last frame went.
        unanswered_frames: in a Redis Cluster, how many frames that server has not answered.
    """

    __slots__ = ("key", "large_command", "last_address", "small_command", "unanswered_frames")

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.small_command = _xadd(key, _SMALL_MAXLEN, FRAME_FIELD)
        self.large_command = _xadd(key, LARGE_MAXLEN, FRAME_FIELD)
        self.last_address = ""
        self.unanswered_frames = 0


class Frame(NamedTuple):
    """A frame that is queued; in a Redis Cluster also one that was sent, since a server may redirect it.

    Attributes:
        number: counts the queued frames, so that frames sort in the order of sending.
        redirects: how often a server has refused the frame because another one holds the key.
    """

    number: int
    target: Target
    message: bytes
    redirects: int = 0


def padding(key: bytes, frame_bytes: int) -> list[bytes]:
    """Return the encoded commands that must follow a frame of this size to the inbox `key`."""
    if frame_bytes <= _LARGE_ENTRY_BYTES:
        return []
    command = _xadd(key, LARGE_MAXLEN, _PADDING_FIELD) + pack_last(b"")
    return [command] * ((frame_bytes - 1) // _LARGE_ENTRY_BYTES)


def _xadd(key: bytes, maxlen: int, field: bytes) -> bytes:
    # NOMKSTREAM: a sender must not create the inbox of a dead process again, since nobody would expire it.
    return pack_beginning(b"XADD", key, b"NOMKSTREAM", b"MAXLEN", b"~", b"%d" % maxlen, b"*", field)
