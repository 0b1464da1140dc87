"""Fixtures that several tests of this package share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from raftplug_primitives import Primitives, Queue

from raftplug import Client
from raftplug.testing import ThreeNodes


@pytest.fixture(scope="module")
def three() -> Iterator[ThreeNodes]:
    """Three nodes that run the state machine "primitives"."""
    with ThreeNodes(Primitives) as three:
        assert len(Queue(three.client, "elected")) == 0  # The first test must not spend its timeouts on the election.
        yield three


@pytest.fixture
def client(three: ThreeNodes) -> Client:
    """A client of the three nodes."""
    return three.client
