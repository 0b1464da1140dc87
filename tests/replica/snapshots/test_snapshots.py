"""Tests for the snapshot format, piecewise snapshot downloads, and state machines with their own storage.

Whatever happens to the pieces in transit, the installed snapshot must equal the original.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftplug import codec
from raftplug import core as chosen_core
from raftplug.base.constants import OK, PIECE, PIECE_REQUEST, SESSION_OPEN, SESSION_TRANSITION, SNAPSHOT, UNKNOWN
from raftplug.base.operations import Administer, MakeSnapshot, Operation, ReadIndex
from raftplug.base.settings import Settings
from raftplug.client.download import Download
from raftplug.client.loop import ClientLoop
from raftplug.core import Future, Sessions, encode_open, encode_transition
from raftplug.errors import InvalidTransition, MalformedMessage, OutcomeUnknown, WrongDirectory
from raftplug.replica.apply.applier import Applier
from raftplug.replica.apply.machine_snapshots import MachineSnapshots
from raftplug.replica.apply.results import Results
from raftplug.replica.snapshots import snapshots
from raftplug.runtime.threads import run_here
from raftplug.storage import snapshot_format, snapshot_transfer
from raftplug.storage.interface import StoredGroup, StoredSnapshot
from raftplug.storage.snapshot_format import PLAIN, STREAM, Reader, SnapshotBuilder
from raftplug.storage.snapshot_transfer import SnapshotDownload
from support.world import GROUP, IDS, Counter, World

PIECE_BYTES = 50
SMALL = Settings(snapshot_entries=10, keep_entries=0, snapshot_piece_bytes=PIECE_BYTES, snapshot_window_bytes=150)

PLAIN_DATA = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 63), (1 << 64) - 1) | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text() | st.integers(0, 9), inner),
    max_leaves=30,
)


def made(
    data: bytes, piece_bytes: int = 10, place: tuple[int, int, int] = (7, 2, 99)
) -> tuple[StoredSnapshot, list[bytes]]:
    """A snapshot of these bytes, and its pieces."""
    making = SnapshotBuilder(*place, 0, iter([data]), piece_bytes)
    pieces = []
    while (piece := making.next()) is not None:
        pieces.append(piece.data)
    return making.made(), pieces


# ------------------------------------------------------------------------------------------------------------ the bytes


@pytest.mark.slow
@given(PLAIN_DATA)
def test_encode_in_parts_yields_the_same_bytes_as_encode(value: Any) -> None:
    assert b"".join(codec.encode_in_parts(value)) == codec.encode(value)


@pytest.mark.parametrize("value", [(1, 2), {1.5: 1}, 1 << 64, "\ud800", [object()], {"a": {"b": {1, 2}}}])
def test_encode_in_parts_rejects_values_that_are_not_plain_data(value: Any) -> None:
    with pytest.raises(InvalidTransition):
        list(codec.encode_in_parts(value))


@pytest.mark.slow
@given(PLAIN_DATA, st.lists(st.binary(max_size=40)), st.integers(1, 50))
def test_snapshot_reads_back_unchanged_for_any_piece_size(data: Any, parts: list[bytes], piece_bytes: int) -> None:
    configuration, sessions = [["n1"], [], [], [], {}], [0, [], []]
    for kind, machine in ((PLAIN, codec.encode_in_parts(data)), (STREAM, iter(parts))):
        stream = snapshot_format.contents(configuration, sessions, kind, machine)
        making = SnapshotBuilder(7, 2, 99, 0, stream, piece_bytes)
        pieces = []
        while (piece := making.next()) is not None:
            assert piece.number == len(pieces)
            pieces.append(piece.data)
        snapshot = making.made()
        assert {len(piece) for piece in pieces[:-1]} <= {piece_bytes}
        assert list(snapshot_format.verify(snapshot, pieces)) == pieces
        reader = Reader(snapshot, pieces.__getitem__)
        assert (reader.kind, reader.configuration) == (kind, configuration)
        assert reader.sessions.snapshot() == sessions
        if kind == PLAIN:
            assert codec.encode(reader.data()) == codec.encode(data)
        else:
            assert b"".join(reader.stream()) == b"".join(parts)


def test_snapshot_digest_covers_the_index_term_and_log_checksum() -> None:
    digests = {made(b"state", place=place)[0].digest for place in ((7, 2, 99), (8, 2, 99), (7, 3, 99), (7, 2, 98))}
    assert len(digests) == 4


@pytest.mark.parametrize("damage", ["flipped", "missing", "repeated", "exchanged"])
def test_verify_detects_corrupted_missing_repeated_or_swapped_pieces(damage: str) -> None:
    snapshot, pieces = made(bytes(range(50)))
    if damage == "flipped":
        pieces[2] = bytes([pieces[2][0] ^ 1]) + pieces[2][1:]
    elif damage == "missing":
        del pieces[3]
    elif damage == "repeated":
        pieces.append(pieces[0])
    else:
        pieces[0], pieces[1] = pieces[1], pieces[0]
    with pytest.raises(MalformedMessage, match="digest of the snapshot at index 7 is wrong"):
        list(snapshot_format.verify(snapshot, pieces))


@pytest.mark.parametrize(
    "change",
    [
        {"index": 0},
        {"index": 1 << 63},
        {"checksum": 1 << 32},
        {"size": 0},
        {"count": 0},
        {"count": 51},
        {"size": 6 << 20},
        {"digest": b"short"},
    ],
)
def test_snapshot_offer_with_impossible_fields_is_rejected(change: dict[str, Any]) -> None:
    good = {"index": 7, "term": 2, "checksum": 99, "size": 50, "count": 5, "digest": bytes(32)}
    snapshot_format.checked(StoredSnapshot(**good))
    with pytest.raises(MalformedMessage):
        snapshot_format.checked(StoredSnapshot(**{**good, **change}))


@pytest.mark.slow
@given(st.binary(max_size=80))
def test_decode_piece_rejects_random_bytes(body: bytes) -> None:
    with pytest.raises(MalformedMessage):
        snapshot_transfer.decode_piece(body)


# ------------------------------------------------------------------------------------------------------------ the fetch


@settings(max_examples=60)
@given(st.integers(0, 10_000), st.integers(1, 60), st.integers(1, 200))
def test_download_stores_each_piece_once_in_order_despite_loss_duplication_and_delay(
    seed: int, count: int, window: int
) -> None:
    chance, patience = random.Random(seed), 100
    snapshot, pieces = made(bytes(index % 251 for index in range(10 * count)))
    fetch = SnapshotDownload(snapshot, "n2", 0, window, patience)
    stored: list[bytes] = []
    on_their_way: list[tuple[int, int]] = []
    now = 0
    while not fetch.is_complete():
        assert now < 1_000_000, "it ends"
        for number in fetch.wanted(now):
            assert len(stored) <= number < len(stored) + max(1, window // 10), "no more than the window holds"
            for _ in range(chance.choice((0, 1, 1, 1, 2))):  # Lost, or duplicated …
                on_their_way.append((now + chance.randint(1, 150), number))  # … or late, or reordered.
        now = min([at for at, _ in on_their_way] + [fetch.deadline()])
        for at, number in sorted(on_their_way):
            if at <= now:
                fetch.take(number, pieces[number], now)
        on_their_way = [each for each in on_their_way if each[0] > now]
        for piece in fetch.storable():
            assert piece.number == len(stored)
            stored.append(piece.data)
    assert stored == pieces


def test_download_keeps_an_out_of_order_piece_when_it_switches_source() -> None:
    """Simulator seeds 7036 and 7303: the early piece was lost, and the following pieces took its place."""
    snapshot = StoredSnapshot(20, 2, 7, 6, 3, bytes(32), slot=4)
    fetch = SnapshotDownload(snapshot, "n1", 0, 1_000, 500)
    assert fetch.wanted(0) == [0, 1, 2]
    fetch.take(1, b"cd", 1)
    assert fetch.storable() == []
    fetch.turn_to("n2")
    assert fetch.wanted(600) == [0, 2]
    fetch.take(0, b"ab", 601)
    assert [(piece.number, piece.data) for piece in fetch.storable()] == [(0, b"ab"), (1, b"cd")]
    fetch.take(2, b"ef", 602)
    assert [(piece.number, piece.data) for piece in fetch.storable()] == [(2, b"ef")]
    assert fetch.is_complete()


def test_download_asks_the_new_source_after_the_first_no_longer_has_the_snapshot() -> None:
    snapshot, pieces = made(bytes(100))
    fetch = SnapshotDownload(snapshot, "n1", 0, 20, 500)
    assert fetch.wanted(0) == [0, 1]
    fetch.take(0, None, 1)
    assert fetch.gone and fetch.wanted(2) == [] and fetch.is_silent(2, 1_000)
    fetch.turn_to("n2")
    assert fetch.wanted(3) == [0, 1] and not fetch.is_silent(3, 1_000)
    fetch.take(0, pieces[0], 4)
    assert [piece.data for piece in fetch.storable()] == pieces[:1]


def test_no_snapshot_is_made_while_the_previous_and_current_ones_are_both_being_downloaded() -> None:
    """A third snapshot would delete the first while a member is still downloading it."""
    first, second = (StoredSnapshot(index, 1, 7, 6, 3, bytes([index]) * 32, slot=index) for index in (10, 20))
    stored = StoredGroup(1, None, first, [], 11)
    kept = snapshots.Snapshots(
        stored=stored, settings=SMALL, send=lambda target, kind, body: None, read=lambda slot, number: b"ab"
    )
    kept.on_request("n2", snapshot_transfer.encode_request(first, 0), 1)
    assert kept.may_make(2)
    kept.adopt(second, 3)
    kept.on_request("n3", snapshot_transfer.encode_request(second, 0), 4)
    assert not kept.may_make(5)
    later = kept.deadline()
    kept.tick(later)
    assert kept.may_make(later)


def test_download_ignores_unrequested_and_duplicate_pieces() -> None:
    snapshot, pieces = made(bytes(100))
    fetch = SnapshotDownload(snapshot, "n2", 0, 20, 100)
    assert fetch.wanted(0) == [0, 1]
    for number in (5, 9, 10, 1 << 31):
        fetch.take(number, b"forged", 1)
        fetch.take(number, None, 1)
    assert not fetch.gone and fetch.storable() == []
    fetch.take(1, pieces[1], 2)
    fetch.take(1, b"another", 2)
    fetch.take(0, pieces[0], 2)
    assert [piece.data for piece in fetch.storable()] == pieces[:2]


# ---------------------------------------------------------------------------------------------------- between the nodes


class Traffic:
    """Intercepts the nodes' messages, may drop or change them, and records the piece requests."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.asked: list[tuple[str, Any, int]] = []  # Requester, source, piece number.
        self.lose: Any = lambda source, target, kind, body: False
        self.change: Any = lambda source, kind, body: body
        for id in IDS:
            self.watch(id)

    def watch(self, id: str) -> None:
        def around(send: Any) -> Any:
            def say(target: Any, kind: int, body: bytes) -> None:
                if kind == PIECE_REQUEST:
                    self.asked.append((id, target, int.from_bytes(body[32:], "little")))
                if not self.lose(id, target, kind, body):
                    send(target, kind, self.change(id, kind, body))

            return say

        self.world.driver(id).tap(sent=around)

    def numbers(self, id: str) -> list[int]:
        return [number for asker, _, number in self.asked if asker == id]


def behind(core: Any, limits: Settings = SMALL, machine: type[Counter] = Counter) -> tuple[World, Traffic, str, str]:
    """Return a world, its traffic, its leader, and a follower that needs a snapshot of about twenty pieces."""
    world = World(core, settings=limits, machine=machine)
    traffic = Traffic(world)
    leader = world.elect()
    lagging = next(id for id in IDS if id != leader)
    world.cut.add(lagging)
    for number in range(50):
        world.result(world.propose(leader, {"add": 1, "tag": f"tag number {number:10}"}))
    world.cut.clear()
    return world, traffic, leader, lagging


def snapshots_of(world: World, id: str) -> snapshots.Snapshots:
    found: snapshots.Snapshots = world.nodes[id].drivers[GROUP].snapshots
    return found


def download_of(world: World, id: str) -> snapshot_transfer.SnapshotDownload | None:
    found: snapshot_transfer.SnapshotDownload | None = world.nodes[id].drivers[GROUP].installer.download
    return found


def in_the_middle(world: World, id: str) -> snapshot_transfer.SnapshotDownload:
    """Run until `id` has downloaded some of the pieces, but not all."""

    def some() -> bool:
        fetch = download_of(world, id)
        return fetch is not None and 5 <= fetch.have < fetch.snapshot.count

    world.until(some)
    fetch = download_of(world, id)
    assert fetch is not None
    return fetch


def caught_up(world: World, id: str) -> None:
    most = max(len(machine.executed) for machine in world.machines.values())
    world.until(lambda: len(world.machines[id].executed) >= most, 30_000)
    assert len({tuple(machine.executed[:most]) for machine in world.machines.values()}) == 1


def nothing_is_left(world: World, *ids: str) -> None:
    """Assert that each disk holds its snapshot, and no piece of any other snapshot."""
    for id in ids:
        stored = world.storages[id].load(GROUP)
        assert stored is not None and stored.snapshot is not None
        assert (stored.leftovers, stored.incoming) == ((), None)


def kinds(world: World, id: str) -> list[str]:
    return [each["kind"] for name, each in world.events if name == "raftplug_snapshot" and each["node"] == id]


@pytest.mark.slow_cases
def test_lagging_follower_requests_each_snapshot_piece_once_and_in_order(core: Any) -> None:
    world, traffic, _, lagging = behind(core)
    caught_up(world, lagging)
    numbers = traffic.numbers(lagging)
    assert numbers == list(range(len(numbers))) and len(numbers) > 15
    assert kinds(world, lagging)[-1] == "installed"


@pytest.mark.slow_cases
def test_lost_pieces_are_asked_for_again(core: Any) -> None:
    world, traffic, _, lagging = behind(core)
    to_lose = [(PIECE_REQUEST, 0), (PIECE, 3), (PIECE_REQUEST, 7), (PIECE, 7), (PIECE, 7), (PIECE, 8), (PIECE, 15)]

    def lose(source: Any, target: Any, kind: int, body: bytes) -> bool:
        is_lost = (item := (kind, int.from_bytes(body[32:36], "little"))) in to_lose
        if is_lost:
            to_lose.remove(item)
        return is_lost

    traffic.lose = lose
    caught_up(world, lagging)
    assert not to_lose and len(traffic.numbers(lagging)) > len(set(traffic.numbers(lagging)))


@pytest.mark.slow
def test_corrupted_piece_is_dropped_and_the_download_still_completes(core: Any) -> None:
    world, traffic, _, lagging = behind(core)
    chance = random.Random(5)

    def change(source: str, kind: int, body: bytes) -> bytes:
        return body[:-1] + bytes([body[-1] ^ 1]) if kind == PIECE and chance.random() < 0.3 else body

    traffic.change = change
    caught_up(world, lagging)
    assert "refused" not in kinds(world, lagging)
    assert any("damaged snapshot piece" in reason for reason in world.nodes[lagging].refused)


@pytest.mark.slow
def test_downloaded_snapshot_with_a_wrong_digest_is_refused_and_downloaded_again(core: Any) -> None:
    world, traffic, _, lagging = behind(core)
    forged: list[int] = []

    def change(source: str, kind: int, body: bytes) -> bytes:
        if kind != PIECE or forged:
            return body
        found, number, data = snapshot_transfer.decode_piece(body)
        if number != 7 or data is None:
            return body
        forged.append(number)
        return snapshot_transfer.encode_piece(found, number, bytes(len(data)))

    traffic.change = change
    before = list(world.machines[lagging].executed)
    world.until(lambda: "refused" in kinds(world, lagging))
    assert forged and world.machines[lagging].executed == before, "the machine has seen nothing of it"
    caught_up(world, lagging)
    assert kinds(world, lagging)[-2:] == ["refused", "installed"]
    world.run(1_000)
    nothing_is_left(world, lagging)


@pytest.mark.slow
def test_download_resumes_where_it_stopped_after_a_restart(core: Any) -> None:
    world, traffic, _, lagging = behind(core)
    have = in_the_middle(world, lagging).have
    traffic.asked.clear()
    world.boot(lagging)
    traffic.watch(lagging)
    caught_up(world, lagging)
    assert min(traffic.numbers(lagging)) >= have, "what was stored is not asked for again"


@pytest.mark.slow
def test_download_completed_just_before_a_crash_is_installed_after_the_restart(core: Any) -> None:
    """The node writes nothing else to its disk, so no other write triggers the installation."""
    world, _, leader, lagging = behind(core)
    fetch = in_the_middle(world, lagging)
    jobs = world.stuck[lagging] = []
    while not (jobs and fetch.is_complete()):
        while jobs:
            jobs.pop()()
        world.run(1)
    jobs.pop()()  # The last pieces are durable, but the node crashes before it is notified.
    del world.stuck[lagging]
    stored = world.storages[lagging].load(GROUP)
    assert stored is not None and stored.incoming is not None
    assert stored.incoming.have == stored.incoming.snapshot.count
    world.boot(lagging)
    most = len(world.machines[leader].executed)
    world.until(lambda: len(world.machines[lagging].executed) == most, 3_000)


@pytest.mark.slow_cases
def test_download_continues_from_its_source_when_a_new_leader_offers_a_snapshot(core: Any) -> None:
    world, traffic, old, lagging = behind(core)
    fetch = in_the_middle(world, lagging)
    new = next(id for id in IDS if id not in (old, lagging))
    world.nodes[old].drivers[GROUP].raft.transfer(new)
    offers: list[Any] = []

    def lose(source: str, target: Any, kind: int, body: bytes) -> bool:
        if kind == SNAPSHOT and source == new:
            offers.append(target)
        return kind == PIECE_REQUEST and not offers  # Stall until the new leader offers its snapshot.

    traffic.lose = lose
    world.until(lambda: bool(offers))
    assert download_of(world, lagging) is fetch and fetch.source == old
    caught_up(world, lagging)
    assert {whom for who, whom, _ in traffic.asked if who == lagging} == {old}


@pytest.mark.slow
def test_slow_download_is_not_restarted_by_offers_of_newer_snapshots(core: Any) -> None:
    """A fast leader must not keep a slow follower from ever catching up."""
    world, traffic, leader, lagging = behind(core)
    fetch = in_the_middle(world, lagging)
    offered: set[int] = set()
    given: list[int] = [world.now]

    def lose(source: str, target: Any, kind: int, body: bytes) -> bool:
        if kind == SNAPSHOT and target == lagging:
            offered.add(core.Message.decode(body).index)
        if kind == PIECE_REQUEST and world.now - given[-1] > 700_000:
            given.append(world.now)  # One piece now and then.
            return False
        return kind == PIECE_REQUEST

    traffic.lose = lose
    for number in range(70):
        world.propose(leader, {"add": 1, "tag": f"more {number}"})
        world.run(50)
        assert download_of(world, lagging) is fetch
    assert offered - {fetch.snapshot.index}, "another one was offered meanwhile"
    traffic.lose = lambda source, target, kind, body: False
    caught_up(world, lagging)


@pytest.mark.slow
def test_download_switches_to_the_new_leader_when_the_old_leader_is_dead(core: Any) -> None:
    world, traffic, old, lagging = behind(core)
    in_the_middle(world, lagging)
    world.cut.add(old)
    most = world.machines[old].executed
    world.until(lambda: world.machines[lagging].executed == most, 30_000)
    assert {whom for who, whom, _ in traffic.asked if who == lagging} == set(IDS) - {lagging}


@pytest.mark.slow
def test_leader_keeps_a_snapshot_and_the_following_log_while_it_is_being_downloaded(core: Any) -> None:
    world, traffic, leader, lagging = behind(core)
    fetch = in_the_middle(world, lagging)
    traffic.lose = lambda source, target, kind, body: kind == PIECE_REQUEST and world.random.random() < 0.6
    for number in range(60):  # Enough for several snapshots: the leader makes one, and waits with the next.
        world.result(world.propose(leader, {"add": 1, "tag": f"more {number}"}))
    kept = snapshots_of(world, leader)
    assert kept.current is not None and kept.current.index > fetch.snapshot.index
    previous = kept.inspect().previous
    assert previous is not None and previous.digest == fetch.snapshot.digest
    assert world.raft(leader).log.base_index <= fetch.snapshot.index
    traffic.lose = lambda source, target, kind, body: False
    caught_up(world, lagging)
    assert [each for each in kinds(world, lagging) if each == "installed"] == ["installed"], "one was enough"
    world.run(15_000)
    assert snapshots_of(world, leader).inspect().previous is None, "it is kept no longer than somebody needs it"
    world.run(1_000)
    nothing_is_left(world, *IDS)


@pytest.mark.slow
def test_superseded_snapshots_leave_no_pieces_on_any_disk(core: Any) -> None:
    world, _, leader, lagging = behind(core)
    caught_up(world, lagging)
    world.run(15_000)
    for number in range(100):
        world.result(world.propose(leader, {"add": 1, "tag": f"more {number}"}))
    world.run(1_000)
    nothing_is_left(world, *IDS)


@pytest.mark.slow
def test_snapshot_is_not_loaded_while_a_newer_one_replaces_it(core: Any) -> None:
    """A new node defers loading its first snapshot, which does not list it.  Its machine is slow to load the second."""
    world, jobs = World(core, settings=SMALL), []
    leader = world.elect()
    tags = [f"tag number {number:10}" for number in range(50)]  # Long enough for the state to fill separate pieces.
    for tag in tags[:25]:
        world.result(world.propose(leader, {"add": 1, "tag": tag}))
    world.make("n4")
    world.boot("n4", apply=lambda job, done: jobs.append((job, done)))
    driver = world.nodes["n4"].drivers[GROUP]
    world.client().requester.ask(
        Administer("add", ["n4"], world.raft(leader).configuration_index), Future(), world.now + 60_000_000
    )
    world.until(lambda: driver.inspect().loading is not None)
    first = driver.inspect().loading
    assert driver.is_witness is None
    world.cut.add("n4")
    world.boot(leader)  # The leader had kept the log after that snapshot for the new node.
    leader = world.elect()
    for tag in tags[25:]:
        world.result(world.propose(leader, {"add": 1, "tag": tag}))
    world.cut.clear()

    def is_gone() -> bool:
        stored = world.storages["n4"].load(GROUP)
        assert stored is not None and stored.snapshot is not None
        return stored.snapshot.index > first.index and not stored.leftovers

    world.until(is_gone)

    def has_all() -> bool:
        while jobs:
            job, done = jobs.pop(0)
            run_here(job, lambda error: world.nodes["n4"].call(None, done, error))  # noqa: B023
        return world.machines["n4"].value == 50

    world.until(has_all)
    assert world.machines["n4"].executed == tags
    assert driver.damage.findings == 0  # A load from deleted pieces would be repaired as damage.


class Slow(Counter):
    """Takes two milliseconds to stream each part."""

    world: Any = None

    def stream_snapshot(self, last_included_index: int, last_included_term: int) -> Iterator[bytes]:
        captured = codec.encode([self.value, self.executed[:]])

        def part(at: int) -> bytes:
            self.world.now += 2_000
            return captured[at : at + 20]

        return map(part, range(0, len(captured), 20))

    def load_snapshot(self, last_included_index: int, last_included_term: int, pieces: Iterator[bytes]) -> None:
        self.value, self.executed = codec.decode(b"".join(pieces))


@pytest.mark.slow
def test_unfinished_snapshot_superseded_by_a_download_leaves_no_pieces_on_disk(core: Any) -> None:
    world = Slow.world = World(core, settings=SMALL, machine=Slow)
    leader = world.elect()
    lagging = next(id for id in IDS if id != leader)

    def write(count: int) -> None:
        for number in range(count):
            world.result(world.propose(leader, {"add": 1, "tag": f"tag number {number:10}"}))

    write(8)
    own = snapshots_of(world, lagging)
    while own.making is None or own.making.count < 2:
        write(1)
    world.cut.add(lagging)
    world.stuck[lagging] = []  # The disk hangs before the snapshot is completely written.
    write(60)
    world.run(2_000)
    assert own.making is not None and own.making.count >= 2
    world.cut.clear()
    world.until(lambda: download_of(world, lagging) is not None)
    assert own.making is None
    for job in world.stuck.pop(lagging):
        job()
    caught_up(world, lagging)
    world.run(15_000)
    nothing_is_left(world, lagging)


@pytest.mark.slow
def test_restart_deletes_an_unfinished_snapshots_pieces_without_harming_the_next_snapshot(core: Any) -> None:
    later = replace(SMALL, snapshot_entries=SMALL.snapshot_entries + 2)  # The fence and the grant add no data.
    world = Slow.world = World(core, settings=later, machine=Slow)
    leader = world.elect()
    other = next(id for id in IDS if id != leader)

    def write(count: int) -> None:
        for number in range(count):
            world.result(world.propose(leader, {"add": 1, "tag": f"tag number {number:500}"}))

    write(10)
    world.until(lambda: (making := snapshots_of(world, other).making) is not None and making.count > 75)
    world.boot(other)
    stored = world.storages[other].load(GROUP)
    assert stored is not None and stored.leftovers
    own = snapshots_of(world, other)
    world.stuck[other] = []
    world.until(lambda: own.making is not None)  # It begins before all leftovers are deleted.
    assert own.making.slot > max(each.slot for each in stored.leftovers)
    for job in world.stuck.pop(other):
        job()
    write(5)
    world.until(lambda: own.making is None and own.current is not None and not own.is_at_work(), 5_000)
    nothing_is_left(world, other)
    world.boot(other)
    caught_up(world, other)


@pytest.mark.slow_cases
def test_several_clients_download_the_same_snapshot_at_their_own_pace(core: Any) -> None:
    world, _, leader, lagging = behind(core)
    caught_up(world, lagging)
    driver = world.nodes[leader].drivers[GROUP]
    snapshot = snapshots_of(world, leader).current
    assert snapshot is not None
    answers: dict[Any, list[bytes]] = {"~quick": [], "~slow": []}

    def say(target: Any, kind: int, body: bytes) -> None:
        if target in answers:
            assert kind == PIECE
            found, number, data = snapshot_transfer.decode_piece(body)
            assert (found, number) == (snapshot.digest, len(answers[target])) and data is not None
            answers[target].append(data)

    driver.tap(sent=lambda send: say)
    for number in range(snapshot.count):
        driver.receive("~quick", 1, PIECE_REQUEST, snapshot_transfer.encode_request(snapshot, number))
        if number % 3 == 0:
            driver.receive("~slow", 1, PIECE_REQUEST, snapshot_transfer.encode_request(snapshot, number // 3))
    list(snapshot_format.verify(snapshot, answers["~quick"]))
    assert answers["~slow"] == answers["~quick"][: len(answers["~slow"])]
    with pytest.raises(MalformedMessage, match="a request for piece"):
        driver.receive("~quick", 1, PIECE_REQUEST, snapshot_transfer.encode_request(snapshot, snapshot.count))


def back_up(world: World, client: ClientLoop, node: str) -> Download:
    """Download a new snapshot of the node, as `Client.backup` does; the download is not closed."""

    def ask(operation: Operation, to: str | None = None) -> Any:
        future = Future()
        client.ask(operation, future, world.now + 60_000_000, to)
        return world.result(future)

    index, fields = ask(ReadIndex(False)), None
    while fields is None:
        index, fields = ask(MakeSnapshot(index), node)
    snapshot = snapshot_transfer.from_fields(fields)
    download = Download(node, snapshot, world.settings)
    client.begin(download)
    pieces: list[bytes] = []
    while sum(map(len, pieces)) < snapshot.size:
        download.read(future := Future(), world.now + 60_000_000)
        pieces.append(world.result(future))
    list(snapshot_format.verify(snapshot, pieces))
    return download


@pytest.mark.slow_cases
def test_consecutive_backups_do_not_wait_for_each_other(core: Any) -> None:
    world = World(core, settings=SMALL)
    leader, client = world.elect(), world.client()
    for number in range(6):
        world.result(world.propose(leader, {"add": 1, "tag": number}))
        began = world.now
        back_up(world, client, leader).close()
        assert world.now - began < 1_000_000
    world.run(10)
    assert client.inspect().held["downloads"] == 0
    nothing_is_left(world, leader)


def test_a_node_keeps_a_snapshot_until_the_last_client_has_it(core: Any) -> None:
    world = World(core, settings=SMALL)
    leader = world.elect()
    world.result(world.propose(leader, {"add": 1, "tag": 0}))
    world.until(lambda: world.raft(leader).quiesced)  # No seal comes between the two backups.
    slow = back_up(world, world.client("~slow"), leader)
    client = world.client("~quick")
    back_up(world, client, leader).close()  # Of the same snapshot.
    world.run(10)
    kept = snapshots_of(world, leader)
    first = kept.current
    world.result(world.propose(leader, {"add": 1, "tag": 1}))
    back_up(world, client, leader).close()
    world.run(10)
    assert kept.current != first and kept.inspect().previous == first
    slow.close()


class Streaming(Counter):
    """The counter, as bytes."""

    def stream_snapshot(self, last_included_index: int, last_included_term: int) -> Iterator[bytes]:
        captured = [self.value, self.executed[:]]
        return codec.encode_in_parts(captured)

    def load_snapshot(self, last_included_index: int, last_included_term: int, pieces: Iterator[bytes]) -> None:
        self.value, self.executed = codec.decode(b"".join(pieces))


@pytest.mark.slow
def test_snapshot_streamed_during_writes_holds_a_consistent_prefix_of_the_transitions(core: Any) -> None:
    world = World(core, settings=SMALL, machine=Streaming)
    leader = world.elect()
    for number in range(8):
        world.result(world.propose(leader, {"add": 1, "tag": number}))
    world.stuck[leader] = []  # A hung disk keeps the snapshot unfinished until the test releases it.
    futures = [world.propose(leader, {"add": 1, "tag": number}) for number in range(8, 30)]
    world.run(300)
    for job in world.stuck.pop(leader):
        job()
    for future in futures:
        world.result(future)
    world.until(lambda: snapshots_of(world, leader).current is not None)
    snapshot = snapshots_of(world, leader).current
    assert snapshot is not None
    reader = Reader(snapshot, snapshots_of(world, leader).reader(snapshot))
    value, executed = codec.decode(b"".join(reader.stream()))
    assert (value, executed) == (len(executed), world.machines[leader].executed[: len(executed)])
    assert world.machines[leader].value == 30


@pytest.mark.slow_cases
def test_streamed_snapshot_restores_a_lagging_follower_and_restarted_nodes(core: Any) -> None:
    world, _, _, lagging = behind(core, machine=Streaming)
    caught_up(world, lagging)
    assert kinds(world, lagging)[-1] == "installed"
    for id in IDS:
        world.boot(id)
    world.elect()
    world.until(lambda: all(len(world.machines[id].executed) == 50 for id in IDS))


@pytest.mark.slow
def test_failing_stream_snapshot_is_reported_and_writes_continue_without_compaction(core: Any) -> None:
    class Broken(Counter):
        def stream_snapshot(self, last_included_index: int, last_included_term: int) -> Iterator[bytes]:
            def parts() -> Iterator[bytes]:
                yield b"something"
                raise ValueError("no more")

            return parts()

        def load_snapshot(self, last_included_index: int, last_included_term: int, pieces: Iterator[bytes]) -> None:
            raise AssertionError

    world = World(core, settings=SMALL, machine=Broken)
    leader = world.elect()
    for number in range(30):
        world.result(world.propose(leader, {"add": 1, "tag": number}))
    assert "the state machine failed to make a snapshot" in world.nodes[leader].drivers[GROUP].status()["problems"]
    assert world.raft(leader).log.base_index == 0


@pytest.mark.slow_cases
def test_malformed_snapshot_offer_is_rejected_and_starts_no_download(core: Any) -> None:
    world, _, leader, lagging = behind(core)
    driver = world.nodes[lagging].drivers[GROUP]
    current = snapshots_of(world, leader).current
    assert current is not None
    for data in (b"", b"x" * 44, snapshot_transfer.encode_offer(current)[:-1]):
        message = core.Message(SNAPSHOT, driver.raft.term, index=9, log_term=1, hint=5, data=data)
        with pytest.raises(MalformedMessage):
            driver.receive(leader, 1, SNAPSHOT, message.encode())
    assert download_of(world, lagging) is None


# ------------------------------------------------------------------------------------- machines with disks of their own


class OnDisk(Streaming):
    """A counter with its own storage, which survives restarts.  It commits there every few entries."""

    disks: dict[int, dict[str, Any]] = {}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self.disk: dict[str, Any] = {"index": 0, "state": [0, []]}
        self.given = 0
        self.told: list[int] = []

    def open(self, disk: dict[str, Any]) -> None:
        self.disk = disk
        self.value, self.executed = disk["state"][0], disk["state"][1][:]

    def apply_transition(self, transition: Any) -> int:
        self.given += 1
        return super().apply_transition(transition)

    def load_snapshot(self, last_included_index: int, last_included_term: int, pieces: Iterator[bytes]) -> None:
        self.given += 1_000
        super().load_snapshot(last_included_index, last_included_term, pieces)

    def digest(self) -> bytes:
        return b"%d" % self.value

    def applied_index(self) -> int:
        return int(self.disk["index"])

    def set_applied_index(self, index: int) -> None:
        self.told.append(index)
        if index % 7 == 0:
            self.disk.update(index=index, state=[self.value, self.executed[:]])


class DiskWorld(World):
    """Nodes whose machines find their disks again."""

    def __init__(self, core: Any, limits: Settings) -> None:
        self.disks: dict[str, dict[str, Any]] = {id: {"index": 0, "state": [0, []]} for id in IDS}
        self.opened: list[str] = []
        machines = iter([*IDS])

        def machine() -> OnDisk:
            made = OnDisk()
            made.open(self.disks[next(machines, None) or self.opened.pop()])
            return made

        super().__init__(core, settings=limits, machine=machine)  # type: ignore[arg-type]

    def boot(self, id: str) -> None:
        if id in self.nodes:
            self.opened.append(id)
        super().boot(id)


def on_disk(world: World, id: str) -> OnDisk:
    machine = world.machines[id]
    assert isinstance(machine, OnDisk)
    return machine


@pytest.mark.slow
@pytest.mark.parametrize("every", [0, 10])
def test_restarted_on_disk_machine_is_given_only_the_entries_that_it_lacks(core: Any, every: int) -> None:
    limits = Settings(snapshot_entries=every, keep_entries=0, snapshot_piece_bytes=PIECE_BYTES)
    world = DiskWorld(core, limits)
    leader = world.elect()
    total = 0

    def is_ahead(id: str) -> bool:
        snapshot = snapshots_of(world, id).current
        return on_disk(world, id).applied_index() > (snapshot.index if snapshot is not None else 0)

    while total < 50 or not all(map(is_ahead, IDS)):
        world.result(world.propose(leader, {"add": 1, "tag": total}))
        world.run(200)
        total += 1
    for id in IDS:
        assert (snapshots_of(world, id).current is not None) == bool(every)
        has = on_disk(world, id).disk["state"][0]
        assert 40 < has <= total
        assert on_disk(world, id).told[-1] == world.driver(id).applier.applied
        world.boot(id)
        assert on_disk(world, id).value == has, "no snapshot was loaded over it"
    world.elect()
    world.until(lambda: all(on_disk(world, id).value == total for id in IDS))
    for id in IDS:
        assert on_disk(world, id).executed == list(range(total))
        assert on_disk(world, id).given < 10


@pytest.mark.slow
@pytest.mark.usefixtures("has_seals")
@pytest.mark.parametrize("loses_outcomes", [False, True])
def test_on_disk_machine_ahead_of_the_log_replay_causes_no_wrong_snapshot_or_false_divergence(
    core: Any, loses_outcomes
) -> None:
    """After a restart, an on-disk machine's state is ahead of the entries, which are replayed a few at a time."""
    world = DiskWorld(core, Settings(snapshot_entries=0, max_append_bytes=200))
    leader = world.elect()
    lagging = next(id for id in IDS if id != leader)
    indexes = []
    for number in range(40):
        if number == 20:
            world.run(200)
            world.cut.add(lagging)
        future = world.propose(leader, {"add": 1, "tag": number})
        world.result(future)
        indexes.append(future.transition_id[1])
    world.run(200)
    world.cut.clear()
    assert on_disk(world, lagging).applied_index() < on_disk(world, leader).applied_index() - 10
    world.settings = Settings(snapshot_entries=10, keep_entries=0, max_append_bytes=200, digest_entries=5)
    for id in IDS:
        if loses_outcomes:
            world.rows[id].outcome_file = type(world.rows[id].outcome_file)()
        world.boot(id)
    world.elect()
    world.until(lambda: all(snapshots_of(world, id).current is not None for id in IDS))
    for id in IDS:
        current = snapshots_of(world, id).current
        assert current is not None
        reader = Reader(current, snapshots_of(world, id).reader(current))
        value, _ = codec.decode(b"".join(reader.stream()))
        assert value == sum(index <= current.index for index in indexes), "what was executed up to its index"
    for _ in range(10):
        world.result(world.propose(world.elect(), {"add": 1}))
    world.run(1_000)
    assert not any(name == "raftplug_diverged" for name, _ in world.events)


@pytest.mark.slow_cases
def test_retried_request_is_not_executed_again_on_a_restarted_on_disk_machine(core: Any) -> None:
    world = DiskWorld(core, Settings(snapshot_entries=0))
    world.elect()
    client = world.client(session="mine")
    for sequence in range(1, 31):
        future = Future()
        client.propose(codec.encode({"add": 1, "tag": sequence}), future, world.now + 10_000_000, sequence)
        assert world.result(future) == sequence
    client.close()
    for id in IDS:
        world.boot(id)
    world.elect()
    client = world.client(session="mine")
    for sequence in (30, 1, 7):
        again = Future()
        client.propose(codec.encode({"add": 1, "tag": sequence}), again, world.now + 3_000_000, sequence)
        world.until(again.done)
        error = again.exception(0)
        assert error is None or isinstance(error, OutcomeUnknown)
    world.run(500)
    assert all(on_disk(world, id).executed == list(range(1, 31)) for id in IDS)


def test_requests_already_applied_on_disk_are_recorded_in_the_session_table_as_unknown() -> None:
    machine = OnDisk()
    machine.disk["index"] = 3
    applying = Applier(
        group="g",
        machine=machine,
        settings=Settings(),
        clock=lambda: 0,
        core=chosen_core,
        results=Results(),
        snapshots=MachineSnapshots,
    )
    applying.start(3)

    def once(sequence: int) -> tuple[int, int, bytes]:
        return SESSION_TRANSITION, 1, encode_transition(0, 1, sequence, 1, codec.encode({"add": 1}))

    for first, entries in ((1, [(SESSION_OPEN, 1, encode_open(0)), once(1), once(2)]), (4, [once(1), once(2)])):
        outcomes = applying.apply(first, entries, 1 << 62, tell=False)
        assert [code for code, _ in outcomes[-2:]] == [UNKNOWN, UNKNOWN], "nobody kept what they returned"
        table = applying.sessions.snapshot()
        assert Sessions.restore(table).snapshot() == table
    assert machine.given == 0
    assert applying.apply(6, [once(3)], 1 << 62, tell=False) == [(OK, codec.encode(1))]


@pytest.mark.slow_cases
def test_lagging_on_disk_machine_gets_a_snapshot_and_its_index_via_set_applied_index(core: Any) -> None:
    world = DiskWorld(core, SMALL)
    leader = world.elect()
    lagging = next(id for id in IDS if id != leader)
    world.cut.add(lagging)
    for number in range(60):
        world.result(world.propose(leader, {"add": 1, "tag": number}))
    world.cut.clear()
    caught_up(world, lagging)
    assert on_disk(world, lagging).given > 1_000
    current = snapshots_of(world, lagging).current
    assert current is not None and current.index in on_disk(world, lagging).told
    world.propose(leader, {"add": 1, "tag": "more"})
    world.run(1_000)
    assert all(on_disk(world, id).value == 61 for id in IDS)


def test_on_disk_machine_ahead_of_the_log_raises_wrong_directory(core: Any) -> None:
    world = DiskWorld(core, SMALL)
    world.elect()
    world.disks["n1"]["index"] = 1_000
    with pytest.raises(WrongDirectory, match="has applied entry 1000 already, and the log here ends at"):
        world.boot("n1")
