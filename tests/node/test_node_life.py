"""Starting and stopping a `Node`: pending requests, subscriptions, leadership and the data directory's lock."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftplug import Node, Settings, StateMachine
from raftplug.errors import InvalidArgument, OutcomeUnknown, Overloaded, Unavailable
from raftplug.testing import VirtualCluster
from raftplug.transport.memory import MemoryCluster, MemoryHub
from support.servers import inside

pytestmark = pytest.mark.process

PATIENCE_S = 30.0


class Sum(StateMachine):
    def __init__(self) -> None:
        self.value = 0

    def apply_transition(self, transition: Any) -> Any:
        self.value += transition
        return self.value


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Node]]:
    """Return a function that starts a node with an in-memory transport and a real data directory."""
    hub, nodes = MemoryHub(), list[Node]()

    def start_node(id: str = "n1", peers: tuple[str, ...] = ("n1",), **more: Any) -> Node:
        given = {"state_machine": Sum(), "bootstrap": True, "data_dir": tmp_path / id, **more}
        node = Node(id, peers=peers, cluster=MemoryCluster(hub, id), **given)
        nodes.append(node)
        return node.start()

    yield start_node
    for node in nodes:
        node.stop()


def test_requests_beyond_max_pending_raise_overloaded_while_the_loop_is_blocked(start: Callable[..., Node]) -> None:
    node = start(settings=Settings(max_pending=10))
    assert node.propose(1, timeout=PATIENCE_S).result(PATIENCE_S) == 1
    held, release = threading.Event(), threading.Event()
    loop = inside(node).loop

    def hold() -> None:
        loop._executors.commit(lambda: None, lambda _: held.set())  # Earlier disk jobs have queued their calls.
        release.wait(PATIENCE_S)

    loop.call(None, hold)
    assert held.wait(PATIENCE_S)
    room = 10 - len(loop.calls)
    futures = [node.propose(1, timeout=PATIENCE_S) for _ in range(room)]
    for ask in (lambda: node.propose(1), lambda: node.read_async(lambda machine: machine.value)):
        with pytest.raises(Overloaded):
            ask()
    release.set()
    assert [future.result(PATIENCE_S) for future in futures] == list(range(2, 2 + room))


def test_stop_ends_all_pending_futures_and_subscriptions(start: Callable[..., Node]) -> None:
    """The node has no quorum, so no request completes before the stop."""
    node = start(peers=("n1", "n2"))
    events = node.subscribe()
    seen = threading.Thread(target=lambda: list(events), daemon=True)
    seen.start()
    futures = [node.propose(1, timeout=600), node.read_async(lambda machine: machine.value, timeout=600)]
    node.stop()
    assert all(future.done() for future in futures)
    assert all(isinstance(future.exception(0), (OutcomeUnknown, Unavailable)) for future in futures)
    assert events.is_closed()
    seen.join(PATIENCE_S)
    assert not seen.is_alive()


def test_node_failure_ends_all_pending_futures_and_subscriptions(start: Callable[..., Node]) -> None:
    proposed = threading.Event()

    class Exhausted(Sum):
        def apply_transition(self, transition: Any) -> Any:
            proposed.wait(PATIENCE_S)
            raise MemoryError("no memory")

    node = start(state_machine=Exhausted())
    events = node.subscribe("leader_changed")
    seen = threading.Thread(target=lambda: list(events), daemon=True)
    seen.start()
    futures = [node.propose(1, timeout=600) for _ in range(3)]
    proposed.set()
    assert all(isinstance(future.exception(PATIENCE_S), (OutcomeUnknown, Unavailable)) for future in futures)
    seen.join(PATIENCE_S)
    assert not seen.is_alive(), "nobody stops or joins the node"
    assert node.join(PATIENCE_S)
    assert isinstance(node.failure, MemoryError)
    with pytest.raises(Unavailable, match="no memory"):
        node.propose(1)


def test_leader_transfers_leadership_before_stop_returns() -> None:
    with VirtualCluster(Sum) as cluster:
        assert cluster.client.propose(1) == 1
        leader = cluster.client.status()["leader"]
        cluster.nodes.pop(leader).stop()
        assert any(node.leader not in (None, leader) for node in cluster.nodes.values())


def test_refused_start_releases_the_data_directory(start: Callable[..., Node]) -> None:
    start().stop()
    with pytest.raises(InvalidArgument, match="no group 'other'"):
        start(group="other", bootstrap=False)
    assert start(bootstrap=False).propose(1, timeout=PATIENCE_S).result(PATIENCE_S) == 1
