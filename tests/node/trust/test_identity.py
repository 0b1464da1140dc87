"""Nodes trust only the latest incarnation (start) of a peer's data directory, even after they restart themselves."""

from __future__ import annotations

from typing import Any

import pytest

from raftplug.base.constants import DISPLACED
from raftplug.errors import WrongDirectory
from raftplug.storage.records import MemoryStorage
from raftplug.wire.frames import decode_frame
from support import groups as many_groups
from support.processes import PEERS

OLDER = "a frame of an older or copied data directory of 'n1'"


class World(many_groups.World):
    """Three nodes with one group.  `said` records every frame sent."""

    def __init__(self, core: Any) -> None:
        self.said: list[tuple[Any, Any, bytes]] = []
        super().__init__(core, groups=1)

    def _drop(self, source: Any, target: Any, message: bytes) -> bool:
        self.said.append((source, target, message))
        return super()._drop(source, target, message)

    def knows(self, id: str, other: str) -> tuple[int, int] | None:
        """Return the boot count and nonce of `other` that are stored on the disk of `id`."""
        found = [each for each in MemoryStorage(id, self.uuid, rows=self.copy(id)).heard if each.node == other]
        return (found[0].boot, found[0].nonce) if found else None

    def incarnation(self, id: str) -> tuple[int, int]:
        return self.storages[id].identity.boot, self.storages[id].identity.nonce


@pytest.fixture
def world(core: Any) -> World:
    world = World(core)
    world.elect()
    world.run(1_000)
    return world


def test_each_node_persists_the_latest_incarnation_of_its_peers(world: World) -> None:
    world.restart("n1")
    world.run(1_000)
    for id in ("n2", "n3"):
        assert world.knows(id, "n1") == world.incarnation("n1")
        assert world.incarnation("n1")[0] == 2
        assert world.knows(id, id) is None


@pytest.mark.slow_cases
def test_frames_of_a_restarted_node_are_not_refused_as_outdated(world: World) -> None:
    for _ in range(3):
        world.restart("n1")
        world.run(1_000)
    assert world.result(world.propose("n1", 1, group=world.names[0])) == 1
    assert all(OLDER not in world.nodes[id].refused for id in PEERS)


@pytest.mark.slow_cases
@pytest.mark.parametrize("restarted", [(), ("n2", "n3")])
def test_node_started_on_an_outdated_directory_stops_with_advice_to_run_members_replace(
    world: World, restarted: tuple[str, ...]
) -> None:
    older = world.copy("n1")
    for _ in range(2):
        world.restart("n1")
        world.run(1_000)
    for id in restarted:
        world.restart(id)
    world.restart("n1", older)
    assert world.incarnation("n1")[0] == 2  # One below the last that was heard.
    with pytest.raises(WrongDirectory, match="raftplug members replace n1 n1"):
        world.run(2_000)
    del world.nodes["n1"]
    assert any(OLDER in loop.refused for loop in world.nodes.values())
    world.run(3_000)
    assert world.result(world.propose("n2", 1, group=world.names[0])) == 1


@pytest.mark.slow_cases
@pytest.mark.parametrize("restarted", [(), ("n2", "n3")])
def test_original_node_stops_when_a_copy_of_its_directory_is_started(world: World, restarted: tuple[str, ...]) -> None:
    original = world.nodes["n1"]
    world.restart("n1", world.copy("n1"))
    world.run(1_000)
    for id in restarted:
        world.restart(id)
    original.cluster.receive_messages = SameInbox(world.said).receive_messages
    world.nodes["the original"] = original
    with pytest.raises(WrongDirectory, match="or a copy"):
        world.run(2_000)
    del world.nodes["the original"]
    world.run(1_000)
    assert world.result(world.propose("n1", 1, group=world.names[0])) == 1


def test_copied_directory_with_the_same_boot_count_as_the_original_is_refused(world: World) -> None:
    copy = world.copy("n1")
    world.restart("n1")
    world.run(1_000)
    boot = world.incarnation("n1")[0]
    world.restart("n1", copy)
    assert world.incarnation("n1")[0] == boot
    with pytest.raises(WrongDirectory, match="or a copy"):
        world.run(2_000)
    assert any(OLDER in world.nodes[id].refused for id in ("n2", "n3"))


class SameInbox:
    """The inbox of n1 for a second process: with Redis, both processes read every message."""

    def __init__(self, said: list[tuple[Any, Any, bytes]]) -> None:
        self.said, self.read = said, len(said)

    def receive_messages(self) -> list[bytes]:
        new, self.read = self.said[self.read :], len(self.said)
        return [message for _, target, message in new if target == "n1"]


@pytest.mark.slow_cases
def test_replayed_frames_of_an_earlier_incarnation_are_refused_and_stop_no_node(world: World) -> None:
    before = [message for source, target, message in world.said if (source, target) == ("n1", "n2")]
    world.restart("n1")
    world.run(1_000)
    for restart in (False, True):
        if restart:
            world.restart("n2")
        refused = world.nodes["n2"].refused.get(OLDER, 0)
        for message in before[-10:]:
            world.nodes["n2"].receive(message)
        assert world.nodes["n2"].refused[OLDER] == refused + len(before[-10:])
        world.run(1_000)  # n2 answers them all, and n1 does not stop.
    assert world.result(world.propose("n1", 1, group=world.names[0])) == 1


def test_frame_from_a_peers_previous_run_is_answered_with_one_notice_that_the_run_was_replaced(world: World) -> None:
    old = [message for source, target, message in world.said if (source, target) == ("n1", "n2")][-1]
    world.restart("n1")
    world.run(1_000)
    world.said.clear()
    world.nodes["n2"].receive(old)
    world.run(1)
    frame = decode_frame(old)
    answers = [
        decode_frame(message).items for source, target, message in world.said if (source, target) == ("n2", "n1")
    ]
    bodies = [item.body for items in answers for item in items if item.kind == DISPLACED]
    assert bodies == [frame.directory_id + frame.nonce.to_bytes(8, "little")]


@pytest.mark.slow_cases
def test_outdated_directory_is_refused_even_with_a_higher_boot_count(world: World) -> None:
    """A boot counter alone would be overtaken if a supervisor restarted the node repeatedly while Redis is down."""
    older = world.copy("n1")
    for _ in range(3):
        world.restart("n1")
        world.run(1_000)
    for _ in range(10):
        older_storage = MemoryStorage("n1", world.uuid, rows=older)
    assert older_storage.identity.boot > world.incarnation("n1")[0]
    world.restart("n1", older)
    with pytest.raises(WrongDirectory, match="raftplug members replace n1 n1"):
        world.run(2_000)
    assert any(OLDER in loop.refused for loop in world.nodes.values())


@pytest.mark.slow
def test_outdated_directory_is_refused_even_after_more_restarts_than_one_frame_can_list(world: World) -> None:
    older = world.copy("n1")
    for _ in range(3):
        world.restart("n1")
        world.run(1_000)
    for _ in range(150):  # More boots than a first frame can list.
        MemoryStorage("n1", world.uuid, rows=older)
    world.cut.add(world.leader(world.names[0]))  # The answer to the other one is all that its frame holds.
    world.restart("n1", older)
    with pytest.raises(WrongDirectory, match="raftplug members replace n1 n1"):
        world.run(2_000)


@pytest.mark.slow
def test_node_that_restarted_many_times_during_a_partition_is_trusted_afterwards(world: World) -> None:
    world.cut.add("n1")
    for _ in range(150):
        for id in PEERS:
            world.restart(id)
        world.run(1)
    world.run(100)
    world.cut.clear()
    world.run(3_000)
    for id in PEERS:
        assert all(world.knows(id, other) == world.incarnation(other) for other in PEERS if other != id)
    assert world.result(world.propose("n1", 1, group=world.names[0])) == 1


@pytest.mark.slow_cases
def test_two_nodes_that_refuse_each_other_do_not_exchange_messages_endlessly(world: World) -> None:
    """Each node's directory is older than the incarnation that the other node has seen."""
    older = {id: world.copy(id) for id in ("n1", "n2")}
    for id in ("n1", "n2", "n1", "n2"):
        world.restart(id)
        world.run(300)
    world.cut.add("n3")
    known = {id: world.storages[id].heard for id in older}
    for id, rows in older.items():
        stored = MemoryStorage(id, world.uuid, rows=rows)
        stored.commit([], known[id])
        world.restart(id, rows)
    world.said.clear()
    with pytest.raises(WrongDirectory):
        world.run(2_000)
    assert len([each for each in world.said if "n3" not in each]) < 20


def test_follower_that_lost_acknowledged_entries_is_reported_and_stops(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    """Its disk is rolled back.  To its peers that looks like a restart, and the leader would not resend the entries."""
    group = world.names[0]
    leader = world.leader(group)
    assert leader is not None
    follower = next(id for id in PEERS if id != leader)
    world.run(200)
    older = world.copy(follower)
    for _ in range(5):
        world.result(world.propose(leader, 1, group=group))
    world.run(200)
    acknowledged = world.driver(leader, group).raft.progress[follower].match
    world.restart(follower, older)
    with pytest.raises(WrongDirectory, match=r"may lack entries that \w+ has acknowledged"):
        world.run(3_000)
    assert ("raftplug_lost_entries", {"replica": follower, "acknowledged": acknowledged}) in [
        (name, {key: each[key] for key in ("replica", "acknowledged") if key in each}) for name, each in world.events
    ]
    text = f"{follower} has lost entries that it had acknowledged, up to {acknowledged}"
    (problem,) = (each for each in world.driver(leader, group).status()["problems"] if text in each)
    assert f"raftplug members replace {follower} {follower}" in problem
    assert any(text in record.getMessage() and record.levelname == "ERROR" for record in caplog.records)
    del world.nodes[follower]
    assert world.result(world.propose(leader, 1, group=group)) is not None
