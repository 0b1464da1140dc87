"""Tests for log replay: a restarted replica must reproduce its recorded outcomes, and never expose an older state."""

from __future__ import annotations

import random
from collections.abc import Iterator
from functools import cached_property
from importlib import import_module
from typing import Any
from unittest import mock

import pytest

from raftplug import codec
from raftplug.base.constants import SEAL, STALE, TRANSITION
from raftplug.base.settings import Settings
from raftplug.base.statuses import Status
from raftplug.core import load
from raftplug.errors import Diverged, MachineFailed, Unavailable
from raftplug.machine.aborts import Aborts
from raftplug.machine.adapters import Adapter
from raftplug.machine.state_machine import StateMachine
from raftplug.node.shutdown import Shutdown
from raftplug.replica.apply.checksums import checksum_of
from raftplug.replica.apply.replay import Replay
from raftplug.storage.interface import Repair
from raftplug.storage.outcome_file import OutcomeFile
from support.world import IDS, Counter, World


class Stricter(Counter):
    def apply_transition(self, transition: Any) -> int:
        if transition["add"] > 100:
            raise ValueError("at most 100")
        return super().apply_transition(transition)


class StricterBatches(Stricter):
    def apply_batch(self, transitions: list[Any]) -> list[Any]:
        return [ValueError() if each["add"] > 100 else self.apply_transition(each) for each in transitions]


class WithoutSnapshots(StateMachine):
    value = 0

    def apply_transition(self, transition: Any) -> int:
        self.value += transition["add"]
        return self.value


def added(core: Any, *amounts: int, **options: Any) -> World:
    """A world whose nodes have all applied these additions."""
    world = World(core, **options)
    leader = world.elect()
    world.run(300)  # The leader learns the members' protocol versions.
    for amount in amounts:
        world.result(world.propose(leader, {"add": amount}))
    world.run(300)
    return world


def alone(world: World, id: str, **options: Any) -> None:
    """All nodes crash, and one starts again."""
    world.nodes.clear()
    world.restart(id, **options)


def stop_cleanly(world: World, id: str) -> Shutdown:
    shutdown = Shutdown(world.nodes[id])
    world.until(shutdown.step)
    world.nodes.pop(id).close()
    return shutdown


def file_of(world: World, id: str) -> OutcomeFile:
    file = world.rows[id].outcome_file
    assert file is not None
    return file


@pytest.mark.slow_cases
@pytest.mark.parametrize("edited", [Stricter, StricterBatches])
@pytest.mark.parametrize("id", IDS)
@pytest.mark.usefixtures("protocol_2")
def test_replay_with_different_outcomes_stops_the_replica_before_any_read_or_snapshot(
    core: Any, id: str, edited: Any
) -> None:
    world = added(core, 1, 500, 2)
    index = world.driver(id).applied - 1
    world.machine, world.settings = edited, Settings(snapshot_entries=1)
    alone(world, id)
    read = world.read(id, consistency=STALE)
    with pytest.raises(MachineFailed, match=f"group counters: entry {index} .* accept_changed_outcomes"):
        world.run(100)
    assert not read.done() and world.driver(id).snapshots.current is None
    world.machine = Counter
    alone(world, id)
    assert world.result(world.read(id, consistency=STALE)) == 503


@pytest.mark.slow_cases
@pytest.mark.parametrize("edited", [Stricter, StricterBatches])
@pytest.mark.parametrize("id", IDS)
def test_replayed_state_that_differs_from_the_agreed_checksums_is_neither_served_nor_saved(
    core: Any, id: str, edited: Any
) -> None:
    world = added(core, 500, 1, 2)
    index = world.raft(id).log.find(TRANSITION, 1)
    world.until(lambda: world.raft(id).log.kind_at(world.driver(id).applied) == SEAL)
    world.machine, world.settings = edited, Settings(snapshot_entries=1)
    alone(world, id)
    with pytest.raises(Diverged, match=f"needs the code .* entry {index} .*accept_changed_outcomes"):
        world.result(world.read(id, consistency=STALE))
    assert world.driver(id).snapshots.current is None
    world.machine = Counter
    alone(world, id)
    assert world.result(world.read(id, consistency=STALE)) == 503


@pytest.mark.slow_cases
@pytest.mark.usefixtures("has_seals")
def test_no_snapshot_is_made_before_the_replay_is_verified(core: Any) -> None:
    """An entry with an unchanged result may still have changed the state, which only a later entry reveals."""
    world = added(core, *[1] * 20)
    alone(world, "n1", settings=Settings(snapshot_entries=1, max_append_bytes=1))
    last = world.driver("n1").replay.until
    world.run(2_000)
    assert [each["index"] for name, each in world.events if name == "raftplug_snapshot"] == [last]


@pytest.mark.usefixtures("protocol_2")
def test_accept_changed_outcomes_is_needed_for_only_one_restart(core: Any) -> None:
    world = added(core, 1, 500, 2)
    world.machine = Stricter
    for settings in (Settings(accept_changed_outcomes=1), Settings()):
        alone(world, "n1", settings=settings)
        assert world.result(world.read("n1", consistency=STALE)) == 3


@pytest.mark.slow
@pytest.mark.usefixtures("has_seals")
def test_replay_tolerates_different_result_order_and_error_messages(core: Any) -> None:
    chance = random.Random(1)

    class Unordered(Counter):
        def apply_transition(self, transition: Any) -> Any:
            if not transition["add"]:
                raise ValueError(f"no {object()} at {chance.random()}")
            names = chance.sample("abcdefgh", 8)
            return [super().apply_transition(transition), names, dict.fromkeys(names, 1)]

    world = added(core, 1, machine=Unordered)
    client = world.client()
    failed = [world.propose("n1", {"add": 0}), world.ask(client, {"add": 0})]
    world.result(world.ask(client, {"add": 2}))
    world.until(lambda: all(each.done() for each in failed))
    world.run(300)
    for id in IDS:
        alone(world, id)
        assert world.result(world.read(id, consistency=STALE)) == 3


@pytest.mark.slow_cases
@pytest.mark.usefixtures("has_seals")
def test_edited_code_starts_from_the_snapshot_of_a_clean_stop(core: Any) -> None:
    world = added(core)
    leader = world.elect()
    follower = next(id for id in IDS if id != leader)
    world.result(world.propose(leader, {"add": 500}))  # The follower does not know yet that it is committed.
    assert not stop_cleanly(world, follower).unsaved
    world.machine = Stricter
    alone(world, follower)
    assert world.result(world.read(follower, consistency=STALE)) == 500


@pytest.mark.slow
def test_shutdown_gives_up_on_its_snapshot_if_the_disk_hangs(core: Any) -> None:
    world = added(core, 1)
    world.stuck["n1"] = []
    began = world.now
    assert list(stop_cleanly(world, "n1").unsaved) == ["counters"]
    assert world.now - began <= 15_001_000  # The leader's hung disk also delays the revocation, by five seconds.


@pytest.mark.slow_cases
@pytest.mark.parametrize("machine", [Counter, WithoutSnapshots])
@pytest.mark.usefixtures("has_seals")
def test_node_restarted_alone_serves_its_last_committed_state_to_stale_reads(core: Any, machine: Any) -> None:
    world = added(core, 1, 2, 3, machine=machine)
    leader = world.elect()
    world.cut.add(leader)
    world.propose(leader, {"add": 100})  # It stays uncommitted.
    world.run(5)
    for _ in range(2):
        alone(world, leader)
        assert world.result(world.read(leader, consistency=STALE)) == 6


@pytest.mark.slow_cases
@pytest.mark.usefixtures("has_seals")
def test_on_disk_machine_restarted_alone_does_not_serve_an_older_state(core: Any) -> None:
    class Forgetful(Counter):
        """It has not written anything yet."""

        def applied_index(self) -> int:
            return 0

        def set_applied_index(self, index: int) -> None:
            pass

    world = added(core, 1, 2, machine=Forgetful)
    alone(world, "n2")
    assert world.result(world.read("n2", consistency=STALE)) == 3


@pytest.mark.slow_cases
@pytest.mark.parametrize("seed", range(6))
def test_stale_reads_need_a_leader_after_a_power_loss_truncates_the_file_of_recorded_outcomes(
    core: Any, seed: int
) -> None:
    world, chance = added(core, 1), random.Random(seed)
    file = file_of(world, "n1")
    early = len(file.data)
    world.result(world.propose("n1", {"add": 2}))
    world.run(300)
    del file.data[(0, early)[seed] if seed < 2 else chance.randrange(early) :]
    file.host_boot = b"after a power loss"
    for _ in range(2):  # The second start must not take the rewritten file for complete.
        alone(world, "n1")
        with pytest.raises(Unavailable, match="needs a leader"):
            world.result(world.read("n1", 3_600_000, STALE))
    world.restart("n2")
    assert world.result(world.read("n1", consistency=STALE)) == 3


@pytest.mark.slow
def test_stale_reads_need_a_leader_if_the_previous_run_did_not_update_the_file_of_recorded_outcomes(core: Any) -> None:
    """This happens after running an earlier release, which does not write the record."""
    world = added(core, 1)
    world.nodes.pop("n1").close()
    closed = file_of(world, "n1").read()
    world.restart("n1")
    world.result(world.propose("n1", {"add": 2}))
    world.run(300)
    file_of(world, "n1").replace(closed, True)
    alone(world, "n1")
    with pytest.raises(Unavailable, match="needs a leader"):
        world.result(world.read("n1", consistency=STALE))


@pytest.mark.slow_cases
def test_file_of_recorded_outcomes_is_discarded_if_it_belongs_to_another_log(core: Any) -> None:
    world, other = added(core, 1, 2), added(core, 7, 8)
    file_of(world, "n1").replace(file_of(other, "n1").read(), True)
    world.restart("n1")
    assert world.result(world.read("n1", consistency=STALE)) == 3


def _value(chance: random.Random, depth: int = 3) -> Any:
    scalars = [None, True, False, chance.randint(-(1 << 70), 1 << 70), chance.randint(-9, 9), chance.random(), (1,)]
    scalars += [chance.randbytes(chance.randrange(400)), "é\ud800" * chance.randrange(3), "x" * chance.randrange(400)]
    if depth and chance.random() < 0.6:
        items = [_value(chance, depth - 1) for _ in range(chance.randrange(4))]
        return items if chance.random() < 0.5 else {chance.choice((at, str(at))): v for at, v in enumerate(items)}
    return chance.choice(scalars)


def test_compiled_and_interpreted_cores_compute_the_same_checksums(both_cores: Any) -> None:
    chance, circle = random.Random(1), list[Any]()
    circle += [circle, circle]
    for value in [circle, *(_value(chance) for _ in range(2_000))]:
        assert import_module("raftplug._core").checksum_of(value) == checksum_of(value)


def test_similar_results_have_different_checksums() -> None:
    values = [None, False, True, 0, 1, 1.0, "", b"", "1", [], {}, [None], [[]], [1, 1], [2], {"a": 1}, ["a", 1]]
    values += [{"a": 1, "b": 2}, {"a": 2, "b": 1}, *([at, 100 - at] for at in range(50))]
    assert len({checksum_of(value) for value in values}) == len(values)


class Tracking(Adapter):
    """Drives a `Quiet`, and reports the changes of its value as effects."""

    effects = 0

    def apply_at(self, transition: Any, at: Any) -> None:
        self.subject.value += self.subject.factor * transition["add"]
        self.subject.is_due = True
        self.effects = self.subject.value

    def due(self) -> int | None:
        return 0 if self.subject.is_due else None

    def alarm(self) -> None:
        return None

    def own_schema(self, most_bytes: int) -> None:
        return None

    def lacks_schema(self) -> bool:
        return False

    def tick(self, at: Any) -> None:
        self.subject.is_due, self.effects = False, self.subject.on_tick

    def effects_for(self, is_sealed: bool, protocol: int) -> Any:
        return self.take_effects

    def take_effects(self) -> int:
        effects, self.effects = self.effects, 0
        return effects

    @property
    def value(self) -> int:
        return int(self.subject.value)

    def digest(self) -> bytes:
        return b"%d" % self.subject.value

    def stream_snapshot(self, index: int, term: int) -> Iterator[bytes]:
        return iter([codec.encode([self.subject.value, self.subject.is_due])])

    def load_snapshot(self, index: int, term: int, pieces: Iterator[bytes]) -> None:
        self.subject.value, self.subject.is_due = codec.decode(b"".join(pieces))

    @cached_property
    def aborts(self) -> Aborts:
        return Aborts()

    def guard_migrations(self) -> None:
        pass

    def awaits_migration(self) -> bool:
        return False


class Quiet:
    """Its transitions return nothing."""

    def __init__(self, value: int = 0, factor: int = 1, on_tick: int = 1) -> None:
        self.value, self.factor, self.on_tick, self.is_due = value, factor, on_tick, False

    def _raftplug_adapter(self) -> Tracking:
        return Tracking.of(self)


@pytest.mark.slow_cases
@pytest.mark.parametrize("edit", [{"factor": 2}, {"on_tick": 2}])
@pytest.mark.usefixtures("protocol_2")
def test_replay_stops_if_a_change_tracking_machine_changes_its_state_differently_than_before(
    core: Any, edit: dict[str, int]
) -> None:
    world = added(core, 5, machine=Quiet)
    world.machine = lambda: Quiet(**edit)
    alone(world, "n1")
    with pytest.raises(MachineFailed, match="another outcome"):
        world.run(2_000)


@pytest.mark.slow_cases
@pytest.mark.parametrize("edit", [{"factor": 2}, {"on_tick": 2}])
def test_replica_diverges_if_its_tracked_state_changes_differ_from_the_agreed_checksums(
    core: Any, edit: dict[str, int]
) -> None:
    world = added(core, 5, machine=Quiet)
    world.machine = lambda: Quiet(**edit)
    alone(world, "n1")
    with pytest.raises(Diverged, match="another outcome"):
        world.result(world.read("n1", consistency=STALE))


def test_change_tracking_machine_keeps_its_original_initial_state_after_that_default_is_edited(core: Any) -> None:
    world = added(core, 5, machine=Quiet)
    assert all(world.raft(id).log.base_index == world.raft(id).snapshot_index > 0 for id in IDS)
    world.machine = lambda: Quiet(1_000)
    alone(world, "n1")
    assert world.result(world.read("n1", consistency=STALE)) == 5


@pytest.mark.slow_cases
def test_divergence_of_a_change_tracking_machine_is_detected_at_the_next_write_or_election(
    core: Any, has_seals: bool
) -> None:
    world = added(core, 5, machine=Quiet)
    leader = world.elect()
    wrong, successor = (id for id in IDS if id != leader)
    world.machines[wrong].value += 1
    if has_seals:
        world.propose(leader, {"add": 1})
    else:
        world.nodes[leader].call(world.driver(leader), world.raft(leader).transfer, successor)
    world.until(lambda: world.driver(wrong).diverged is not None, 2_000)


def test_machine_failed_error_names_the_entry_index_even_if_that_entry_was_compacted() -> None:
    # A diverged replica may store another member's snapshot while its own state machine is still applying an entry.
    python = load("python")
    driver = added(python, 1).driver("n1")
    entry = driver.raft.log.append(driver.raft.term, TRANSITION, codec.encode({"add": 1}))
    driver.raft.log.compact(entry)
    error = MachineFailed("it failed")
    with mock.patch.object(python.Applier, "running", return_value=(entry, entry)):
        driver.replay.name_entry(error)
    assert str(error) == f"it failed; it stopped at entry {entry} of group counters"


def test_rewind_during_log_repair_keeps_replaying_until_an_entry_exceeds_the_repair_term(core: Any) -> None:
    """The log has lost entries 2 to 9, of terms up to 3, whose effects callers may have seen."""
    log, status = core.Log(), core.ReplicaStatus()
    log.append(1, TRANSITION, b"")
    context = mock.Mock(group="g", raft=mock.Mock(log=log, now=0), replica_status=status, settings=Settings())
    context.environment.outcomes = core.Outcomes(OutcomeFile(), None)
    replay = Replay(context, mock.Mock(on_disk=0), mock.Mock(repair=Repair(9, 3)))
    replay.rewind(1)
    for term in (2, 3):
        replay.catch_up(log.append(term, TRANSITION, b""))
        assert status.has(Status.REPLAYING)
    replay.catch_up(log.append(4, TRANSITION, b""))
    assert not status.has(Status.REPLAYING)


def test_rewind_keeps_replaying_through_the_terms_that_began_after_startup(core: Any) -> None:
    log, status = core.Log(), core.ReplicaStatus()
    context = mock.Mock(group="g", raft=mock.Mock(log=log, now=0), replica_status=status, settings=Settings())
    context.environment.outcomes = core.Outcomes(OutcomeFile(), None)
    replay = Replay(context, mock.Mock(on_disk=0), mock.Mock(repair=None))
    earlier, served = (log.append(2, TRANSITION, b"") for _ in range(2))
    replay.rewind(served)
    replay.catch_up(earlier)
    assert status.has(Status.REPLAYING)
    replay.catch_up(served)
    assert not status.has(Status.REPLAYING)
