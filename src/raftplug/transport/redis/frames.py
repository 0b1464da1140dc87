"""Builds the XADD commands that append frames to other processes' inboxes, and that limit the size of those inboxes.

The process that reads an inbox may be paused or dead, so the senders must limit its size.  The limit should be in
bytes, but XADD's MAXLEN option counts entries.  So a sender chooses MAXLEN based on the size of its frame:

- A frame of up to 4 KB uses MAXLEN 4,096, so that a burst of small requests from many clients evicts none of them.
- A larger frame uses MAXLEN 256, which is 16 MB at 64 KB each.
- A frame above 64 KB is followed by one empty *padding* entry for each further 64 KB.

An inbox then holds about 16 MB, or about 32 MB with a mix of small and large frames, whatever their sizes and senders.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftplug.base.constants import SMALL_BYTES
from raftplug.transport.redis.wire import pack_beginning, pack_last

FRAME_FIELD: Final = b"f"
_PADDING_FIELD: Final = b"p"

_INBOX_BYTES: Final = 16 << 20
_LARGE_ENTRY_BYTES: Final = 64 << 10
_SMALL_MAXLEN: Final = _INBOX_BYTES // SMALL_BYTES
LARGE_MAXLEN: Final = _INBOX_BYTES // _LARGE_ENTRY_BYTES


class Target:
    """Another process's inbox, with the pre-encoded commands for sending frames to it.

    Attributes:
        key: the Redis key of the inbox stream.
        small_command: the encoded XADD for a frame of up to `SMALL_BYTES`, without its last argument, the frame.
        large_command: the same for a larger frame.
        last_address: with Redis Cluster, the server to which the last frame was sent.
        unanswered_frames: with Redis Cluster, how many frames that server has not answered yet.
    """

    __slots__ = ("key", "large_command", "last_address", "small_command", "unanswered_frames")

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.small_command = _xadd(key, _SMALL_MAXLEN, FRAME_FIELD)
        self.large_command = _xadd(key, LARGE_MAXLEN, FRAME_FIELD)
        self.last_address = ""
        self.unanswered_frames = 0


class Frame(NamedTuple):
    """A queued outgoing frame.  With Redis Cluster it is also kept after sending, in case the server redirects it.

    Attributes:
        number: a sequence number, so that frames sort in sending order.
        target: the destination inbox.
        message: the frame's bytes.
        redirects: how many times a server has refused the frame because another server holds the key.
    """

    number: int
    target: Target
    message: bytes
    redirects: int = 0


def padding(key: bytes, frame_bytes: int) -> list[bytes]:
    """Return the encoded XADDs of the empty entries that must follow a frame of this size into the inbox `key`.

    The padding makes a large frame count as several entries towards MAXLEN.
    """
    if frame_bytes <= _LARGE_ENTRY_BYTES:
        return []
    command = _xadd(key, LARGE_MAXLEN, _PADDING_FIELD) + pack_last(b"")
    return [command] * ((frame_bytes - 1) // _LARGE_ENTRY_BYTES)


def _xadd(key: bytes, maxlen: int, field: bytes) -> bytes:
    # NOMKSTREAM keeps a sender from recreating a dead process's inbox, which would then never expire.
    return pack_beginning(b"XADD", key, b"NOMKSTREAM", b"MAXLEN", b"~", b"%d" % maxlen, b"*", field)
