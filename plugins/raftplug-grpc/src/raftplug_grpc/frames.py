"""The frames and error codes of HTTP/2 (RFC 9113)."""

from __future__ import annotations

from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEAD: Final = Struct(">IBI")
"""The length with the type in its last byte, the flags, and the stream."""
SETTING: Final = Struct(">HI")
FRAME_BYTES: Final = 1 << 14
"""The largest payload, in both directions."""
WINDOW: Final = (1 << 16) - 1
"""The initial window of a stream and of a connection."""
MOST: Final = (1 << 31) - 1
"""The largest window, and the largest id of a stream."""

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM = ACK = 0x1
END_HEADERS, PADDED, HAS_PRIORITY = 0x4, 0x8, 0x20
HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE, MAX_HEADER_LIST_SIZE = range(1, 7)
NO_ERROR, PROTOCOL_ERROR, INTERNAL_ERROR, FLOW_CONTROL_ERROR = range(4)
STREAM_CLOSED, FRAME_SIZE_ERROR, REFUSED_STREAM, CANCEL, COMPRESSION_ERROR = range(5, 10)
ENHANCE_YOUR_CALM: Final = 11


class Fault(Exception):
    """An error of the whole connection: its code, and a text for the client."""


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """A whole frame."""
    return HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


def unpadded(payload: bytes) -> bytes:
    """The content of a frame with the flag PADDED."""
    if not payload or payload[0] >= len(payload):
        raise Fault(PROTOCOL_ERROR, "the padding exceeds its frame")
    return payload[1 : len(payload) - payload[0]]


def require_size(payload: bytes, size: int) -> None:
    """For the frames that have a fixed size."""
    if len(payload) != size:
        raise Fault(FRAME_SIZE_ERROR, f"a frame of this type has {size} bytes")
