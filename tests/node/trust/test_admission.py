"""Frames may be duplicated and reordered: each takes effect at most once, and no problem is reported."""

import random

import pytest

from raftplug.base.constants import REPLY, REQUEST
from raftplug.base.settings import Settings
from raftplug.errors import Overloaded
from raftplug.node.trust import incarnations
from raftplug.transport.memory import MemoryCluster
from raftplug.wire.cluster_key import cluster_keys
from raftplug.wire.frames import Sender, addressed, decode_frame
from support.world import IDS, World

KEYS = cluster_keys([random.Random(seed).randbytes(32).hex() for seed in (1, 2)])
ITEMS = [(1, REPLY, b"of no group that the node carries")]


@pytest.fixture
def world(core):
    world = World(core)
    world.elect()
    world.run(300)
    return world


def sender(world, nonce=1, key=None):
    return Sender(f"~c{nonce}", world.nodes["n1"].cluster_id, bytes(16), 0, nonce, key)


def is_admitted(world, frame):
    seen = []
    world.nodes["n1"].tap(lambda target, items: items, lambda *process: seen.append(process))
    world.nodes["n1"].receive(frame)
    return bool(seen)


def record(world, source, target):
    frames = []
    world.hub.drop = lambda *sent: frames.append(sent[2]) if sent[:2] == (source, target) else None
    return frames


def test_each_frame_is_accepted_exactly_once_despite_reordering_and_duplicates(world):
    world.restart("n1", keys=KEYS)
    chance, senders = random.Random(1), [sender(world, key=key) for key in KEYS]
    frames = [[each.encode("n1", ITEMS) for each in senders] for _ in range(1_500)]
    order = sorted(range(len(frames)), key=lambda number: number + chance.randrange(200))
    for place, number in enumerate(order):
        assert is_admitted(world, frames[number][0])
        assert not is_admitted(world, chance.choice(frames[order[chance.randint(0, place)]]))


def test_corrupt_or_misaddressed_frame_of_a_known_sender_is_refused(world):
    for keys in (KEYS, ()):
        world.restart("n1", keys=keys)
        client = sender(world, key=next(iter(keys), None))
        assert is_admitted(world, client.encode("n1", ITEMS))
        assert not is_admitted(world, client.encode("n2", ITEMS))
        frame = client.encode("n1", ITEMS)
        for at in range(len(frame)):
            assert not is_admitted(world, frame[:at])
            if keys:
                assert not is_admitted(world, frame[:at] + bytes([frame[at] ^ 128]) + frame[at + 1 :])
        assert is_admitted(world, frame)


def test_a_refused_request_never_takes_effect_through_a_duplicate(core):
    world = World(core, settings=Settings(max_pending=1))
    leader, client = world.elect(), world.client()
    assert world.result(world.ask(client, {"add": 1})) == 1
    frames, refused = record(world, "~client", leader), core.Future()
    world.stuck = {id: [] for id in IDS}
    blocking = world.propose(leader, {"add": 1})
    world.run(2)
    client.propose(core.encode({"add": 100}), refused, world.now + 50_000)
    with pytest.raises(Overloaded):
        world.result(refused)
    stuck, world.stuck = world.stuck, {}
    for (commit,) in stuck.values():
        commit()
    assert world.result(blocking) == 2
    for frame in reversed(frames):
        world.nodes[leader].receive(frame)
    world.run(50)
    assert frames
    assert world.machines[leader].value == 2


def test_full_duplicate_detection_table_evicts_an_inactive_client_and_then_refuses_its_frames(world, monkeypatch):
    monkeypatch.setattr(incarnations, "_CLIENTS_REMEMBERED", 2)
    active, silent, new = (sender(world, nonce) for nonce in (1, 2, 3))
    frames = [each.encode("n1", ITEMS) for each in (active, silent, active, new, active)]
    assert all(is_admitted(world, frame) for frame in frames)
    assert not any(is_admitted(world, frame) for frame in frames)
    assert world.driver("n1").status()["metrics"]["duplicates"] == 4  # The silent one has no window any more.
    assert not is_admitted(world, silent.encode("n1", ITEMS))


def test_late_frames_from_before_a_restart_are_refused_without_reporting_a_problem(world):
    frames = record(world, "n2", "n1")
    world.until(lambda: frames)
    old = decode_frame(frames[0])
    late = Sender("n2", old.cluster_id, old.directory_id, old.boot, old.nonce, None, old.sequence + 50)
    world.restart("n2")
    world.run(300)
    assert not is_admitted(world, late.encode("n1", ITEMS))
    assert world.driver("n1").status()["problems"] == []


def test_frames_refused_problem_clears_within_ten_seconds(world):
    world.nodes["n1"].receive(b"garbage")
    assert [each["code"] for each in world.driver("n1").status()["problem_details"]] == ["frames_refused"]
    world.run(9_000)
    status = world.driver("n1").status()
    assert (status["problems"], status["metrics"]["refused"]) == ([], {"a frame that is too short": 1})


def test_client_still_reaches_the_leader_after_a_stray_frame_from_another_run_of_that_node(world):
    leader, client = world.leader(), world.client()
    world.result(world.ask(client, {"add": 1}))
    identity, network = world.storages[leader].identity, MemoryCluster(world.hub, "~network")
    requests = record(world, "~client", leader)
    for boot, nonces in ((identity.boot - 1, [identity.nonce]), (identity.boot + 1, [7, identity.nonce])):
        other = Sender(leader, world.nodes[leader].cluster_id, identity.directory_id, boot, 7)
        network.send_message("~client", other.encode("~client", []))
        requests.clear()
        world.result(world.ask(client, {"add": 1}))
        items = [item for frame in requests for item in decode_frame(frame).items if item.kind == REQUEST]
        assert [addressed(item.body)[0] for item in items] == nonces


def test_a_cluster_works_without_problems_when_every_frame_is_doubled_and_delayed(core, monkeypatch, caplog):
    chance, delayed, send = random.Random(2), [], MemoryCluster.send_message
    monkeypatch.setattr(MemoryCluster, "send_message", lambda *arguments: delayed.extend([arguments] * 2))
    world = World(core)
    client, futures = world.client(), []
    for step in range(2_500):
        chance.shuffle(delayed)
        for _ in range(-(-len(delayed) // 4)):
            send(*delayed.pop())
        if 1_500 <= step < 1_800:
            futures.append(world.ask(client, {"add": 1}))
        world.run(1)
    assert sorted(future.result(0) for future in futures) == list(range(1, 301))
    for id in IDS:
        status = world.driver(id).status()
        assert (world.machines[id].value, status["problems"], status["metrics"]["refused"]) == (300, [], {})
        assert status["metrics"]["duplicates"] > 0
    assert "refused" not in caplog.text
