"""Tests that a new group starts at the versions of the quorum that founds it, and of who holds those versions back."""

import pytest

from raftplug import Replicated, replicated
from raftplug.base.constants import MACHINE_VERSION
from raftplug.base.operations import MakeSnapshot
from raftplug.base.protocol import OLDEST, SUPPORTED
from raftplug.base.settings import Settings
from raftplug.classes.calls import ONCE
from raftplug.core import Future
from raftplug.errors import MachineFailed
from raftplug.machine.state_machine import Snapshot
from support.protocols import report_version, supporting
from support.world import IDS, Counter, World


def machine_of_version(number):
    class Versioned:
        """Answers writes and reads with the version at which the group applies entries."""

        version = number
        value = 1

        def apply_at(self, transition, at):
            return at.version

        def upgraded(self, at):
            self.value = at.version

        def digest(self):
            return b"%d" % self.value

        def create_snapshot(self, index, term):
            return Snapshot(index, term, self.value)

        def set_snapshot(self, snapshot):
            self.value = snapshot.data

    return Versioned


class Counted(Replicated):
    count = 0

    @replicated
    def add(self):
        self.count += 1
        return self.count


def start(world, id, version):
    world.machine = machine_of_version(version)
    world.restart(id)


def stalled_founding(core):
    """Return a world whose first leader waits for the state machine version of n3, and that leader."""
    world = World(core, machine=machine_of_version(3), is_strict=True)
    world.restart("n3", settings=Settings(lead_reluctance=5))
    world.driver("n3").tap(sent=lambda send: lambda *item: item[1] == MACHINE_VERSION or send(*item))
    world.until(world.leader)
    return world, world.leader()


def first_write(world, transition=None):
    return world.result(world.propose("n1", transition))


@pytest.mark.parametrize("absent", [(), ("n3",)])
def test_first_write_of_a_new_group_is_applied_at_the_current_versions(core, absent):
    world = World(core, machine=machine_of_version(3), is_strict=True)
    world.cut.update(absent)
    assert first_write(world) == 3
    assert world.driver("n1").sessions.protocol.version == SUPPORTED


@pytest.mark.parametrize("reader", ["leader", "follower"])
def test_first_read_of_a_new_group_sees_the_current_machine_version(core, reader):
    world, leader = stalled_founding(core)
    id = leader if reader == "leader" else next(id for id in IDS if id != leader)
    assert world.result(world.read(id)) == 3


def test_new_group_without_ticks_starts_at_the_current_protocol_although_a_member_is_absent(core):
    world = World(core, machine=Counter, is_strict=True)
    world.cut.add("n3")
    assert first_write(world, {"add": 1}) == 1
    assert world.driver("n1").sessions.protocol.version == SUPPORTED


def test_first_call_of_a_new_class_follows_the_current_rules_although_a_member_is_absent(core):
    world = World(core, machine=Counted, is_strict=True)
    world.cut.add("n3")
    first_write(world, {ONCE: ["key", 60, ["add"]]})  # The earliest rules reject an idempotency key.
    assert world.driver("n1").sessions.protocol.version == SUPPORTED


@pytest.mark.parametrize("older", IDS)
def test_running_member_with_an_older_machine_holds_a_new_group_at_its_version(core, older):
    world = World(core, machine=machine_of_version(3), is_strict=True)
    start(world, older, 2)
    assert first_write(world) == 2
    start(world, older, 3)
    world.run(2_000)
    assert first_write(world) == 3


def test_older_member_that_turns_up_after_the_founding_stops_and_names_the_version(core):
    world = World(core, machine=machine_of_version(3), is_strict=True)
    world.cut.add("n3")
    start(world, "n3", 2)
    assert first_write(world) == 3
    world.cut.clear()
    with pytest.raises(MachineFailed, match="it applies at version 3, and Versioned here has version 2"):
        world.run(5_000)


def test_running_member_that_reports_no_version_delays_the_founding_by_an_election_timeout(core):
    world, leader = stalled_founding(core)
    began = world.now
    assert world.result(world.propose(leader, None)) == 3
    assert 1 <= (world.now - began) / 1000 / world.settings.election_timeout_ms < 1.5


def test_snapshot_that_is_requested_during_the_founding_does_not_end_it(core):
    world, leader = stalled_founding(core)
    world.run(100)
    driver = world.driver(leader)
    world.nodes[leader].call(
        driver, driver.requester.ask, MakeSnapshot(driver.applied), Future(), world.now + 5_000_000
    )
    world.run(100)
    assert world.result(world.propose(leader, None)) == 3


@pytest.mark.parametrize(("has_run", "version"), [(True, 2), (False, 3)])
def test_absent_member_holds_a_stored_group_back_only_if_it_has_ever_run(core, has_run, version):
    world = World(core, machine=machine_of_version(2), is_strict=True)
    if not has_run:
        world.cut.add("n3")
    assert first_write(world) == 2
    world.run(1_000)
    world.cut.add("n3")
    for id in ("n1", "n2"):
        start(world, id, 3)
    world.run(5_000)
    assert first_write(world) == version


def test_running_member_with_an_older_release_holds_a_new_group_at_its_protocol(core):
    world = World(core, machine=machine_of_version(3), is_strict=True)
    world.restart("n3", settings=Settings(lead_reluctance=5))
    report_version(world.nodes["n3"], OLDEST)
    assert first_write(world) == 3
    world.run(2_000)
    assert world.driver("n1").sessions.protocol.version == OLDEST
    world.restart("n3")
    world.run(2_000)
    assert world.driver("n1").sessions.protocol.version == SUPPORTED


@pytest.mark.parametrize(("has_run", "protocol"), [(True, OLDEST), (False, SUPPORTED)])
def test_absent_member_that_has_run_holds_a_stored_group_at_the_oldest_supported_protocol(core, has_run, protocol):
    with supporting(3):
        world = World(core, machine=Counter, is_strict=True)
        if not has_run:
            world.cut.add("n3")
        first_write(world, {"add": 1})
        world.run(1_000)
    world.cut.add("n3")
    for id in ("n1", "n2"):
        world.restart(id)
    assert first_write(world, {"add": 1}) == 2
    world.run(1_000)
    assert world.driver("n1").sessions.protocol.version == protocol
