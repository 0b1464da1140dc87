"""Tests for a Lock or Campaign call whose caller gives up between the grant and the response."""

import asyncio

import pytest
from http2_peer import METHODS, Peer, assert_nothing_is_held
from raftplug_grpc import _check
from raftplug_grpc import frames as f
from raftplug_grpc.calls import Calls
from raftplug_kv import AsyncKV, Machine

from raftplug.testing import VirtualCluster


@pytest.mark.slow_cases
@pytest.mark.parametrize("path", ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"])
@pytest.mark.parametrize("end", ["deadline", "cancel", "disconnect", "answer"])
def test_lock_or_campaign_grant_is_kept_only_if_its_response_was_sent(path, end, monkeypatch):
    async def run():
        peer = Peer(f.WINDOW if end == "deadline" else 0)
        calls = Calls(cluster.nodes["n1"], "default", _check("etcd://127.0.0.1:2379"), peer.traffic.budget)
        monkeypatch.setitem(METHODS, path.encode(), calls.methods[path.encode()])
        monkeypatch.setattr(peer.traffic, "_sweep", lambda: None)  # The grant comes between two sweeps.
        peer.begin(1, path, grpc_timeout="1n" if end == "deadline" else "1H")
        peer.upload(1, b"\0\0\0\0\3\n\1l")
        while 1 not in peer.headers:
            await asyncio.sleep(0.1)
        if end == "cancel":
            peer.send(f.frame(f.RST_STREAM, 0, 1, f.CANCEL.to_bytes(4)))
        elif end == "disconnect":
            peer.connection.connection_lost(None)
        elif end == "answer":
            peer.allow(1, 1000)
        await asyncio.sleep(5)
        assert len(await AsyncKV(cluster.client, 60).prefix(b"l/")) == (end == "answer")
        assert peer.status(1) == {"deadline": "4", "answer": "0"}.get(end)
        assert_nothing_is_held(peer)

    with VirtualCluster(Machine) as cluster:
        cluster.run(run())
