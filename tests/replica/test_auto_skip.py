"""With `auto_skip`, a write that stops every replica fails by itself, and no acknowledged write is ever skipped.

`Site` runs real nodes on a virtual clock.  Its `Journal` appends each write, and only then raises for the write BAD, so
a failure always leaves a half-changed state.  `Site.failures` says how often each node's state machine still fails.
"""

import errno
import logging
import math
import os
import sqlite3
from functools import partial
from itertools import pairwise
from unittest import mock

import pytest

import raftplug
from raftplug import Settings, StateMachine, codec
from raftplug._base.constants import FOLLOWER, LEADER, SESSION_TRANSITION
from raftplug._machine.failures import may_be_poison
from raftplug._util.foreign import described
from raftplug.errors import LocalFailure, OutOfSpace, StateDamaged, TransitionFailed
from raftplug.replica.skips import SKIP, Skips, decisions_in
from raftplug.storage.outcome_file import DirectoryOutcomeFile
from raftplug.testing import VirtualCluster
from support.deployment import IDS, Deployment, Ledger

ON = Settings(auto_skip=1)
OFF = Settings()
BAD = "bad"
ALWAYS = math.inf
TIMEOUT_S = 30


class Journal(Ledger):
    error = MemoryError

    def __init__(self, fails):
        super().__init__()
        self.fails = fails

    def apply_transition(self, transition):
        self.items.append(transition)
        if transition == BAD and self.fails():
            raise self.error
        return len(self.items)


class Batches(Journal):
    def apply_batch(self, transitions):
        return [self.apply_transition(each) for each in transitions]


class Site(Deployment):
    def __init__(self, root, machine=Journal, settings=ON):
        super().__init__(root, settings=settings)
        self.machine = machine
        self.failures = dict.fromkeys([*IDS, "n4"], ALWAYS)
        self.attempts = dict.fromkeys(self.failures, 0)

    def __enter__(self):
        super().__enter__().start()
        self.heal = partial(setattr, self.hub, "drop", self.hub.drop)
        self.write("first")
        self.sleep(1)
        return self

    def launch(self, id, **changes):
        return super().launch(id, groups={"a": partial(self.machine, partial(self._fails, id))}, **changes)

    def _fails(self, id):
        self.attempts[id] += 1
        self.failures[id] -= 1
        return self.failures[id] >= 0

    def write(self, item):
        """Return a write's result, or the kind of its failure."""
        try:
            return self.client().propose(item, timeout=TIMEOUT_S)
        except TransitionFailed as error:
            return error.kind

    def leader(self):
        return self.until(lambda: next((id for id in self.running() if self.nodes[id].leader == id), None))

    def raft(self, id):
        return self.nodes[id]._runtime.loop.drivers["a"].raft

    def lose_messages(self, is_lost):
        """Also lose messages if `is_lost(source, target, message)`, until `heal` or the returned function is called."""
        drop = self.hub.drop
        self.hub.drop = lambda *route: is_lost(*route) or drop(*route)
        return partial(setattr, self.hub, "drop", drop)

    def running(self):
        return [id for id, node in self.nodes.items() if node.failure is None]

    def states(self):
        return [self.nodes[id].read(None, timeout=TIMEOUT_S) for id in self.running()]

    def held(self, id):
        """Return the node's problem `entry_held`, or None."""
        problems = self.nodes[id].status()["problem_details"]
        return next((each for each in problems if each["code"] == "entry_held"), None)

    def skips(self):
        return [self.nodes[id].status()["metrics"]["entries_skipped"] for id in self.running()]

    def stop_reason(self, id):
        return described(self.until(lambda: self.nodes[id].failure))

    def acknowledge_on_the_leader_only(self, propose=None):
        """Have the leader execute and acknowledge BAD, and kill it before it seals that outcome or hears of a failure.

        Return its id.  From now on, it would fail at BAD too.
        """
        leader = self.leader()
        self.failures[leader] = 0
        future = (propose or self.nodes[leader].propose)(BAD)
        future.add_done_callback(lambda _: self.cut.add(leader))
        assert future.result(TIMEOUT_S) == 2
        self.kill(leader)
        self.cut.discard(leader)
        self.failures[leader] = ALWAYS
        return leader

    def lose_outcomes(self, id):
        """Make a killed node's record of outcomes lose its unsynced rows, as a power failure can."""
        (self.root / id / "outcomes").write_bytes(b"")

    def check_holds_without_a_skip(self, reason):
        self.until(lambda: all(map(self.held, self.nodes)))
        self.sleep(10)
        assert self.skips() == [0] * len(self.nodes)
        for id in self.nodes:
            assert reason in self.held(id)["text"]
            assert "can discard an acknowledged write" in self.held(id)["remedy"]


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


# -- a write that fails everywhere -------------------------------------------------------------------------------------


@pytest.mark.parametrize("error", [MemoryError, RecursionError, SystemExit, FileNotFoundError(errno.ENOENT, "gone")])
def test_a_write_that_fails_on_every_replica_is_skipped_and_leaves_no_trace(error, tmp_path, caplog):
    with Site(tmp_path, type("Failing", (Journal,), {"error": error})) as site:
        assert [site.write(BAD), site.write("last")] == ["EntrySkipped", 2]
        assert site.states() == [["first", "last"]] * 3
        assert site.skips() == [1, 1, 1]
        assert [site.attempts[id] for id in IDS] == [1, 1, 1]
        for id in IDS:
            site.kill(id)
        site.start()
        assert site.states() == [["first", "last"]] * 3
    logged = [record for record in caplog.records if "auto_skip: entry" in record.getMessage()]
    assert [record.levelno for record in logged] == [logging.ERROR] * 3
    assert "in apply_transition" in logged[0].exc_text


@pytest.mark.parametrize("is_leader", [True, False])
def test_node_propose_fails_with_entry_skipped_only_for_the_poison_write(site, is_leader):
    leader = site.leader()
    node = site.nodes[leader if is_leader else next(id for id in IDS if id != leader)]
    before, bad, after = [node.propose(item, timeout=TIMEOUT_S) for item in ("before", BAD, "after")]
    assert (before.result(), bad.exception().kind, after.result()) == (2, "EntrySkipped", 3)


def test_only_the_poison_write_of_a_batch_is_skipped(tmp_path):
    with Site(tmp_path, Batches) as site:
        futures = [site.client().propose_async(item, timeout=TIMEOUT_S) for item in ("before", BAD, "after")]
        assert futures[1].exception().kind == "EntrySkipped"
        assert site.states() == [["first", "before", "after"]] * 3


class Tree(raftplug.Replicated):
    visits: int = 0

    @raftplug.replicated
    def visit(self, is_cycle=False):
        self.visits += 1
        return self._descend() if is_cycle else self.visits

    def _descend(self):
        return self._descend()


@pytest.mark.parametrize("is_keyed", [False, True])
def test_the_first_call_to_a_class_can_be_skipped(is_keyed):
    with VirtualCluster(raftplug.keyed(Tree) if is_keyed else Tree, ON) as cluster:
        tree = raftplug.objects(Tree, cluster.client)["oak"] if is_keyed else raftplug.proxy(Tree, cluster.client)
        with pytest.raises(TransitionFailed, match="EntrySkipped"):
            tree.visit(is_cycle=True)
        assert tree.visit() == 1


def test_no_read_or_snapshot_sees_the_half_changed_state(tmp_path):
    seen = []

    class Watched(Journal):
        def query(self, request):
            seen.extend(self.items)
            return super().query(request)

        def create_snapshot(self, index, term):
            seen.extend(self.items)
            return super().create_snapshot(index, term)

    with Site(tmp_path, Watched, Settings(auto_skip=1, snapshot_entries=1)) as site:
        future = site.client().propose_async(BAD, timeout=TIMEOUT_S)
        reads = []
        while not future.done():
            for consistency in ("stale", "linearizable"):
                reads += [
                    node.read_async(None, timeout=TIMEOUT_S, consistency=consistency) for node in site.nodes.values()
                ]
            site.sleep(0.002)
        assert {tuple(read.result()) for read in reads} == {("first",)}
    assert set(seen) == {"first"}


def test_a_learner_must_fail_too_before_the_write_is_skipped(site):
    site.client().change_members("learn", "n4")
    site.start("n4", bootstrap=False)
    site.until(lambda: site.nodes["n4"].read(None) == ["first"])
    site.kill("n4")
    future = site.client().propose_async(BAD, timeout=TIMEOUT_S)
    site.sleep(5)
    assert "waits for n4" in site.held("n1")["text"]
    assert "can discard an acknowledged write" in site.held("n1")["remedy"]
    site.start("n4", bootstrap=False)
    assert future.exception().kind == "EntrySkipped"


def test_the_replicas_stop_once_ten_recent_entries_were_skipped_even_after_a_restart(site):
    assert [site.write(BAD) for _ in range(10)] == ["EntrySkipped"] * 10
    site.client().propose_async(BAD)
    for _ in range(2):
        site.until(lambda: len(site.running()) < 2)
        stopped = next(id for id in IDS if id not in site.running())
        assert "10 of the last 1,000 entries were skipped" in site.stop_reason(stopped)
        site.stop()
        site.start()


@pytest.mark.slow
def test_skips_older_than_a_thousand_entries_do_not_count(site):
    assert [site.write(BAD) for _ in range(10)] == ["EntrySkipped"] * 10
    for future in [site.client().propose_async(number) for number in range(1_000)]:
        future.result()
    assert site.write(BAD) == "EntrySkipped"


# -- a write that fails on some replicas -------------------------------------------------------------------------------


@pytest.mark.parametrize("is_leader", [True, False])
@pytest.mark.parametrize("failures", [1, ALWAYS])
def test_write_that_fails_on_one_replica_is_kept_and_retried_once_there(site, is_leader, failures):
    leader = site.leader()
    weak = leader if is_leader else next(id for id in IDS if id != leader)
    site.failures = dict.fromkeys(IDS, 0) | {weak: failures}
    assert [site.write(BAD), site.write("last")] == [2, 3]
    site.sleep(5)
    assert site.attempts[weak] == 2
    assert site.states() == [["first", BAD, "last"]] * (3 if failures == 1 else 2)
    if failures == ALWAYS:
        assert "another member has executed the entry" in site.stop_reason(weak)


# -- never an acknowledged write ---------------------------------------------------------------------------------------


def test_replica_with_an_incomplete_outcome_record_stops_instead_of_marking_the_write(site):
    author = site.acknowledge_on_the_leader_only()
    site.lose_outcomes(author)
    site.start(author)
    assert "record of outcomes is incomplete" in site.stop_reason(author)
    site.failures = dict.fromkeys(IDS, 0)
    site.restart(author)
    assert site.states() == [["first", BAD]] * 3


class Meter(raftplug.Replicated):
    total: int = 0

    @raftplug.replicated
    def add(self, amount, needed_file):
        self.total += amount
        self._require(needed_file)
        return self.total

    @raftplug.unchecked
    def _require(self, file):
        os.stat(file)


@pytest.fixture
def checkpointed(tmp_path):
    """A group whose killed leader has acknowledged a write that only its checkpoint, and not its record, still shows.

    Yield the group, the leader's id, and the file without which that write now fails on every member.
    """
    (file := tmp_path / "needed").touch()
    with Deployment(tmp_path, {"a": partial(raftplug.keyed, Meter)}, settings=ON) as site:
        meter = raftplug.objects(Meter, site.start().client())["gas"]
        assert meter.add(1, str(tmp_path)) == 1
        site.sleep(3)
        author = site.client().status()["leader"]
        raft = site.nodes[author]._runtime.loop.drivers["a"].raft
        kinds, before = raft.log.kind_at, raft.commit

        def hide_the_commit(source, target, message):
            is_committed = any(kinds(index) == SESSION_TRANSITION for index in range(before + 1, raft.commit + 1))
            return is_committed and author in (source, target) and {source, target} <= set(IDS)

        drop, site.hub.drop = site.hub.drop, hide_the_commit
        assert meter.add(100, str(file)) == 101
        file.unlink()
        site.sleep(1)
        site.kill(author)
        site.hub.drop = drop
        (tmp_path / author / "outcomes").write_bytes(b"")
        site.until(lambda: all("entry_held" in site.codes(id) for id in site.nodes))
        yield site, author, file


def total_once_the_cause_is_gone(site, file):
    site.sleep(10)
    file.touch()
    site.stop()
    return raftplug.objects(Meter, site.start().client(), timeout=TIMEOUT_S)["gas"].add(0, str(file))


def test_a_write_that_only_a_checkpoint_shows_as_executed_is_not_skipped(checkpointed):
    """A reload after a second poison write discards the checkpoint."""
    site, author, file = checkpointed
    site.client().propose_async({"key": "gas", "call": ["add", 1000, str(file)]}, timeout=TIMEOUT_S)
    site.sleep(3)
    with mock.patch.object(Skips, "receive"):  # Or the author would ask for KEEP before it reloads.
        site.start(author)
        site.sleep(1)
    assert total_once_the_cause_is_gone(site, file) == 1101


@pytest.mark.parametrize("settings", [ON, OFF], ids=["on", "off at first"])
def test_a_write_is_not_skipped_if_the_checkpoint_that_shows_it_is_corrupted(checkpointed, settings):
    site, author, file = checkpointed
    site.cut.add(author)
    site.start(author, settings=settings)
    site.sleep(1)
    site.kill(author)
    site.cut.clear()
    (rows,) = (site.root / author).rglob("raftplug-objects.db")
    for each in rows.parent.glob("*.db*"):
        each.write_bytes(b"x" * 100 + each.read_bytes()[100:])
    site.start(author)
    assert total_once_the_cause_is_gone(site, file) == 101


@pytest.mark.parametrize("settings", [ON, OFF], ids=["on", "off at first"])
def test_a_write_is_not_skipped_if_the_snapshot_that_shows_it_is_corrupted(site, settings):
    author = site.leader()
    site.failures[author] = 0
    future = site.nodes[author].propose(BAD)
    future.add_done_callback(lambda _: site.cut.add(author))
    assert future.result(TIMEOUT_S) == 2
    driver = site.nodes[author]._runtime.loop.drivers["a"]
    driver.compaction.want(driver.applied)
    site.sleep(3)
    site.kill(author)
    site.lose_outcomes(author)
    site.failures[author] = ALWAYS
    site.start(author, settings=settings)
    site.sleep(1)
    site.kill(author)

    state = codec.encode(["first", BAD])
    (file,) = (each for each in (site.root / author).iterdir() if each.is_file() and state in each.read_bytes())
    file.write_bytes(file.read_bytes().replace(state, state.upper()))
    site.cut.clear()
    site.start(author)
    site.sleep(10)
    site.failures = dict.fromkeys(IDS, 0)
    site.stop()
    assert site.start().states() == [["first", BAD]] * 3


def test_a_write_is_not_skipped_after_its_only_executor_was_replaced(site):
    author = site.acknowledge_on_the_leader_only()
    site.start(author, directory="new disk")
    site.check_holds_without_a_skip(f"{author} may have executed it before being removed or replaced")

    # The remedy that keeps the write.
    site.failures = dict.fromkeys(site.failures, 0)
    site.start("n4", bootstrap=False)
    assert site.states() == [["first", BAD]] * 4


def test_skip_blocked_by_a_removal_proceeds_only_once_all_members_restart_without_auto_skip(site):
    author = site.acknowledge_on_the_leader_only()
    site.client().change_members("remove", author, timeout=TIMEOUT_S)
    site.check_holds_without_a_skip("removed or replaced")
    first, second = site.nodes
    site.restart(first, settings=OFF)
    site.client().transfer_leadership(first, timeout=TIMEOUT_S)
    site.sleep(5)
    site.restart(second)
    site.sleep(10)
    assert site.skips() == [0, 0]
    site.restart(second, settings=OFF)
    assert site.states() == [["first"]] * 2


@pytest.mark.parametrize("restarts", [False, True])
def test_a_write_is_not_skipped_if_it_was_logged_during_the_removal_of_its_executor(site, restarts):
    site.restart("n1", settings=OFF)  # With `auto_skip`, it would not accept the write.
    site.client().transfer_leadership("n1", timeout=TIMEOUT_S)
    site.sleep(2)
    leader = site.nodes["n1"]
    raft = leader._runtime.loop.drivers["a"].raft

    def propose_behind_the_removal(item):
        def pause_once_the_removal_is_logged(source, target, message):
            is_paused = "n1" not in raft.configuration.members() and "n1" in (source, target)
            return is_paused or drop(source, target, message)

        drop, site.hub.drop = site.hub.drop, pause_once_the_removal_is_logged
        site.clock.start("remove", remove)
        site.until(lambda: "n1" not in raft.configuration.members())
        future = leader.propose(item)
        site.sleep(0.01)
        site.hub.drop = drop
        return future

    def remove():
        with raftplug.Client(site.url, "a") as client:
            client.change_members("remove", "n1", timeout=TIMEOUT_S)

    site.acknowledge_on_the_leader_only(propose_behind_the_removal)
    site.until(lambda: all(map(site.held, site.nodes)))
    if restarts:  # The snapshot of a graceful shutdown replaces the log that has the removal.
        site.stop()
        site.start("n2", "n3")
    site.check_holds_without_a_skip("does not show that the removal of n1 was committed")


def remove_n1_and_restart_it_unaware(site, settings, meanwhile=lambda: None):
    """Leave n1 running with its removal and the proof in its log, but without knowing that they are committed.

    n2 and n3 cannot reach each other, so n1 will be elected again.
    """
    site.client().transfer_leadership("n2", timeout=TIMEOUT_S)
    site.sleep(2)
    site.cut.add("n1")
    site.client().change_members("remove", "n1", timeout=TIMEOUT_S)
    site.sleep(0.02)
    site.lose_messages(lambda source, target, _: {source, target} == {"n2", "n3"})
    meanwhile()
    site.nodes["n1"].is_killed = True  # It must not save a final snapshot when it learns of its removal.
    removed = site.raft("n1")
    site.cut.clear()
    site.until(lambda: removed.stable == site.raft("n2").log.last_index)
    site.kill("n1")
    site.sleep(3)
    site.start("n1", settings=settings)
    site.sleep(0.01)
    return site.raft("n1")


def test_a_write_is_not_skipped_if_a_removed_member_without_auto_skip_was_elected_again_and_logged_it(site):
    n1 = remove_n1_and_restart_it_unaware(site, OFF)
    resume = site.lose_messages(lambda source, target, _: "n1" in (source, target) and n1.role == LEADER)
    site.until(lambda: n1.role == LEADER)

    def propose_before_the_first_commit(item):
        future = site.nodes["n1"].propose(item)
        site.sleep(0.01)
        resume()
        return future

    site.acknowledge_on_the_leader_only(propose_before_the_first_commit)
    site.heal()
    site.check_holds_without_a_skip("does not show that the removal of n1 was committed")


def test_a_removed_member_that_is_elected_again_does_not_acknowledge_the_retry_of_a_skipped_write(site):
    futures = []

    def propose():
        futures.append(site.client().propose_async(BAD, timeout=4 * TIMEOUT_S))
        site.sleep(0.01)

    site.failures["n1"] = 0
    n1 = remove_n1_and_restart_it_unaware(site, ON, propose)
    site.lose_messages(lambda *route: {*route[:2]} <= set(IDS) and n1.role == LEADER and n1.transferee is None)
    futures[0].add_done_callback(lambda _: site.cut.add("n1"))
    site.until(lambda: n1.role == LEADER)
    site.sleep(0.2)  # The client's retry reaches n1.
    site.clock.start("stop", site.nodes.pop("n1").stop)  # During the leadership transfer, n1 does not step down.
    site.sleep(5)
    site.heal()
    with pytest.raises(TransitionFailed, match="EntrySkipped"):
        futures[0].result(TIMEOUT_S)


def test_a_removed_member_that_is_added_again_does_not_execute_a_write_whose_skip_is_uncommitted(site):
    """It never had to hold, and its final snapshot would keep the write."""

    def has_skip(id):
        log = site.raft(id).log
        return any(verdict == SKIP for _, verdict, _ in decisions_in(log, log.base_index + 1, log.last_index))

    def wait_briefly_for(condition):
        for _ in range(5000):
            if condition():
                return
            site.sleep(0.002)
        pytest.fail("the scenario did not reach its next step in 10 s")

    def add():
        with raftplug.Client(site.url, "a") as client:
            client.change_members("add", "n3", timeout=TIMEOUT_S)

    others = {"n1", "n2"}
    site.client().transfer_leadership("n1", timeout=TIMEOUT_S)
    site.sleep(2)
    site.failures["n3"] = 0
    site.cut.add("n3")
    site.client().change_members("remove", "n3", timeout=TIMEOUT_S)
    site.sleep(0.05)
    site.client().propose_async(BAD, timeout=TIMEOUT_S)
    site.lose_messages(lambda *route: {*route[:2]} == others and has_skip(route[1]) and site.nodes[route[1]].is_leader)
    wait_briefly_for(lambda: any(map(has_skip, others)))
    site.clock.start("add", add)
    wait_briefly_for(lambda: any("n3" in site.raft(id).configuration.members() for id in others))
    site.cut.clear()
    wait_briefly_for(lambda: has_skip("n3"))
    site.sleep(0.02)
    site.cut.add("n3")
    site.heal()
    began = site.clock.monotonic()
    site.stop("n3")
    assert site.clock.monotonic() - began < 5, "the shutdown waited for entries that the replica may not execute"
    site.cut.clear()
    site.start("n3")
    assert site.states() == [["first"]] * 3


def test_a_removed_member_that_is_added_again_catches_up_with_more_than_max_unapplied_bytes(tmp_path):
    with Site(tmp_path, settings=Settings(auto_skip=1, max_unapplied_bytes=1 << 20)) as site:
        site.client().transfer_leadership("n1", timeout=TIMEOUT_S)
        site.kill("n3")
        site.client().change_members("remove", "n3", timeout=TIMEOUT_S)
        for _ in range(40):
            site.write("x" * 200_000)
        site.clock.start("add", partial(site.client().change_members, "add", "n3", timeout=TIMEOUT_S))
        site.sleep(1)
        site.start("n3")
        assert list(map(len, site.states())) == [41] * 3


class LateThird(Site):
    """The leader does not hear from n3 during the bootstrap, so the log does not name the data directory of n3."""

    def write(self, item):
        if item == "first":
            self.lose_messages(lambda source, *_: source == "n3" and (self.raft("n1").term or self.raft("n2").term))
        return super().write(item)


def test_a_leader_logs_its_data_directory_before_it_accepts_a_write(tmp_path):
    """Otherwise an empty disk could take its place without a removal, and the others would skip that write."""
    with LateThird(tmp_path) as site:
        n3, first = site.raft("n3"), site.leader()
        site.heal()
        site.lose_messages(lambda source, _, message: source == first and n3.directory_id in bytes(message))
        site.until(lambda: "first" in site.nodes["n3"].read(None, consistency="stale"))
        site.kill(first)
        resume = site.lose_messages(lambda source, *_: source == "n3" and n3.role in (FOLLOWER, LEADER))
        site.until(lambda: n3.role == LEADER)
        assert "n3" not in n3.configuration.directory_ids

        future = site.nodes["n3"].propose("second", timeout=TIMEOUT_S)
        site.sleep(0.01)
        resume()
        assert future.result(TIMEOUT_S) == 2
        indexes = range(n3.log.base_index + 1, n3.log.last_index + 1)
        written = next(index for index in indexes if b"second" in n3.log.payload_at(index))
        assert "n3" in n3.configuration_at(written).directory_ids


@pytest.mark.parametrize("restarts", [(), ("n2",), ("n2", "n3")])
def test_a_removal_that_was_committed_before_the_write_does_not_prevent_its_skip(site, restarts):
    site.client().change_members("remove", "n1", timeout=TIMEOUT_S)
    site.stop("n1")
    for id in restarts:
        site.restart(id)
    site.sleep(2)
    assert [site.write(BAD), site.write(BAD), site.write("last")] == ["EntrySkipped", "EntrySkipped", 2]


def test_without_auto_skip_existing_skip_marks_take_effect_after_a_member_is_removed(site):
    author = site.acknowledge_on_the_leader_only()
    site.until(lambda: all(map(site.held, site.nodes)))
    site.roll(settings=OFF)
    site.client().change_members("remove", author, timeout=TIMEOUT_S)
    assert site.states() == [["first"]] * 2


def test_write_with_a_sealed_outcome_is_kept_even_if_every_member_agrees_to_skip_it(tmp_path):
    """Without a grant, the leader seals an outcome before it adds that outcome to its own record."""
    with Site(tmp_path, settings=Settings(auto_skip=1, strict_outcomes=1)) as site:
        leader = site.leader()
        site.failures = dict.fromkeys(IDS, 1) | {leader: 0}
        record = tmp_path / leader / "outcomes"
        before = record.read_bytes()
        site.acknowledge_on_the_leader_only()
        record.write_bytes(before)  # As if the disk had refused the row, and even the flag for that failure.
        site.until(lambda: all(site.attempts[id] for id in IDS))
        site.failures[leader] = 1
        site.start(leader)
        assert site.states() == [["first", BAD]] * 3


def test_agreement_to_skip_does_not_count_after_its_member_restarts_without_the_skip_mark(site):
    leader = site.leader()
    forgetful, late = (id for id in IDS if id != leader)
    site.kill(late)
    site.client().propose_async(BAD)
    site.until(lambda: all("waits for " + late in (site.held(id) or {}).get("text", "") for id in site.nodes))
    site.client().transfer_leadership(leader, timeout=TIMEOUT_S)
    site.sleep(1)
    site.kill(forgetful)
    site.lose_outcomes(forgetful)
    site.failures[forgetful] = 0
    with mock.patch.object(Skips, "receive", ignoring(forgetful)):
        site.start(late, forgetful)
        site.sleep(5)
        assert site.skips() == [0, 0, 0]
    site.failures = dict.fromkeys(IDS, 0)
    assert site.states() == [["first", BAD]] * 3


def ignoring(id, receive=Skips.receive):
    """Return a replacement for `Skips.receive` that loses the HOLD messages from one member."""
    return lambda skips, source, body: source == id or receive(skips, source, body)


def test_replica_stops_if_it_cannot_write_its_skip_mark_to_disk(site):
    with mock.patch.object(DirectoryOutcomeFile, "replace", side_effect=OSError(errno.ENOSPC, "No space left")):
        leader = site.leader()
        site.client().propose_async(BAD)
        assert "the mark cannot be written" in site.stop_reason(leader)


# -- what does not qualify ---------------------------------------------------------------------------------------------


def chained(*errors):
    for error, context in pairwise(errors):
        error.__context__ = context
    return errors[0]


@pytest.mark.parametrize(
    ("error", "qualifies"),
    [
        (chained(ValueError(), RecursionError()), True),
        (ExceptionGroup("", [ValueError(), MemoryError()]), True),
        (IsADirectoryError(errno.EISDIR, "Is a directory"), True),
        (ValueError(), False),
        (OSError(errno.ENOSPC, "No space left"), False),
        (PermissionError(errno.EACCES, "Permission denied"), False),
        (chained(MemoryError(), OSError(errno.EIO, "I/O error")), False),
        (chained(LocalFailure("the disk is gone"), FileNotFoundError(errno.ENOENT, "gone")), False),
        (chained(RecursionError(), StateDamaged("a bad page")), False),
        (OutOfSpace("full", bool), False),
        (chained(MemoryError(), sqlite3.OperationalError("disk I/O error")), False),
        (chained(SystemExit(), KeyboardInterrupt()), False),
        (GeneratorExit(), False),
    ],
    ids=repr,
)
def test_may_be_poison_checks_the_whole_exception_chain_for_qualifying_errors(error, qualifies):
    assert may_be_poison(error) == qualifies


class Ticking(Journal):
    def apply_at(self, transition, at):
        self.items.append(transition)

    def due(self):
        return 0 if BAD in self.items else None

    def tick(self, at):
        raise MemoryError


class WithoutSnapshots(StateMachine):
    def __init__(self, fails):
        pass

    def apply_transition(self, transition):
        if transition == BAD:
            raise MemoryError


class OnDisk(Journal):
    def applied_index(self):
        return 0

    def set_applied_index(self, index):
        pass


@pytest.mark.parametrize(
    ("machine", "settings", "note"),
    [
        (Journal, OFF, "with the setting auto_skip"),
        (WithoutSnapshots, ON, "makes no snapshots"),
        (OnDisk, ON, "has applied_index"),
        (Ticking, ON, None),
        (Ticking, OFF, None),
        (WithoutSnapshots, OFF, None),
        (type("Broken", (Journal,), {"error": OSError(errno.EIO, "I/O error")}), ON, None),
    ],
)
def test_a_replica_stops_where_auto_skip_does_not_apply_and_mentions_it_only_where_useful(
    machine, settings, note, tmp_path
):
    with Site(tmp_path, machine, settings) as site:
        leader = site.leader()
        site.client().propose_async(BAD)
        reason = site.stop_reason(leader)
        assert note in reason if note else "auto_skip" not in reason
