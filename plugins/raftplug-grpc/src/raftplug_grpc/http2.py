"""The server's side of an HTTP/2 connection: framing, flow control, and bounds on what a client may cost."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

import hpack

from raftplug_grpc import frames
from raftplug_grpc.frames import END_HEADERS, END_STREAM, FRAME_BYTES, HEAD, MOST, PROTOCOL_ERROR, WINDOW, Fault, frame

if TYPE_CHECKING:
    from raftplug_grpc.server import Service

Headers = dict[bytes, bytes]
HEADER_BYTES: Final = 64 << 10
_CONNECTION_WINDOW: Final = 16 << 20  # Streams bound what is buffered.
_TURN_BYTES: Final = 256 << 10  # Of one stream, before the next has its turn; and of one write.
_IDLE_FRAMES: Final = 20_000  # Pings, resets and the like that a client may send at once …
_IDLE_FRAMES_PER_S: Final = 1_000  # … and from then on.  Each answer allows two more.
_KNOWN_BLOCKS: Final = 32
_FIRST_BYTES_S: Final = 30.0
_CLOSE_S: Final = 5.0
_NO_TABLE: Final = b"\x20"  # HPACK: the size of our dynamic table is 0.


def block(headers: Iterable[tuple[str, str]]) -> bytes:
    """A header block that uses no dynamic table, and so fits any connection."""
    return hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple(*each) for each in headers], huffman=False)


class Stream:
    """One request and its response.  Subclasses override the methods that begin with `on_`.

    Attributes:
        credit: the bytes that the client may still send.
        queued, sent: the bytes of the response that wait, and those that the connection has written.
    """

    def __init__(self, connection: Connection, id: int) -> None:
        self.connection, self.id = connection, id
        self.window, self.credit = connection.initial_window, WINDOW
        self.queue: deque[bytes | memoryview] = deque()
        self.queued = self.sent = 0
        self.head = b""
        self.trailers: bytes | None = None
        self.is_ready = self.is_closed = self.has_request = False

    def on_data(self, data: bytes) -> None:
        """A part of the request."""

    def on_end(self) -> None:
        """The request is complete."""

    def on_sent(self) -> None:
        """The stream has had its turn, and stays open."""

    def on_close(self) -> None:
        """The response is complete, or will never be."""

    def send(self, data: bytes) -> None:
        """Queue a part of the response, after `head`."""
        if not self.is_closed:
            self.queue.append(data)
            self.queued += len(data)
            if not self.is_ready:
                self.connection.schedule(self)

    def end(self, trailers: bytes = b"") -> None:
        """End the response after what is queued."""
        if not self.is_closed and self.trailers is None:
            self.trailers = trailers
            if not self.is_ready:
                self.connection.schedule(self)

    def allow(self, size: int) -> None:
        """Let the client send so many more bytes."""
        if not (self.is_closed or self.has_request):
            self.credit += size
            self.connection.write(frame(frames.WINDOW_UPDATE, 0, self.id, size.to_bytes(4)))

    def take(self, most: int) -> bytes:
        """The next bytes of the response."""
        queue = self.queue
        if self.queued <= most:
            data = b"".join(queue)
            queue.clear()
        else:
            parts = []
            while len(queue[0]) <= most:
                parts.append(queue.popleft())
                most -= len(parts[-1])
            rest = memoryview(queue[0])
            data, queue[0] = b"".join([*parts, rest[:most]]), rest[most:]
        self.queued -= len(data)
        self.sent += len(data)
        self.window -= len(data)
        return data


class Connection(asyncio.Protocol):
    """Frames are written once in each turn of the event loop.  While the client takes none, its own are not read."""

    transport: asyncio.Transport

    def __init__(self, service: Service) -> None:
        self.initial_window = self._window = WINDOW
        self.streams: dict[int, Stream] = {}
        self._service, self._loop = service, asyncio.get_running_loop()
        self._decoder = hpack.Decoder(HEADER_BYTES)
        self._known: dict[bytes, Headers] = {}  # Blocks that only refer to the decoder's present table.
        self._rest = b""
        self._continued: tuple[int, int, bytearray] | None = None  # Stream, flags and block.
        self._last_id = self._received = 0
        self._final_id = MOST  # Later streams are not served.
        self._out: list[bytes] = []
        self._ready: deque[Stream] = deque()
        self._starved: deque[Stream] = deque()  # They wait for the connection's window.
        self._table = _NO_TABLE
        self._idle_frames, self._counted_at = float(_IDLE_FRAMES), time.monotonic()
        self._has_preface = self._has_settings = self._is_due = self._is_paused = self._is_closed = False

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self._timer = self._loop.call_later(_FIRST_BYTES_S, transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()
        self._end()

    def pause_writing(self) -> None:
        self._is_paused = True
        self.transport.pause_reading()

    def resume_writing(self) -> None:
        self._is_paused = False
        if not self._is_closed:
            self.transport.resume_reading()
            self.write(b"")

    def go_away(self) -> None:
        """Serve no further stream.  The client repeats elsewhere those that were on their way."""
        self._final_id = self._last_id
        if self._has_preface and not self._is_closed:
            self.write(self._goodbye(frames.NO_ERROR))

    def _goodbye(self, code: int, text: str = "") -> bytes:
        last = min(self._last_id, self._final_id)
        return frame(frames.GOAWAY, 0, 0, last.to_bytes(4) + code.to_bytes(4) + text.encode())

    def close(self, code: int = frames.NO_ERROR, text: str = "") -> None:
        """Say GOAWAY, and end all streams."""
        if not self._is_closed:
            if self._has_preface:
                self._out.append(self._goodbye(code, text))
                self.transport.write(b"".join(self._out))
            self._end()
            self._timer.cancel()
            self._timer = self._loop.call_later(_CLOSE_S, self.transport.abort)
            self.transport.close()

    def _end(self) -> None:
        self._is_closed = True
        for stream in list(self.streams.values()):
            self._remove(stream)
        self._out, self._ready, self._starved = [], deque(), deque()

    def _remove(self, stream: Stream) -> None:
        del self.streams[stream.id]
        stream.is_closed, stream.queued = True, 0
        stream.queue.clear()
        stream.on_close()

    def reset(self, id: int, code: int) -> None:
        """End a stream at once."""
        self.write(frame(frames.RST_STREAM, 0, id, code.to_bytes(4)))
        if id in self.streams:
            self._remove(self.streams[id])

    # -- reading ---------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self._is_closed:
            return
        data, at = self._rest + data, 0
        if not self._has_preface:
            if not self._greet(data):
                return
            at = len(frames.PREFACE)
        try:
            while at + 9 <= len(data):
                word, flags, id = HEAD.unpack_from(data, at)
                if word >> 8 > FRAME_BYTES:
                    raise Fault(frames.FRAME_SIZE_ERROR, "the frame is too large")
                if (end := at + 9 + (word >> 8)) > len(data):
                    break
                kind = word & 0xFF
                if (self._continued is not None) != (kind == frames.CONTINUATION):
                    raise Fault(PROTOCOL_ERROR, "a header block is a run of HEADERS and CONTINUATION")
                if not self._has_settings and kind != frames.SETTINGS:
                    raise Fault(PROTOCOL_ERROR, "the first frame must be SETTINGS")
                _HANDLERS.get(kind, Connection._on_unknown)(self, flags, id & MOST, data[at + 9 : end])
                at = end
        except Fault as fault:
            if fault.args[0] == frames.ENHANCE_YOUR_CALM:
                self._service.turned_away(f"a client has sent {fault.args[1]}")
            self.close(*fault.args)
        self._rest = data[at:]

    def _greet(self, data: bytes) -> bool:
        """Whether the preface is complete."""
        if not frames.PREFACE.startswith(data[: len(frames.PREFACE)]):
            self._timer.cancel()
            self.transport.set_protocol(other := self._service.other_protocol())
            other.connection_made(self.transport)
            other.data_received(data)
            return False
        if len(self._rest) < 3 <= len(data):  # No other protocol begins like this.
            settings = {frames.MAX_STREAMS: self._service.most_streams, frames.MAX_HEADER_LIST_SIZE: HEADER_BYTES}
            self.write(frame(frames.SETTINGS, 0, 0, b"".join(frames.SETTING.pack(*each) for each in settings.items())))
            self.write(frame(frames.WINDOW_UPDATE, 0, 0, (_CONNECTION_WINDOW - WINDOW).to_bytes(4)))
        self._rest, self._has_preface = data, len(data) >= len(frames.PREFACE)
        return self._has_preface

    def _count_idle(self) -> None:
        """A frame that gets no work done."""
        self._idle_frames -= 1
        if self._idle_frames < 0:
            before, self._counted_at = self._counted_at, time.monotonic()
            self._idle_frames += min(_IDLE_FRAMES, (self._counted_at - before) * _IDLE_FRAMES_PER_S)
            if self._idle_frames < 0:
                raise Fault(frames.ENHANCE_YOUR_CALM, "too many pings, resets, settings or empty frames")

    def _stream(self, id: int) -> Stream | None:
        """None for a stream that has closed: its frames may still be on their way."""
        if (stream := self.streams.get(id)) is None and (not id & 1 or id > self._last_id):
            raise Fault(PROTOCOL_ERROR, f"stream {id} was never opened")
        return stream

    def _fail(self, id: int, code: int) -> None:
        self._count_idle()
        self.reset(id, code)

    def _on_data(self, flags: int, id: int, payload: bytes) -> None:
        stream, data = self._stream(id), frames.unpadded(payload) if flags & frames.PADDED else payload
        self._received += len(payload)
        if self._received > _CONNECTION_WINDOW // 2:
            self.write(frame(frames.WINDOW_UPDATE, 0, 0, self._received.to_bytes(4)))
            self._received = 0
        if not data and not (stream and flags & END_STREAM):
            self._count_idle()
        if stream is None:
            return
        stream.credit -= len(payload)
        if stream.has_request or stream.credit < 0:
            self._fail(id, frames.STREAM_CLOSED if stream.has_request else frames.FLOW_CONTROL_ERROR)
            return
        stream.has_request = bool(flags & END_STREAM)
        stream.on_data(data)
        if stream.has_request:
            stream.on_end()

    def _on_headers(self, flags: int, id: int, payload: bytes) -> None:
        if not id & 1:
            raise Fault(PROTOCOL_ERROR, "a client's streams have odd ids")
        if flags & frames.PADDED:
            payload = frames.unpadded(payload)
        if flags & frames.HAS_PRIORITY:
            frames.require_size(payload[:5], 5)
            payload = payload[5:]
        if flags & END_HEADERS:
            self._on_block(flags, id, payload)
        else:
            self._continued = id, flags, bytearray(payload)

    def _on_continuation(self, flags: int, id: int, payload: bytes) -> None:
        assert self._continued is not None
        first_id, first_flags, data = self._continued
        if id != first_id:
            raise Fault(PROTOCOL_ERROR, "CONTINUATION belongs to another stream")
        if not payload:
            self._count_idle()
        data += payload
        if len(data) > HEADER_BYTES:
            raise Fault(frames.ENHANCE_YOUR_CALM, "too many headers")
        if flags & END_HEADERS:
            self._continued = None
            self._on_block(first_flags, id, bytes(data))

    def _decoded(self, data: bytes) -> Headers:
        try:
            headers: Any = dict(self._decoder.decode(data, raw=True))
        except hpack.OversizedHeaderListError:
            raise Fault(frames.ENHANCE_YOUR_CALM, "too many headers") from None
        except hpack.HPACKError:
            raise Fault(frames.COMPRESSION_ERROR, "invalid header block") from None
        # Each byte from 0x80 to 0xFE is one entry of the table.  Any other block may have changed it.
        if data and min(data) >= 0x80 and 0xFF not in data and len(self._known) < _KNOWN_BLOCKS:
            self._known[data] = headers
        else:
            self._known.clear()
        return headers  # type: ignore[no-any-return]

    def _on_block(self, flags: int, id: int, data: bytes) -> None:
        headers = self._known.get(data) or self._decoded(data)
        if id <= self._last_id:  # Trailers.
            self._count_idle()
            if (stream := self.streams.get(id)) is None:
                return
            if stream.has_request or not flags & END_STREAM:
                self._fail(id, frames.STREAM_CLOSED if stream.has_request else PROTOCOL_ERROR)
                return
        else:
            self._last_id = id
            if id > self._final_id:
                return
            if b":path" not in headers or b":method" not in headers:
                self._fail(id, PROTOCOL_ERROR)
                return
            if len(self.streams) >= self._service.most_streams:
                self._service.turned_away("a connection has more streams than requests= and streams= allow")
                self._fail(id, frames.REFUSED_STREAM)
                return
            stream = self.streams[id] = self._service.open(self, id, headers)
        if flags & END_STREAM:
            stream.has_request = True
            stream.on_end()

    def _on_reset(self, flags: int, id: int, payload: bytes) -> None:
        frames.require_size(payload, 4)
        self._count_idle()
        if stream := self._stream(id):
            self._remove(stream)

    def _on_settings(self, flags: int, id: int, payload: bytes) -> None:
        if id:
            raise Fault(PROTOCOL_ERROR, "SETTINGS belongs to the connection")
        frames.require_size(payload, 0 if flags & frames.ACK else len(payload) // 6 * 6)
        self._count_idle()
        if flags & frames.ACK:
            return
        window = self.initial_window
        for name, value in frames.SETTING.iter_unpack(payload):
            if name == frames.INITIAL_WINDOW_SIZE:
                window = _checked_window(value)
            elif name == frames.HEADER_TABLE_SIZE:
                self._table = _NO_TABLE
            elif (name == frames.ENABLE_PUSH and value > 1) or (
                name == frames.MAX_FRAME_SIZE and not FRAME_BYTES <= value < 1 << 24
            ):
                raise Fault(PROTOCOL_ERROR, f"invalid value of setting {name}")
        change, self.initial_window = window - self.initial_window, window
        self._idle_frames -= bool(change) * len(self.streams) / 100
        for stream in self.streams.values() if change else ():
            self._widen(stream, _checked_window(stream.window + change))
        self._has_settings = True
        self._timer.cancel()
        self.write(frame(frames.SETTINGS, frames.ACK, 0, b""))

    def _on_ping(self, flags: int, id: int, payload: bytes) -> None:
        if id:
            raise Fault(PROTOCOL_ERROR, "PING belongs to the connection")
        frames.require_size(payload, 8)
        self._count_idle()
        if not flags & frames.ACK:
            self.write(frame(frames.PING, frames.ACK, 0, payload))

    def _on_window_update(self, flags: int, id: int, payload: bytes) -> None:
        frames.require_size(payload, 4)
        more = int.from_bytes(payload) & MOST
        if not id:
            if not more:
                raise Fault(PROTOCOL_ERROR, "a window cannot grow by 0")
            self._window = _checked_window(self._window + more)
            if self._starved:
                self._ready += self._starved
                self._starved.clear()
                self.write(b"")
        elif (stream := self._stream(id)) is not None:
            if more and stream.window + more <= MOST:
                self._widen(stream, stream.window + more)
            else:
                self._fail(id, frames.FLOW_CONTROL_ERROR if more else PROTOCOL_ERROR)

    def _widen(self, stream: Stream, window: int) -> None:
        stream.window = window
        if stream.queued and not stream.is_ready:
            self.schedule(stream)

    def _on_priority(self, flags: int, id: int, payload: bytes) -> None:
        if not id:
            raise Fault(PROTOCOL_ERROR, "PRIORITY belongs to a stream")
        frames.require_size(payload, 5)
        if int.from_bytes(payload[:4]) & MOST == id:
            raise Fault(PROTOCOL_ERROR, "a stream cannot depend on itself")
        self._count_idle()

    def _on_push(self, flags: int, id: int, payload: bytes) -> None:
        raise Fault(PROTOCOL_ERROR, "a client cannot push")

    def _on_goaway(self, flags: int, id: int, payload: bytes) -> None:
        """The client opens no more streams, and closes the connection after those that it has."""
        if id:
            raise Fault(PROTOCOL_ERROR, "GOAWAY belongs to the connection")
        frames.require_size(payload[:8], 8)
        self._count_idle()

    def _on_unknown(self, flags: int, id: int, payload: bytes) -> None:
        self._count_idle()

    # -- writing ---------------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Queue frames that are not subject to flow control."""
        self._out.append(data)
        if not self._is_due:
            self._is_due = True
            self._loop.call_soon(self._flush)

    def schedule(self, stream: Stream) -> None:
        """The stream has something to send."""
        stream.is_ready = True
        self._ready.append(stream)
        if not self._is_due:
            self.write(b"")

    def _flush(self) -> None:
        """One write, so that a large response does not hold up the event loop."""
        out, ready, size = self._out, self._ready, 0
        while ready and size < _TURN_BYTES and not self._is_paused:
            if not (stream := ready.popleft()).is_closed:
                size += self._turn(stream, out)
        self._out, self._is_due = [], False
        if not (self._is_closed or self.transport.is_closing()):
            self.transport.write(b"".join(out))
            if ready and not self._is_paused:
                self.write(b"")

    def _turn(self, stream: Stream, out: list[bytes]) -> int:
        """Returns the bytes of data."""
        id, size = stream.id, 0
        if stream.head:
            out.append(frame(frames.HEADERS, END_HEADERS, id, self._table + stream.head))
            stream.head = self._table = b""
        if stream.queued and (room := min(stream.window, self._window, _TURN_BYTES)) > 0:
            size = len(data := stream.take(room))
            self._window -= size
            self._idle_frames = min(_IDLE_FRAMES, self._idle_frames + 2)
            for start in range(0, size, FRAME_BYTES):
                out.append(frame(frames.DATA, 0, id, data[start : start + FRAME_BYTES]))
        if stream.queued and stream.window > 0:
            (self._ready if self._window > 0 else self._starved).append(stream)
        else:
            stream.is_ready = False
        if stream.queued or stream.trailers is None:
            stream.on_sent()
            return size
        if stream.trailers:
            out.append(frame(frames.HEADERS, END_HEADERS | END_STREAM, id, self._table + stream.trailers))
            self._table = b""
        else:
            out.append(frame(frames.DATA, END_STREAM, id, b""))
        if not stream.has_request:
            out.append(frame(frames.RST_STREAM, 0, id, frames.NO_ERROR.to_bytes(4)))
        self._remove(stream)
        return size


def _checked_window(size: int) -> int:
    if size > MOST:
        raise Fault(frames.FLOW_CONTROL_ERROR, "the window is too large")
    return size


_HANDLERS: Final[dict[int, Callable[[Connection, int, int, bytes], None]]] = {
    frames.DATA: Connection._on_data,
    frames.HEADERS: Connection._on_headers,
    frames.PRIORITY: Connection._on_priority,
    frames.RST_STREAM: Connection._on_reset,
    frames.SETTINGS: Connection._on_settings,
    frames.PUSH_PROMISE: Connection._on_push,
    frames.PING: Connection._on_ping,
    frames.GOAWAY: Connection._on_goaway,
    frames.WINDOW_UPDATE: Connection._on_window_update,
    frames.CONTINUATION: Connection._on_continuation,
}
