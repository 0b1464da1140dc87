"""A gRPC echo service and a raw HTTP/2 client, connected by an in-memory transport."""

import asyncio

import hpack
from aetcd import rpc
from raftplug_grpc import frames as f
from raftplug_grpc import http2
from raftplug_grpc.frames import frame
from raftplug_grpc.rpc import Call, Method, Traffic
from raftplug_kv.etcd import Budget

from raftplug.kit.listener import Right


def echo(call, message):
    call.answer(message.SerializeToString())


async def echo_all(call):
    async for batch in call.batches():
        for each in batch:
            call.put(each.SerializeToString())
        await call.drained()


METHODS = {
    b"/one": Method(Right.READ, echo, rpc.PutRequest, None),
    b"/never": Method(Right.READ, lambda call, _: call.run(asyncio.Event().wait()), rpc.PutRequest, None),
    b"/many": Method(Right.READ, lambda call: call.run(echo_all(call)), rpc.PutRequest, None, "streams", True),
}


def message(size, fill=b"x"):
    data = rpc.PutRequest(value=fill * size).SerializeToString()
    return b"\0" + len(data).to_bytes(4) + data


class Peer:
    """The service, the transport, and a client that checks flow control."""

    most_streams = 50

    def __init__(self, window=f.WINDOW, traffic=None):
        self.reasons, self.is_closed = [], False
        self.traffic = traffic or Traffic(Budget(self.reasons.append), {"requests": 99, "streams": 99}, 1 << 20)
        self.turned_away, self.encoder, self.decoder = self.reasons.append, hpack.Encoder(), hpack.Decoder()
        self.data, self.headers, self.resets, self.goaway, self.pings = {}, {}, {}, None, 0
        self.window, self.credit, self.room = window, {0: f.WINDOW}, {0: f.WINDOW}
        self.connection = http2.Connection(self)
        self.connection.connection_made(self)
        self.greet()

    def greet(self):
        self.send(f.PREFACE + frame(f.SETTINGS, 0, 0, f.SETTING.pack(f.INITIAL_WINDOW_SIZE, self.window)))

    def open(self, connection, id, headers):
        return Call(connection, id, headers, METHODS.get(headers[b":path"], METHODS[b"/one"]), self.traffic, None)

    def is_closing(self):
        return self.is_closed

    def close(self):
        self.is_closed = True

    abort = close

    def write(self, data):
        while data:
            word, _, id = f.HEAD.unpack_from(data)
            kind, payload, data = word & 0xFF, data[9 : 9 + (word >> 8)], data[9 + (word >> 8) :]
            assert len(payload) == word >> 8 <= f.FRAME_BYTES
            if kind == f.DATA:
                self.data[id] = self.data.get(id, b"") + payload
                for each in (0, id):
                    self.room[each] = self.room.get(each, f.MOST) - len(payload)
            elif kind == f.HEADERS:
                self.headers.setdefault(id, {}).update(self.decoder.decode(payload))
            elif kind == f.WINDOW_UPDATE:
                self.credit[id] = self.credit.get(id, 0) + int.from_bytes(payload)
            elif kind == f.RST_STREAM:
                self.resets[id] = int.from_bytes(payload)
            elif kind == f.GOAWAY:
                self.goaway = int.from_bytes(payload[4:8])
            self.pings += kind == f.PING

    def send(self, data, cut=1 << 30):
        for start in range(0, len(data), cut):
            self.connection.data_received(data[start : start + cut])

    def begin(self, id, path="/one", cut=1 << 30, pieces=1 << 14, **more):
        self.credit[id], self.room[id] = f.WINDOW, self.window
        more = [(name.replace("_", "-"), value) for name, value in more.items()]
        block = self.encoder.encode([(":method", "POST"), (":path", path), *more])
        parts = [block[start : start + pieces] for start in range(0, len(block), pieces)]
        for number, part in enumerate(parts, 1):
            self.send(
                frame(f.CONTINUATION if number > 1 else f.HEADERS, f.END_HEADERS * (number == len(parts)), id, part),
                cut,
            )

    def upload(self, id, data, size=f.FRAME_BYTES, padding=0, cut=1 << 30):
        """Send as much data as the flow control windows allow, and return the rest."""
        while (
            data and (room := min(self.credit[0], self.credit[id], size + bool(padding) + padding, f.FRAME_BYTES)) > 0
        ):
            pads = padding if room > padding + 1 else 0
            count = room - pads - bool(pads)
            part, data = data[:count], data[count:]
            payload = bytes([pads]) + part + bytes(pads) if pads else part
            self.credit[0], self.credit[id] = self.credit[0] - len(payload), self.credit[id] - len(payload)
            self.send(frame(f.DATA, f.PADDED * bool(pads) | f.END_STREAM * (not data), id, payload), cut)
        return data

    def allow(self, id, size):
        self.room[id] += size
        self.send(frame(f.WINDOW_UPDATE, 0, id, size.to_bytes(4)))

    def status(self, id):
        return self.headers.get(id, {}).get("grpc-status")


async def settle():
    for _ in range(8):
        await asyncio.sleep(0)


def assert_nothing_is_held(peer):
    traffic = peer.traffic
    assert (traffic.budget.received, traffic.budget.unsent, traffic.watched, peer.connection.streams) == (0, 0, {}, {})
    assert traffic.free == {"requests": 99, "streams": 99}
