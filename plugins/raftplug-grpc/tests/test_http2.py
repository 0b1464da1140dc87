"""Tests for the HTTP/2 server and gRPC's message framing, on the in-memory transport of `http2_peer.py`."""

import asyncio
import gzip
import time

import hpack
import pytest
from http2_peer import Peer, assert_nothing_is_held, message, settle
from hypothesis import given, settings
from hypothesis import strategies as st
from raftplug_grpc import frames as f
from raftplug_grpc import http2
from raftplug_grpc.frames import frame

quick = settings(max_examples=60, derandomize=True, deadline=None)


@pytest.mark.slow
@quick
@given(
    st.lists(
        st.lists(st.sampled_from([0, 1, 300, 40_000, 65_526, 70_000, 300_000]), min_size=1, max_size=3), max_size=4
    ),
    st.sampled_from([0, 7, f.WINDOW, 1 << 20]),
    st.sampled_from([1000, f.FRAME_BYTES]),
    st.sampled_from([0, 1, 255]),
    st.sampled_from([997, 1 << 30]),
    st.sampled_from([1, 1 << 14]),
)
def test_messages_arrive_whole_within_the_windows_however_they_are_framed(calls, window, size, padding, cut, pieces):
    async def run():
        peer = Peer(window)
        peer.traffic.budget.most_bytes = 100_000
        sent = {2 * n + 1: b"".join(message(each, b"%d" % n) for each in sizes) for n, sizes in enumerate(calls)}
        for id, sizes in zip(sent, calls, strict=True):
            peer.begin(id, "/one" if len(sizes) == 1 else "/many", cut=1, pieces=pieces)
        left = dict(sent)
        for _ in range(400):
            left = {id: peer.upload(id, data, size, padding, cut) for id, data in left.items()}
            await settle()
            assert min(peer.room.values()) >= 0
            if not (running := [id for id in sent if peer.status(id) is None]):
                break
            for id in (0, *running):
                peer.allow(id, 30_000)
        assert (peer.data, peer.goaway, peer.resets) == (sent, None, {})
        assert_nothing_is_held(peer)

    asyncio.run(run())


BLOCKS = [hpack.Encoder().encode([(":method", "POST"), (":path", path)]) for path in ("/one", "/many", "/never")]
PAYLOADS = st.sampled_from(
    [*BLOCKS, message(3), message(70_000)[:9000], bytes(4), b"\0\0\0\1", bytes(8), b"\x7f\xff\xff\xff"]
)
FRAMES = st.builds(
    frame,
    st.sampled_from([0, 0, 0, 1, 1, 1, 3, 8, *range(11)]),
    st.sampled_from([0, 1, 4, 4, 4, 5, 8, 0x2C]),
    st.sampled_from([0, 1, 1, 1, 2, 3, 3, 5]),
    PAYLOADS | st.binary(max_size=12),
)


@pytest.mark.slow
@settings(quick, max_examples=300)
@given(st.lists(FRAMES, max_size=12), st.integers(1, 100))
def test_random_frames_leave_the_connection_responsive_or_closed_and_leak_nothing(some, cut):
    async def run():
        peer = Peer()
        peer.begin(1, "/many")
        for each in some:
            peer.send(each, cut)
            await asyncio.sleep(0)
        peer.send(frame(f.PING, 0, 0, bytes(8)))
        await settle()
        assert peer.pings or peer.is_closed
        peer.connection.connection_lost(None)
        await settle()
        assert_nothing_is_held(peer)

    asyncio.run(run())


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (f.HEAD.pack((f.FRAME_BYTES + 1) << 8, 0, 1), f.FRAME_SIZE_ERROR),
        (frame(f.DATA, 0, 9, b"x"), f.PROTOCOL_ERROR),
        (frame(f.HEADERS, f.END_HEADERS, 2, BLOCKS[0]), f.PROTOCOL_ERROR),
        (frame(f.HEADERS, f.END_HEADERS | f.PADDED, 1, b"\x05ab"), f.PROTOCOL_ERROR),
        (frame(f.HEADERS, f.END_HEADERS, 1, b"\xfe"), f.COMPRESSION_ERROR),
        (frame(f.HEADERS, 0, 1, b"") + frame(f.PING, 0, 0, bytes(8)), f.PROTOCOL_ERROR),
        (frame(f.HEADERS, 0, 1, b"") + frame(f.CONTINUATION, 0, 1, bytes(1 << 14)) * 5, f.ENHANCE_YOUR_CALM),
        (frame(f.HEADERS, 0, 1, b"") + frame(f.CONTINUATION, 0, 1, b"") * 25_000, f.ENHANCE_YOUR_CALM),
        (frame(f.PING, f.ACK, 0, bytes(8)) * 25_000, f.ENHANCE_YOUR_CALM),
        (frame(f.HEADERS, 4, 1, BLOCKS[0]) + frame(f.RST_STREAM, 0, 1, bytes(4)) * 25_000, f.ENHANCE_YOUR_CALM),
        (frame(f.WINDOW_UPDATE, 0, 0, f.MOST.to_bytes(4)), f.FLOW_CONTROL_ERROR),
        (frame(f.SETTINGS, 0, 0, f.SETTING.pack(f.MAX_FRAME_SIZE, 1)), f.PROTOCOL_ERROR),
    ],
    ids=lambda each: str(each if type(each) is int else len(each)),
)
def test_protocol_violation_closes_the_connection_with_the_right_goaway_code(data, code, monkeypatch):
    async def run():
        peer = Peer()
        peer.send(data)
        assert (peer.goaway, peer.is_closed, bool(peer.reasons)) == (code, True, code == f.ENHANCE_YOUR_CALM)

    monkeypatch.setattr(http2, "_IDLE_FRAMES_PER_S", 0)
    asyncio.run(run())


def test_stream_count_message_size_flow_control_and_deadlines_are_enforced():
    async def run():
        peer = Peer()
        for id in range(1, 103, 2):
            peer.begin(id, "/never", grpc_timeout="1n" if id == 1 else "1H")
        peer.upload(3, message(2 << 20)[:100])
        peer.upload(5, message(10)[:-1])
        peer.send(frame(f.DATA, 0, 7, message(100_000)[:5]) + frame(f.DATA, 0, 7, bytes(1 << 14)) * 6)
        peer.send(frame(f.DATA, 0, 7, bytes(1 << 14)))
        peer.traffic._sweep()
        await settle()
        assert [peer.status(id) for id in (1, 3, 5)] == ["4", "8", "13"]
        assert (peer.resets[7], peer.resets[101]) == (f.FLOW_CONTROL_ERROR, f.REFUSED_STREAM)

    asyncio.run(run())


def test_repeated_hpack_block_is_decoded_with_the_current_dynamic_table():
    async def run():
        peer = Peer()
        for id, value in zip(range(1, 99, 2), "aaabbb", strict=False):
            peer.begin(id, token=value)
            assert peer.connection.streams[id].headers[b"token"] == value.encode()

    asyncio.run(run())


def test_gzip_request_is_accepted_only_if_its_decompressed_size_is_within_the_limit():
    async def run():
        peer = Peer()
        for id, size in ((1, 10), (3, 2 << 20)):
            peer.begin(id, grpc_encoding="gzip")
            data = gzip.compress(message(size)[5:])
            peer.upload(id, b"\1" + len(data).to_bytes(4) + data)
        await settle()
        assert (peer.data[1], peer.status(3)) == (message(10), "8")

    asyncio.run(run())


def compressed(size, cut=None):
    data = gzip.compress(message(size)[5:])[:cut]
    return b"\1" + len(data).to_bytes(4) + data


@pytest.mark.parametrize("cut", [10, -8, -1])
def test_truncated_gzip_request_is_rejected(cut):
    async def run():
        peer = Peer()
        peer.begin(1, grpc_encoding="gzip")
        peer.upload(1, compressed(10, cut))
        await settle()
        assert (peer.data, peer.status(1)) == ({}, "3")

    asyncio.run(run())


def test_budgets_count_the_bytes_after_decompression():
    async def run():
        peer = Peer(f.MOST)
        peer.allow(0, 1 << 30)
        peer.traffic.budget.most_bytes = 1_500_000
        for id, path in ((1, "/never"), (3, "/one"), (5, "/many")):
            peer.begin(id, path, grpc_encoding="gzip")
            peer.upload(id, compressed(40_000) * 20 if id == 5 else compressed(900_000))
        assert len(peer.connection.streams[5]._inbox) == 2
        for _ in range(10):
            await settle()
        assert (peer.data, peer.status(5)) == ({5: message(40_000) * 20}, "0")
        assert 900_000 < peer.traffic.budget.received < 1_500_000
        peer.send(frame(f.RST_STREAM, 0, 1, bytes(4)))
        for _ in range(10):
            await settle()
        assert peer.data[3] == message(900_000)
        assert_nothing_is_held(peer)

    asyncio.run(run())


def test_stalled_upload_is_aborted_to_free_memory_for_a_waiting_upload():
    async def run():
        slow = Peer()
        slow.traffic.budget.most_bytes, other = 100_000, Peer(traffic=slow.traffic)
        for peer in (slow, other):
            peer.begin(1)
            peer.send(frame(f.DATA, 0, 1, message(90_000)[:5]))
        slow.connection.streams[1].check(time.monotonic() + 3, True)
        await settle()
        assert (slow.status(1), other.credit[1] > 90_000, len(slow.reasons)) == ("8", True, 1)

    asyncio.run(run())


def test_pending_gzip_call_holds_only_its_decompressed_size_of_the_memory_budget():
    async def run():
        peer = Peer()
        peer.begin(1, "/never", grpc_encoding="gzip")
        peer.upload(1, compressed(70_000))
        await settle()
        assert peer.traffic.budget.received == len(message(70_000))

    asyncio.run(run())
