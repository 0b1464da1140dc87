"""Tests for `Wire`, a single connection to a real Redis server."""

import socket
from contextlib import closing

import pytest

from raftplug.transport.redis.errors import Lost
from raftplug.transport.redis.routes import Route
from raftplug.transport.redis.url import parse
from raftplug.transport.redis.wire import Wire, pack
from support import shapes
from support.waiting import wait_until


@pytest.mark.slow_cases
@pytest.mark.parametrize("step", ["flush", "read"])
def test_a_broken_tls_connection_disturbs_no_other_one(tmp_path, step):
    with shapes.Single(tmp_path, "tls") as shape:
        route = Route(parse(shape.url))
        with closing(Wire(route.connect(""))) as broken, closing(Wire(route.connect(""))) as healthy:
            socket.socket.shutdown(broken._socket, socket.SHUT_RDWR)
            broken.out += pack(b"PING")
            with pytest.raises(Lost):
                getattr(broken, step)()
            assert healthy.read() == []
            healthy.out += pack(b"PING")
            healthy.flush()
            assert wait_until(healthy.read, "the reply") == [b"PONG"]
