"""A client that starts while a Redis Cluster is down."""

from contextlib import closing

import pytest

from raftplug.transport.redis.command_kinds import Command
from raftplug.transport.redis.streams import RedisStreams
from support import shapes
from support.waiting import wait_until


@pytest.mark.slow
@pytest.mark.skipif(shapes.BINARY is None, reason="needs a real server")
def test_clusterdown_error_lets_the_directory_read_be_retried_on_the_same_connection(tmp_path):
    with shapes.Cluster(tmp_path) as shape, closing(RedisStreams(shape.url, own_id="~c", cluster=bytes(16))) as client:
        wait_until(lambda: client.directory() or client.wait(0.01) or client.directory_is_complete(), "it is read")
        directory, later = client._directory, client._clock() + 1
        link = client._connections.writer(directory.key)
        directory._read_next(link, later)
        link.expected.clear()  # As `Dispatcher.read` has done when it finds the error.
        client._dispatcher._handle_error(
            link, Command.READ_DIRECTORY, directory.key, "CLUSTERDOWN The cluster is down", later
        )
        assert not directory._is_reading, "only a new connection would ask again"
