"""Tests our HTTP/2 server against the h2 library, used as its client and as a reference server for the same frames."""

import asyncio
import random

import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import ProtocolError
from http2_peer import Peer, assert_nothing_is_held, message, settle
from hypothesis import given, settings
from hypothesis import strategies as st
from raftplug_grpc import frames as f
from raftplug_grpc import http2

pytestmark = pytest.mark.slow

HEAD = [(":method", "POST"), (":scheme", "http"), (":authority", "node"), (":path", "/many")]


class Checked(Peer):
    """h2 is the client, and raises for any frame that breaks the protocol."""

    def greet(self):
        self.client, self.unacknowledged = H2Connection(), []
        self.client.initiate_connection()

    def write(self, data):
        for event in self.client.receive_data(data):
            assert not isinstance(event, events.StreamReset | events.ConnectionTerminated) or not event.error_code
            if isinstance(event, events.DataReceived):
                self.data[event.stream_id] = self.data.get(event.stream_id, b"") + event.data
                self.unacknowledged.append((event.flow_controlled_length, event.stream_id))
            elif isinstance(event, events.TrailersReceived):
                self.headers[event.stream_id] = {name.decode(): value.decode() for name, value in event.headers}

    async def exchange(self, cut):
        self.send(self.client.data_to_send(), cut)
        await settle()


@pytest.mark.parametrize("seed", range(20))
def test_h2_accepts_every_frame_and_gets_every_message(seed):
    async def run():
        peer, sent, left = Checked(), {}, {}
        client = peer.client
        await peer.exchange(1)
        for step in range(1000):
            match draw.randrange(8) if step < 60 else None:
                case 0 | 1:
                    client.send_headers(
                        id := client.get_next_available_stream_id(), [*HEAD, ("x", "y" * draw.choice([1, 2, 20_000]))]
                    )
                    sent[id] = left[id] = b"".join(message(draw.choice([0, 900, 90_000])) for _ in range(2))
                case 2:
                    client.update_settings({f.INITIAL_WINDOW_SIZE: draw.choice([0, 99, 1 << 20])})
                case 3:
                    client.update_settings({f.HEADER_TABLE_SIZE: draw.choice([0, 100, 4096])})
                case 4:
                    client.ping(draw.randbytes(8))
                case 5 if left:
                    client.reset_stream(id := draw.choice([*left]))
                    del left[id], sent[id]
            if step == 60:
                client.update_settings({f.INITIAL_WINDOW_SIZE: 1 << 20})
            for id, data in [*left.items()]:
                if size := min(client.local_flow_control_window(id), draw.choice([3, f.FRAME_BYTES])):
                    client.send_data(id, data[:size], end_stream=len(data) <= size)
                    left[id] = data[size:]
            left = {id: data for id, data in left.items() if data}
            while peer.unacknowledged:
                client.acknowledge_received_data(*peer.unacknowledged.pop())
            await peer.exchange(draw.choice([997, 1 << 30]))
            if step > 60 and all(map(peer.status, sent)):
                break
        assert {id: (peer.data[id], peer.status(id)) for id in sent} == {id: (data, "0") for id, data in sent.items()}
        assert_nothing_is_held(peer)

    draw = random.Random(seed)
    asyncio.run(run())


PAYLOADS = st.binary(max_size=9) | st.builds(
    f.SETTING.pack, st.integers(1, 6), st.sampled_from([0, 2, 1 << 14, 1 << 31])
)
KINDS = st.sampled_from(
    [f.PRIORITY, f.RST_STREAM, f.SETTINGS, f.PUSH_PROMISE, f.PING, f.GOAWAY, f.WINDOW_UPDATE, 9, 77]
)


@settings(max_examples=400, derandomize=True, deadline=None)
@given(
    KINDS, st.sampled_from([0, 1]), st.sampled_from([0, 1]), PAYLOADS | st.sampled_from([bytes(4), bytes(5), bytes(8)])
)
def test_control_frame_is_an_error_exactly_if_the_h2_library_rejects_it(kind, flags, id, payload):
    async def run():
        peer = Peer()
        peer.send(data)
        await settle()
        peer.connection.connection_lost(None)
        await settle()
        return bool(peer.goaway or peer.resets)

    data = f.frame(f.HEADERS, f.END_HEADERS, 1, http2.block(HEAD)) + f.frame(kind, flags | f.END_HEADERS, id, payload)
    server = H2Connection(H2Configuration(client_side=False))
    try:
        found = server.receive_data(f.PREFACE + f.frame(f.SETTINGS, 0, 0, b"") + data)
        is_error = any(isinstance(each, events.StreamReset) and not each.remote_reset for each in found)
    except ProtocolError:
        is_error = True
    # RFC 9113 says to ignore the reserved bit, which h2 refuses.
    assert asyncio.run(run()) == is_error or (kind == f.WINDOW_UPDATE and payload[0] & 0x80)
