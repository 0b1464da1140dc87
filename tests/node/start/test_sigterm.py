"""The warning of a missing SIGTERM handler, whatever happens to the log.  runtime/test_exit.py has real signals."""

from dataclasses import replace

import pytest

from raftplug import Settings
from raftplug.node.start import sigterm
from raftplug.runtime.threads import run_here
from support.world import IDS, Counter, World

ADD = {"add": 1}


class Threaded(Counter):
    def query_while_busy(self, request, backlog):
        return NotImplemented  # A state machine with this method always runs in its own thread.


def restart_unhandled(world, id, **options):
    world.restart(id, is_sigterm_handled=lambda: False, **options)


def warnings(caplog):
    return caplog.text.count("has no handler for SIGTERM")


def depose_with_uncommitted_writes(world, count):
    """Return a former leader that is cut off, and whose log ends with `count` writes that the new leader lacks."""
    former = world.elect()
    world.result(world.propose(former, ADD))
    world.run(300)
    world.cut.add(former)
    for _ in range(count):
        world.propose(former, ADD)
    world.until(lambda: world.leader() is not None)
    return former


def rejoin(world, id):
    world.cut.clear()
    world.until(lambda: world.driver(id).applied == world.raft(world.leader()).log.last_index)
    assert world.nodes[id].diagnostics.errors == {}


@pytest.mark.parametrize("has_job_first", [True, False], ids=["after the first job", "before the first job"])
@pytest.mark.parametrize("replacing_writes", [0, 1, 40], ids=lambda count: f"{count} writes replace 30")
def test_log_truncation_alone_causes_no_missing_sigterm_handler_warning(core, caplog, has_job_first, replacing_writes):
    world = World(core)
    former = depose_with_uncommitted_writes(world, 30)
    for _ in range(replacing_writes):
        world.result(world.propose(world.leader(), ADD))
    restart_unhandled(world, former)
    if has_job_first:
        world.until(lambda: world.driver(former).applied)  # It replays its log after a few timeouts without a leader.
    else:
        # The next leader must search for the end of the common log, so the first append that matches has entries.
        second = world.leader()
        (third,) = set(IDS) - {former, second}
        world.nodes[second].call(world.driver(second), world.raft(second).transfer, third)
        world.until(lambda: world.leader() == third)
        assert not world.driver(former).applied
    assert warnings(caplog) == 0

    rejoin(world, former)
    assert world.result(world.read(former)) == 1 + replacing_writes
    assert warnings(caplog) == min(replacing_writes, 1)

    world.result(world.propose(world.leader(), ADD))
    assert world.result(world.read(former)) == 2 + replacing_writes
    assert warnings(caplog) == 1


@pytest.mark.parametrize("uncommitted", [0, 30], ids=["the log was shorter", "the log was longer"])
def test_missing_sigterm_handler_is_reported_only_at_the_first_write_after_a_snapshot_install(
    core, caplog, uncommitted
):
    world = World(core, settings=replace(Settings(), keep_entries=0))
    former = depose_with_uncommitted_writes(world, uncommitted)
    restart_unhandled(world, former)
    world.until(lambda: world.driver(former).applied)
    leader = world.leader()
    world.result(world.propose(leader, ADD))
    written = world.driver(leader).applied
    world.nodes[leader].call(world.driver(leader), world.driver(leader).compaction.want, written)
    world.until(lambda: world.raft(leader).log.base_index >= written)

    rejoin(world, former)
    assert world.raft(former).log.base_index >= written
    assert warnings(caplog) == 0  # The snapshot has the write, so a restart would not replay it.
    world.result(world.propose(former, ADD))
    assert world.result(world.read(former)) == 3
    assert warnings(caplog) == 1


def test_catching_up_after_a_restart_causes_no_missing_sigterm_handler_warning(core, caplog):
    world = World(core)
    leader = world.elect()
    follower = next(id for id in IDS if id != leader)
    world.run(300)
    del world.nodes[follower]
    world.result(world.propose(leader, ADD))
    restart_unhandled(world, follower)
    rejoin(world, follower)
    assert world.result(world.read(follower)) == 1
    assert warnings(caplog) == 0


def test_missing_sigterm_handler_is_reported_for_a_state_machine_in_its_own_thread(core, caplog):
    world = World(core, machine=Threaded)
    restart_unhandled(world, "n1", own_thread=lambda group: run_here)
    leader = world.elect()
    world.until(lambda: world.driver("n1").on_thread)
    world.result(world.propose(leader, ADD))
    assert world.result(world.read("n1")) == 1
    assert warnings(caplog) == 1


def test_writes_to_any_group_cause_one_missing_sigterm_handler_warning(core, caplog):
    world = World(core, groups=("a", "b", "c"))
    restart_unhandled(world, "n1")
    world.elect()
    world.run(300)
    for _ in range(6):
        world.result(world.propose("n1", ADD, group="c"))
    assert warnings(caplog) == 1
    assert "group c may be unable to start" in caplog.text


def test_writes_to_several_groups_cause_only_one_missing_sigterm_handler_warning(core, caplog):
    world = World(core, groups=("a", "b"))
    restart_unhandled(world, "n1")
    world.elect()
    world.run(300)
    for group in "abab":
        world.result(world.propose("n1", ADD, group=group))
    assert warnings(caplog) == 1


def test_state_machine_with_stable_transitions_causes_no_missing_sigterm_handler_warning(core, caplog):
    class Stable(Counter):
        stable_transitions = True

    world = World(core, machine=Stable)
    restart_unhandled(world, "n1")
    world.elect()
    world.run(300)
    assert world.result(world.propose("n1", ADD)) == 1
    assert warnings(caplog) == 0


def test_handler_installed_before_the_first_write_prevents_the_sigterm_warning(core, caplog):
    world, handlers = World(core), []
    world.restart("n1", is_sigterm_handled=lambda: bool(handlers))
    leader = world.elect()
    world.run(300)
    handlers.append(print)
    world.result(world.propose(leader, ADD))
    assert world.result(world.read("n1")) == 1
    assert warnings(caplog) == 0


def test_error_in_the_sigterm_check_is_logged_and_stops_no_node(core, caplog, monkeypatch):
    monkeypatch.setattr(sigterm, "_has_write_after", lambda *_: 1 / 0)
    world = World(core)
    restart_unhandled(world, "n1")
    world.result(world.propose(world.elect(), ADD))
    assert world.result(world.read("n1")) == 1
    assert caplog.text.count("the node keeps running") == 1
    assert "ZeroDivisionError" in caplog.text
