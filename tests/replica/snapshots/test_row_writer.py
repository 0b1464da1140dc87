"""Tests for writing a checkpoint's rows outside the event loop, including on a slow or full disk."""

import errno
import threading
from functools import partial
from itertools import count

import pytest

import raftplug
from raftplug.base.statuses import Status
from raftplug.classes import calls
from raftplug.classes.store import store as store_module
from raftplug.classes.store.row_file import FILE, RowFile, damage_of
from raftplug.classes.store.store import Store, Table
from raftplug.core import Future
from raftplug.errors import OutOfSpace, QueryFailed, Unavailable
from support.fleet import Fleet


class Account(raftplug.Replicated):
    def __init__(self):
        self.value = 0

    @raftplug.replicated
    def add(self, amount):
        self.value += amount
        return self.value


class Writers(Fleet):
    """A group whose leader has a writer that runs only when the test says so."""

    def __init__(self, core, root):
        self.root = root
        self.first = None
        self.jobs = []
        self.is_slow = False
        super().__init__(core, Account)

    def boot(self, id, **options):
        def write_rows(job, done):
            self.jobs.append((job, done))
            if not (self.is_slow and id == self.first):
                self.write(-1)

        if id in self.machines:
            self.machines[id].close()
        (self.root / id).mkdir(exist_ok=True)
        self.machine = lambda: raftplug.keyed(Account)(self.root / id, {})
        super().boot(id, **{"write_rows": write_rows, **options})

    def write(self, which=0):
        job, done = self.jobs.pop(which)
        job()
        done(None)

    def deposit(self, key):
        return self.add({"key": key, "call": ["add", 1]})

    def freeze(self):
        """Run until the leader has frozen its rows, and return their index."""
        self.is_slow = True
        self.deposit("b")
        self.until(lambda: self.jobs)
        return self.driver(self.first).applied

    @property
    def store(self):
        return self.machines[self.first].store

    @property
    def checkpoints(self):
        return self.driver(self.first).compaction._checkpoints


@pytest.fixture
def fleet(core, tmp_path):
    fleet = Writers(core, tmp_path)
    fleet.deposit("a")
    fleet.run(700)
    yield fleet
    for machine in fleet.machines.values():
        machine.close()


def refuse_writes(file, after=0):
    """Simulate a full disk for every writing statement after the first `after`."""
    execute, numbers = file._execute, count()

    def limited(statement, values):
        if statement.startswith(("INSERT", "REPLACE", "DELETE", "COMMIT")) and next(numbers) >= after:
            raise OSError(errno.ENOSPC, "no space left")
        return execute(statement, values)

    file._execute = limited


@pytest.mark.slow_cases
def test_calls_continue_while_a_checkpoints_rows_are_written_in_the_background(fleet):
    before = fleet.checkpoints.index
    index = fleet.freeze()
    assert [fleet.deposit(key) for key in "abc"] == [2, 2, 1]
    assert fleet.add({calls.DELETE: "a"})
    fleet.run(600)
    assert list(fleet.machines[fleet.first].keys()) == ["b", "c"]
    assert (fleet.checkpoints.index, len(fleet.jobs), fleet.store.frozen.has_ended()) == (before, 1, False)
    fleet.write()
    fleet.run(2)
    assert (fleet.checkpoints.index, fleet.store.frozen) == (index, None)


@pytest.mark.slow_cases
@pytest.mark.parametrize("step", ["frozen", "written", "committed", "ended"])
def test_a_crash_at_any_step_leaves_one_whole_checkpoint(fleet, step):
    before = fleet.checkpoints.index
    index = fleet.freeze()
    fleet.deposit("b")
    if step == "written":
        fleet.store.file.write(fleet.store.frozen.memtable)
    elif step == "committed":
        fleet.store.frozen.write()
    elif step == "ended":
        fleet.write()
        fleet.run(2)
    fleet.is_slow = False
    fleet.restart(fleet.first)
    assert fleet.driver(fleet.first).applied == (index if step in ("committed", "ended") else before)
    assert fleet.deposit("b") == 3
    fleet.until(lambda: len({machine.digest() for machine in fleet.machines.values()}) == 1)


@pytest.mark.slow
def test_a_full_disk_stops_an_idle_replica_which_then_rebuilds_its_state(fleet):
    before = fleet.checkpoints.index
    fleet.freeze()
    refuse_writes(fleet.store.file)
    fleet.write()
    fleet.run(2)
    assert fleet.has(Status.OUT_OF_SPACE, fleet.first) and fleet.checkpoints.index == before
    fleet.is_slow = False
    fleet.until(lambda: not fleet.has(Status.OUT_OF_SPACE, fleet.first))
    assert fleet.deposit("b") == 2
    fleet.until(lambda: len({machine.digest() for machine in fleet.machines.values()}) == 1)


@pytest.mark.slow_cases
def test_read_that_first_hits_the_full_disk_fails_with_unavailable(fleet):
    fleet.freeze()
    fleet.deposit("b")
    refuse_writes(fleet.store.file)
    fleet.store.frozen.write()
    machine, driver, future = fleet.machines[fleet.first], fleet.driver(fleet.first), Future()

    def evict(_):
        machine._cache.remove("b")  # As the load of another object does, if the cache is full.

    fleet.nodes[fleet.first].call(driver, driver.read, evict, future, fleet.now + 1_000_000, "stale")
    with pytest.raises(Unavailable, match="no space left"):
        fleet.result(future)
    fleet.write()
    fleet.until(lambda: fleet.has(Status.OUT_OF_SPACE, fleet.first))


@pytest.mark.slow
def test_out_of_space_raised_by_the_query_itself_is_query_failed(fleet):
    driver, future = fleet.driver(fleet.first), Future()

    def query(_):
        raise OutOfSpace("no room for my report")

    fleet.nodes[fleet.first].call(driver, driver.read, query, future, fleet.now + 1_000_000, "stale")
    with pytest.raises(QueryFailed, match="OutOfSpace: no room for my report"):
        fleet.result(future)


@pytest.mark.slow
def test_slow_row_write_delays_a_snapshot_but_not_calls(fleet):
    driver = fleet.driver(fleet.first)
    fleet.is_slow = True
    fleet.deposit("a")
    index = driver.applied
    driver.compaction.want(index)
    assert fleet.deposit("a") == 3
    fleet.run(50)
    assert fleet.store.frozen is not None and not fleet.store.frozen.has_ended()
    assert driver.raft.snapshot_index < index
    fleet.write()
    fleet.until(lambda: driver.raft.snapshot_index >= index)


@pytest.mark.slow
def test_shutdown_checkpoints_without_waiting_for_a_busy_writer_thread(fleet):
    fleet.freeze()
    fleet.deposit("b")
    applied = fleet.driver(fleet.first).applied
    fleet.stop(fleet.first)
    fleet.restart(fleet.first)
    assert fleet.driver(fleet.first).applied >= applied


@pytest.mark.slow
def test_event_loop_writes_the_rows_if_no_thread_is_available(fleet):
    def no_thread(job, done):
        raise Unavailable("no thread")

    fleet.restart(fleet.first, write_rows=no_thread)
    before = fleet.checkpoints.index
    fleet.deposit("a")
    fleet.until(lambda: fleet.checkpoints.index > before)


@pytest.mark.slow
def test_large_memtable_triggers_a_checkpoint_without_the_usual_delay(fleet, monkeypatch):
    monkeypatch.setattr(fleet.store, "_most_bytes", 8_000)
    fleet.is_slow = True
    for key in range(40):
        fleet.propose(fleet.first, {"key": str(key // 2), "call": ["add", 1]})
        fleet.run(1)
    assert fleet.jobs


@pytest.mark.slow
def test_changed_objects_are_encoded_before_the_checkpoint_begins(fleet, monkeypatch):
    machine, changed = fleet.machines[fleet.first], []
    begin_checkpoint = machine.begin_checkpoint
    monkeypatch.setattr(
        machine, "begin_checkpoint", lambda *of: (changed.append(machine.needs_preparation()), begin_checkpoint(*of))
    )
    for key in range(600):
        last = fleet.propose(fleet.first, {"key": str(key // 2), "call": ["add", 1]})
    assert fleet.result(last) == 2 and machine.needs_preparation()
    fleet.until(lambda: changed)
    assert changed == [False]


def test_full_disk_at_any_sql_statement_leaves_the_row_file_at_its_last_commit(tmp_path):
    for after in count():
        store = Store(RowFile(tmp_path / FILE, lambda: True))
        table = Table(store, "objects")
        table.put("old", None, 0, 0, b"")
        store.commit(b"", b"old")
        table.delete("old")
        table.put("new", None, 0, 0, b"")
        refuse_writes(store.file, after)
        batch = store.freeze(b"", b"new")
        batch.write()
        if batch.is_durable():
            break
        assert (table.keys("", "", 9), table.get("missing")) == (["new"], None)  # Until the failure is reported.
        for use in (store.finish_batch, partial(table.delete, "new"), partial(table.get, "new")):
            with pytest.raises(OutOfSpace):
                use()
        store.close()
        assert damage_of(tmp_path / FILE) is None
        reopened = RowFile(tmp_path / FILE)
        reopened.reopen()
        assert (reopened.run("SELECT key FROM objects"), reopened.note_of(b"")) == ([(b"old",)], b"old")
        reopened.close()
    store.close()
    assert after == 5


def test_slow_disk_blocks_no_read_or_write_until_the_memtable_limit_is_reached(tmp_path, monkeypatch):
    monkeypatch.setattr(store_module, "_MAX_BYTES", 50_000)
    store = Store(RowFile(tmp_path / FILE))
    table = Table(store, "objects")
    table.put("committed", 1, 0, 0, b"")
    store.commit(b"")
    table.put("frozen", 2, 0, 0, bytes(20_000))
    is_writing, may_commit, commit = threading.Event(), threading.Event(), store.file.commit
    monkeypatch.setattr(store.file, "commit", lambda *of: (is_writing.set(), may_commit.wait(60), commit(*of)))
    batch = store.freeze(b"")
    writer = threading.Thread(target=batch.write)
    writer.start()
    assert is_writing.wait(60)
    table.put("new", 3, 0, 0, bytes(20_000))
    assert table.due(9, 9) == ["committed", "frozen", "new"] and table.get("committed").due == 1
    assert not batch.has_ended()
    may_commit.set()
    table.put("too much", None, 0, 0, bytes(20_000))
    assert store.frozen is None and not store.file.has_uncommitted()
    for key in range(20):
        table.put(str(key), None, 0, 0, bytes(20_000))
        assert store._memtable.size <= 50_000
    assert len(table.keys("", "", 99)) == 24
    writer.join()
    store.close()
