"""Tests for `raftplug skip`: an entry that stops every replica is named, and is skipped on all replicas or on none."""

from __future__ import annotations

from typing import Any

import pytest

from raftplug.base.constants import STALE, TRANSITION
from raftplug.base.settings import Settings
from raftplug.core import Future
from raftplug.errors import InvalidArgument, TransitionFailed
from raftplug.inspection.foreign import described
from raftplug.machine.state_machine import StateMachine
from raftplug.node.registry.registry import Declared
from raftplug.node.shutdown import Shutdown
from raftplug.replica.skips import mark
from raftplug.storage.outcome_file import OutcomeFile
from raftplug.storage.records import RecordStorage
from support.world import GROUP, IDS, Counter, World

BAD = {"add": 1_000, "tag": "bad"}
REPAIRED = Declared(renamed={"Fragile": "Counter"})


class Fragile(StateMachine):
    """It makes no snapshots."""

    raises: type[BaseException] = RecursionError
    value = 0
    is_robust = False

    def apply_transition(self, transition: Any) -> int:
        if transition.get("tag") == "bad" and not self.is_robust:
            raise self.raises
        self.value += transition["add"]
        return self.value


class Robust(Fragile):
    is_robust = True


class FragileCounter(Counter):
    def apply_transition(self, transition: Any) -> int:
        if transition.get("tag") == "bad":
            raise MemoryError
        return super().apply_transition(transition)


class FragileBatches(Fragile):
    def apply_batch(self, transitions: list[Any]) -> list[Any]:
        if any(each.get("tag") == "bad" for each in transitions):
            raise KeyError
        return [self.apply_transition(each) for each in transitions]


class Mortal(World):
    """A world that removes any node that raises, and records the reason in `errors`."""

    def __init__(self, core: Any, machine: Any) -> None:
        super().__init__(core, machine=machine)
        self.errors: dict[str, str] = {}
        self.result(self.propose(self.elect(), {"add": 1}))
        self.run(300)

    def run(self, milliseconds: int) -> None:
        for _ in range(milliseconds):
            self.now += 1_000
            for id, node in list(self.nodes.items()):
                try:
                    node.turn()
                except Exception as error:
                    self.errors[id] = described(error)
                    self.nodes.pop(id).close()
            for client in self.clients:
                client.turn(self.now)

    def poison(self, *transitions: Any) -> int:
        """Propose, and run until the group is without a quorum; returns the index of the first one."""
        leader = self.elect()
        index: int = self.raft(leader).log.last_index + 1
        for transition in transitions:
            self.propose(leader, transition)
        self.collapse()
        return index

    def collapse(self) -> None:
        self.until(lambda: len(self.nodes) < 2)
        while self.nodes:
            self.nodes.popitem()[1].close()

    def skip(self, id: str, *indexes: int) -> None:
        """Mark the entries on this node, as `raftplug skip` does."""
        storage = RecordStorage(self.rows[id], id)
        stored, outcomes = storage.load(GROUP), storage.outcomes()
        assert stored is not None
        try:
            for index in indexes:
                mark(outcomes.of(GROUP), stored.log(self.core), index)
        finally:
            outcomes.store(storage.identity.nonce)

    def skip_everywhere(self, *indexes: int) -> None:
        for id in IDS:
            self.skip(id, *indexes)
            self.restart(id)

    def values(self) -> list[int]:
        return [self.result(self.read(id)) for id in self.nodes]


@pytest.mark.slow_cases
@pytest.mark.parametrize("raises", [RecursionError, MemoryError, SystemExit])
def test_fatal_transition_error_names_the_entry_and_suggests_raftplug_skip(
    core: Any, raises: type[BaseException]
) -> None:
    world = Mortal(core, type("Machine", (Fragile,), {"raises": raises}))
    index = world.poison({"add": 1}, BAD, {"add": 1}) + 1
    assert all(f"entry {index} of group counters" in text and "raftplug skip" in text for text in world.errors.values())


@pytest.mark.slow_cases
def test_fatal_entry_in_a_batch_is_identified_exactly_at_the_next_start(core: Any) -> None:
    world = Mortal(core, FragileBatches)
    index = world.poison({"add": 1}, BAD, {"add": 1}) + 1
    first = next(iter(world.errors))
    assert f"entries {index - 1} to {index + 1} " in world.errors[first]
    for id in IDS:
        world.restart(id)
    world.collapse()
    assert any(f"entry {index} " in text for text in world.errors.values())


@pytest.mark.slow_cases
@pytest.mark.parametrize("machine", [Fragile, FragileCounter, FragileBatches])
def test_skipped_write_raises_transition_failed_to_its_client_and_stays_skipped_after_restarts(
    core: Any, machine: Any
) -> None:
    world = Mortal(core, machine)
    client = world.client()
    world.result(world.ask(client, {"add": 1}))
    index, future = world.raft(world.elect()).log.last_index + 1, Future()
    client.propose(core.encode(BAD), future, world.now + 60_000_000)
    world.collapse()
    world.skip_everywhere(index)
    with pytest.raises(TransitionFailed, match=f"EntrySkipped.*entry {index}"):
        world.result(future)
    assert world.result(world.ask(client, {"add": 1})) == 3
    assert world.values() == [3, 3, 3]
    for id in IDS:
        world.nodes.clear()
        world.restart(id)
        assert world.result(world.read(id, consistency=STALE)) == 3


@pytest.mark.slow
def test_replica_that_crashes_between_a_skip_and_its_snapshot_recovers(core: Any) -> None:
    world = Mortal(core, FragileCounter)
    index = world.poison(BAD)
    world.skip_everywhere(index)
    record = world.driver("n1").replay.record
    while not record.skipped:  # Crash between the skip and the snapshot.
        world.now += 1_000
        for node in world.nodes.values():
            node.turn()
            if record.skipped:
                break
    world.nodes.clear()
    world.errors.clear()
    world.restart("n1", settings=Settings(snapshot_entries=1, keep_entries=0))
    world.run(2_000)
    world.restart("n2")
    assert world.values() == [1, 1] and not world.errors


@pytest.mark.slow_cases
def test_several_entries_can_be_skipped_together_or_one_after_the_other(core: Any) -> None:
    world = Mortal(core, Fragile)
    index = world.poison(BAD, BAD, BAD, {"add": 1})
    world.skip_everywhere(index)
    world.collapse()
    world.skip_everywhere(index + 1, index + 2)
    assert world.values() == [2, 2, 2]


@pytest.mark.slow_cases
def test_nothing_is_skipped_while_a_member_is_missing(core: Any) -> None:
    world = Mortal(core, Fragile)
    index = world.poison(BAD)
    for id in IDS[:2]:
        world.skip(id, index)
        world.restart(id)
    world.run(3_000)
    assert world.driver("n1").applied == index - 1
    assert any("waits for n3" in text for text in world.driver("n1").status()["problems"])
    world.skip("n3", index)
    world.restart("n3")
    assert world.values() == [1, 1, 1]


@pytest.mark.slow_cases
@pytest.mark.parametrize("robust", IDS)
@pytest.mark.usefixtures("has_seals")
def test_entry_is_not_skipped_if_a_member_without_the_skip_mark_executes_it(core: Any, robust: str) -> None:
    world = Mortal(core, Fragile)
    index = world.poison(BAD)
    for id in IDS:
        if id != robust:
            world.skip(id, index)
        world.restart(id)
        world.machines[id].is_robust = True
    assert world.values() == [1_001] * 3
    assert not any(world.driver(id).replay.record.marks for id in IDS)


@pytest.mark.slow_cases
@pytest.mark.parametrize("forgotten", IDS)
def test_fixed_code_executes_an_entry_if_one_member_lacks_the_skip_mark(core: Any, forgotten: str) -> None:
    """The fixed code has no grant, so only a leader without the mark executes the entry."""
    world = Mortal(core, Fragile)
    index = world.poison(BAD)
    world.machine = Robust
    for id in IDS:
        if id != forgotten:
            world.skip(id, index)
        world.restart(id, declared=REPAIRED)
    assert world.values() == [1_001] * 3
    assert not any(world.driver(id).replay.record.marks for id in IDS)


@pytest.mark.slow
def test_skip_accepts_only_a_transition_that_this_node_has_not_executed(core: Any) -> None:
    world = Mortal(core, Fragile)
    executed = world.raft("n1").log.find(TRANSITION, 1)
    index = world.poison(BAD)
    with pytest.raises(InvalidArgument, match="has executed"):
        world.skip("n1", executed)
    with pytest.raises(InvalidArgument, match="the log ends"):
        world.skip("n1", index + 100)
    with pytest.raises(InvalidArgument, match="not a transition"):
        world.skip(list(world.errors)[1], index + 1)  # The no-op of the second leader.
    world.rows["n1"].outcome_file = None
    with pytest.raises(InvalidArgument, match="may have executed"):
        world.skip("n1", executed)


@pytest.mark.slow_cases
@pytest.mark.parametrize("entry_by_entry", [False, True])
def test_member_replaying_the_whole_log_also_skips_a_skipped_entry_or_stops_if_it_executed_it(
    core: Any, entry_by_entry: bool, has_seals: bool
) -> None:
    world = Mortal(core, Fragile)
    index = world.poison(BAD)
    world.skip_everywhere(index)
    assert world.values() == [1, 1, 1]
    late = next(id for id in IDS if id != world.elect())
    world.rows[late].outcome_file, world.machine = None, Robust  # As a new member, it has neither mark nor record.
    world.restart(late, declared=REPAIRED)
    if entry_by_entry:  # It learns that the entry is committed before it learns of the decision.
        world.raft(late).resume(index)
        world.driver(late).apply()
    if entry_by_entry and not has_seals:  # With seals, the entry is reserved to the code that had the grant.
        world.until(lambda: late in world.errors and late not in world.nodes)
        assert f"has executed entry {index}, which the others skipped" in world.errors[late]
    else:
        assert world.values() == [1, 1, 1]


@pytest.mark.slow
def test_status_names_the_entry_on_which_the_machine_is_stuck(core: Any) -> None:
    seen: list[str] = []
    jobs: list[Any] = []

    class Endless(Counter):
        def apply_transition(self, transition: Any) -> int:
            world.run(5_000)  # The event loop keeps running, as it does beside the state machine's thread.
            seen.extend(world.driver(leader).status()["problems"])
            return 0

    def apply(job: Any, done: Any) -> None:
        if is_deferred:
            jobs.append(job)
        else:
            job()
            done(None)

    world, is_deferred = World(core, machine=Endless), False
    for id in IDS:
        world.restart(id, apply=apply)
    world.run(3_000)
    is_deferred = True
    leader = world.elect()
    index = world.raft(leader).log.last_index + 1
    world.propose(leader, {"add": 1})
    world.until(lambda: jobs)
    jobs[0]()  # The leader is the first to learn that the entry is committed.
    assert any(f"applying entry {index} " in text for text in seen)


class Relenting(Counter):
    """Like `FragileCounter`, until a test sets `is_robust`.  It has no digest, so a seal tolerates other results."""

    is_robust = False

    def apply_transition(self, transition: Any) -> int:
        if transition.get("tag") == "bad" and not self.is_robust:
            raise MemoryError
        return super().apply_transition(transition)


class Persistent(Relenting):
    """It has `applied_index`.  `Forgetful` lets its state survive a restart."""

    index = 0

    def applied_index(self) -> int:
        return self.index

    def set_applied_index(self, index: int) -> None:
        self.index = index


class Forgetful(Mortal):
    """A world in which a follower loses its skip mark, and executes the marked entry while it is cut off."""

    def boot(self, id: str, **options: Any) -> None:
        if self.machine is Persistent and id in self.machines:
            options["machines"] = {GROUP: self.machines[id]}
        super().boot(id, **options)
        self.machines[id] = options.get("machines", {GROUP: self.machines[id]})[GROUP]

    def execute_skipped_entry(self) -> str:
        """Return the follower once it has executed the entry.  The others then decide to skip the entry."""
        index = self.poison(BAD)
        for id in IDS:
            self.skip(id, index)
        for id in IDS[:2]:
            self.restart(id)
        follower = "n1" if self.elect() == "n2" else "n2"
        self.until(lambda: "waits for n3 to" in str(self.driver(self.elect()).status()["problems"]))
        self.cut.add(follower)
        self.rows[follower].outcome_file = OutcomeFile()
        self.restart(follower)
        self.machines[follower].is_robust = True
        self.raft(follower).resume(index)
        self.until(lambda: self.machines[follower].value == 1_001)
        self.restart("n3")
        self.until(lambda: self.driver("n3").applied > index)
        self.errors.clear()
        return follower

    def stop(self, id: str) -> None:
        shutdown = Shutdown(self.nodes[id])
        self.until(shutdown.step, 60_000)
        self.nodes.pop(id).close()


@pytest.mark.slow_cases
@pytest.mark.parametrize("machine", [Relenting, Persistent])
@pytest.mark.parametrize("is_graceful", [True, False])
@pytest.mark.parametrize("is_sealed", [False, True])
def test_follower_that_lost_its_mark_and_saved_the_skipped_write_copies_the_state_before_any_read(
    core: Any, machine: Any, is_graceful: bool, is_sealed: bool
) -> None:
    """With `is_sealed`, the follower receives the decision together with a later seal."""
    world = Forgetful(core, machine)
    follower = world.execute_skipped_entry()
    if is_graceful:
        world.stop(follower)
    else:
        del world.nodes[follower]
    if is_sealed:
        world.result(world.propose(world.elect(), {"add": 0}))
        world.run(3_000)
    world.cut.clear()
    world.restart(follower)
    assert world.result(world.read(follower, 15_000)) == 1
    world.result(world.propose(world.elect(), {"add": 1}))
    assert world.values() == [2, 2, 2]
    assert not world.errors


@pytest.mark.slow_cases
@pytest.mark.parametrize("machine", [Persistent, Relenting])
def test_running_follower_that_executed_a_skipped_write_stops_and_drops_the_write_after_a_restart(
    core: Any, machine: Any
) -> None:
    world = Forgetful(core, machine)
    follower = world.execute_skipped_entry()
    world.cut.clear()
    world.until(lambda: follower in world.errors)
    assert "which the others skipped" in world.errors[follower]
    world.restart(follower)
    world.machines[follower].is_robust = True
    assert world.result(world.read(follower, 15_000)) == 1


@pytest.mark.slow_cases
@pytest.mark.parametrize("machine", [Persistent, Relenting])
@pytest.mark.parametrize("loses_record", [True, False])
def test_replicas_that_skipped_an_entry_do_not_diverge_if_all_restart_before_its_seal(
    core: Any, machine: Any, loses_record: bool, caplog: pytest.LogCaptureFixture
) -> None:
    world = Forgetful(core, machine)
    index = world.poison(BAD)
    world.skip_everywhere(index)
    world.until(lambda: all(world.driver(id).applied > index for id in IDS))
    for id in IDS:
        if loses_record:
            world.rows[id].outcome_file = OutcomeFile()
        world.restart(id)
    assert world.values() == [1, 1, 1]
    assert "which the others skipped" not in caplog.text
