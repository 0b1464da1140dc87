"""Tests for the public API of `Node`: proposals, reads, futures, asyncio, and invalid arguments."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raftplug
from raftplug import errors
from raftplug.transport.embedded_server import EmbeddedServer
from support import servers
from support.ports import REFUSED_URL
from support.servers import inside
from support.waiting import wait_until

valkey_server = servers.valkey_server


class Counter(raftplug.StateMachine):
    def __init__(self) -> None:
        self.value = 0

    def apply_transition(self, transition: Any) -> Any:
        if transition["add"] is None:
            raise ValueError("nothing to add")
        self.value += transition["add"]
        return self.value

    def query(self, request: Any) -> Any:
        return self.value


@pytest.fixture
def node(valkey_server: EmbeddedServer, tmp_path: Path) -> Iterator[raftplug.Node]:
    """A cluster of one."""
    data_dir = tmp_path / "n1"
    options: Any = {"redis": valkey_server.url, "data_dir": data_dir, "state_machine": Counter(), "bootstrap": True}
    with raftplug.Node("n1", peers=["n1"], **options) as node:
        yield node


@pytest.fixture
def three(valkey_server: EmbeddedServer, tmp_path: Path) -> Iterator[SimpleNamespace]:
    """Three nodes in this process: `leader` and `follower`."""
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(
                raftplug.Node(
                    name,
                    peers=["n1", "n2", "n3"],
                    url=valkey_server.url,
                    data_dir=tmp_path / name,
                    state_machine=Counter(),
                    bootstrap=True,
                )
            )
            for name in ("n1", "n2", "n3")
        ]
        leader = wait_until(lambda: next((node for node in nodes if node.is_leader), None), "a leader")
        yield SimpleNamespace(leader=leader, follower=nodes[nodes.index(leader) - 1])


def test_a_future_can_be_waited_for_and_awaited(node: raftplug.Node) -> None:
    assert node.propose({"add": 1}).result(timeout=10) == 1

    async def add() -> list[Any]:
        first = node.propose({"add": 1})
        return [await first, *await asyncio.gather(*[_awaited(node.propose({"add": 1})) for _ in range(10)])]

    async def _awaited(future: raftplug.Future) -> Any:
        return await future

    assert asyncio.run(add()) == list(range(2, 13))


def test_future_result_without_a_timeout_returns_when_the_proposal_completes(node: raftplug.Node) -> None:
    results: list[int] = []
    thread = threading.Thread(target=lambda: results.append(node.propose({"add": 1}).result()), daemon=True)
    thread.start()
    thread.join(servers.PATIENCE_S)
    assert results == [1]


@pytest.mark.slow
def test_a_read_can_be_awaited_and_sees_the_write_before_it(three: SimpleNamespace) -> None:
    async def add(node: raftplug.Node) -> tuple[Any, Any]:
        total = await node.propose({"add": 1})
        return total, await node.read_async(lambda counter: counter.value)

    for node in (three.leader, three.follower):
        total, seen = asyncio.run(add(node))
        assert seen >= total


def test_propose_and_read_work_on_every_node(three: SimpleNamespace) -> None:
    assert three.follower.propose({"add": 2}).result(timeout=10) == 2
    assert three.leader.propose({"add": 2}).result(timeout=10) == 4
    for node in (three.leader, three.follower):
        assert node.read(lambda counter: counter.value) == 4
        assert node.read(None) == 4  # the machine's own query


@pytest.mark.slow
def test_transition_that_raises_fails_with_transition_failed_on_leader_and_follower(three: SimpleNamespace) -> None:
    for node in (three.leader, three.follower):
        with pytest.raises(errors.TransitionFailed, match="ValueError: nothing to add"):
            node.propose({"add": None}).result(timeout=10)


def test_query_that_raises_fails_with_query_failed_and_stops_no_node(node: raftplug.Node) -> None:
    with pytest.raises(errors.QueryFailed, match=r"^ZeroDivisionError: "):
        node.read(lambda counter: 1 // counter.value)
    assert node.propose({"add": 1}).result(timeout=10) == 1


def test_propose_rejects_an_unencodable_or_oversized_transition_immediately(node: raftplug.Node) -> None:
    with pytest.raises(errors.InvalidTransition):
        node.propose({"add": {1, 2}})
    with pytest.raises(errors.TooLarge):
        node.propose({"add": b"x" * (2 << 20)})
    assert node.propose({"add": 1}).result(timeout=10) == 1


def test_stop_completes_pending_proposals_and_later_ones_raise_unavailable(node: raftplug.Node) -> None:
    futures = [node.propose({"add": 1}) for _ in range(1000)]
    node.stop()
    for future in futures:
        error = future.exception(timeout=0)
        assert error is None or isinstance(error, (errors.OutcomeUnknown, errors.Unavailable))
    with pytest.raises(errors.Unavailable):
        node.propose({"add": 1})


@pytest.mark.slow
def test_a_node_that_was_restarted_has_its_state_with_and_without_bootstrap(
    node: raftplug.Node, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    for _ in range(10):
        node.propose({"add": 1}).result(timeout=10)
    node.stop()
    again: Any = {"redis": valkey_server.url, "data_dir": tmp_path / "n1", "state_machine": Counter()}
    with raftplug.Node("n1", peers=["n1"], bootstrap=True, **again) as restarted:
        assert restarted.read(lambda counter: counter.value, timeout=10) == 10
    again["state_machine"] = Counter()
    with raftplug.Node("n1", **again) as restarted:
        assert restarted.read(lambda counter: counter.value, timeout=10) == 10


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        ({"id": "n 1"}, "id 'n 1'"),
        ({"peers": ["n2", "n3"]}, "itself is missing"),
        ({"peers": ["n1", "n1"]}, "duplicate id"),
        ({"redis": None}, "give either url="),
        ({"data_dir": None}, "data directory"),
        ({"state_machine": None}, "state machine"),
        ({"group": "a/b"}, "group"),
    ],
)
def test_node_rejects_invalid_arguments_and_names_them(tmp_path: Path, arguments: dict[str, Any], why: str) -> None:
    given: dict[str, Any] = {
        "id": "n1",
        "peers": ["n1"],
        "redis": REFUSED_URL,
        "data_dir": tmp_path / "n1",
        "state_machine": Counter(),
        "bootstrap": True,
        **arguments,
    }
    with pytest.raises(errors.InvalidArgument, match=why):
        raftplug.Node(given.pop("id"), **given)
    assert not (tmp_path / "n1").exists()


@pytest.mark.slow
def test_memory_error_in_a_state_machine_stops_the_node_and_sets_failure(
    valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    class Exhausted(Counter):
        def apply_transition(self, transition: Any) -> Any:
            raise MemoryError("no memory")

    options: Any = {"redis": valkey_server.url, "data_dir": tmp_path / "n1", "state_machine": Exhausted()}
    node = raftplug.Node("n1", peers=["n1"], bootstrap=True, **options).start()
    error = node.propose({"add": 1}).exception(timeout=10)
    assert isinstance(error, errors.OutcomeUnknown)
    assert node.join(10)
    assert isinstance(node.failure, MemoryError)


def test_stop_fails_requests_that_are_waiting_for_a_quorum_with_unavailable(
    valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    options: Any = {"redis": valkey_server.url, "data_dir": tmp_path / "n1", "state_machine": Counter()}
    with raftplug.Node("n1", peers=["n1", "n2"], bootstrap=True, **options) as node:
        futures = [node.read_async(lambda counter: counter.value, timeout=60) for _ in range(10)]
        futures += [node.propose({"add": 1}, timeout=60)]
    assert all(isinstance(future.exception(timeout=0), errors.Unavailable) for future in futures)


@pytest.mark.slow
@pytest.mark.parametrize("whose", ["leader", "follower"])
def test_a_node_whose_disk_hangs_keeps_its_loop_running(
    three: SimpleNamespace, whose: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """test_fake_clock.py shows that no election follows."""
    node, other = (three.leader, three.follower) if whose == "leader" else (three.follower, three.leader)
    three.leader.propose({"add": 1}).result(timeout=10)
    hangs, goes_on = threading.Event(), threading.Event()
    commit = inside(node).storage.commit

    def hang(*arguments: Any) -> None:
        hangs.set()
        assert goes_on.wait(60)
        commit(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(inside(node).storage, "commit", hang)
        future = three.leader.propose({"add": 1}, timeout=60)
        try:
            assert hangs.wait(10)
            wait_until(lambda: inside(other).machines["default"].value == 2, "the others commit")
            assert node.status()["id"] == node.id, "its loop answers"
            assert inside(node).machines["default"].value < 2, "a node applies no more than its own disk has"
        finally:
            goes_on.set()
    assert future.result(timeout=10) == 2
    assert three.leader.propose({"add": 1}).result(timeout=10) == 3
    wait_until(lambda: node.status()["applied"] >= three.leader.status()["applied"], "its disk has caught up")
