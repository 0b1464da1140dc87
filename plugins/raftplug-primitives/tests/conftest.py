"""Shared fixtures: a real-time cluster per module (`three`), a virtual-time one per test (`virtual`), and a client."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from raftplug_primitives import Primitives, Queue

from raftplug import Client
from raftplug.testing import ThreeNodes, VirtualCluster


@pytest.fixture(scope="module")
def three() -> Iterator[ThreeNodes]:
    """Three nodes that run the state machine "primitives"."""
    with ThreeNodes(Primitives) as three:
        assert len(Queue(three.client, "elected")) == 0  # The first test must not spend its timeouts on the election.
        yield three


@pytest.fixture
def virtual() -> Iterator[VirtualCluster]:
    """Three nodes that run the state machine "primitives" on a virtual clock."""
    with VirtualCluster(Primitives) as cluster:
        assert len(Queue(cluster.client, "elected")) == 0
        yield cluster


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> ThreeNodes:
    """The `virtual` cluster if the test uses that fixture, and otherwise the real-time cluster `three`."""
    return request.getfixturevalue("virtual" if "virtual" in request.fixturenames else "three")  # type: ignore[no-any-return]


@pytest.fixture
def client(cluster: ThreeNodes) -> Client:
    """A client of the test's cluster."""
    return cluster.client
