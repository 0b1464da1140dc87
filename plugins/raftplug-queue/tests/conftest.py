"""Shared fixtures: a one-node `cluster` per module, `jobs` for a new tube, and `workers` to start Celery workers."""

from uuid import uuid4

import pytest
from raftplug_queue import Jobs

from raftplug.transport.embedded_server import EmbeddedServer


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    from queue_cluster import Processes  # This directory is not on the path yet when the module is loaded.
    from raftplug_queue.celery.broker import _brokers

    with EmbeddedServer() as server, Processes(tmp_path_factory.mktemp("nodes")) as cluster:
        cluster.server, cluster.client = server, cluster.cluster(server.url, 1)
        yield cluster
        while _brokers:
            _brokers.popitem()[1].close()


@pytest.fixture
def jobs(cluster):
    return Jobs(cluster.client, f"q{uuid4()}", timeout=60)


@pytest.fixture
def workers(tmp_path):
    from queue_cluster import Processes

    with Processes(tmp_path) as workers:
        yield workers
    print(*(log.read_text() for log in tmp_path.glob("*.log")))
