"""Tests that a replica confirms an erasure only when no older data is left, and otherwise says what it waits for."""

import pytest

import raftplug
from raftplug.base.operations import Erase
from raftplug.classes import calls
from raftplug.client.download import Download
from raftplug.core import Future
from raftplug.errors import InvalidArgument, OutOfSpace
from support.fleet import Bank, Fleet
from support.world import GROUP, IDS

SECRET = "alice@example.com"
POLL_MS = 5


class Customer(raftplug.Replicated):
    def __init__(self):
        self.address = ""

    @raftplug.replicated
    def move(self, address):
        self.address = address


class Erasing(Fleet):
    """A group with a client that asks its members to erase."""

    def __init__(self, core, machine, **options):
        settings = raftplug.Settings(election_timeout_ms=100, heartbeat_ms=20, lease_ms=0)
        super().__init__(core, machine, settings=settings, **options)
        self.asker = self.client()

    def answer(self, index, id=None):
        """Return what a member, by default the leader, says to one request."""
        future = Future()
        self.asker.ask(Erase(index), future, self.now + 1_000_000, id or self.first)
        return self.result(future)

    def answers(self, index, id=None, count=20):
        """Return the answers to repeated requests, up to the one that says that the erasure is complete."""
        answers = [self.answer(index, id)]
        while answers[-1] is not None and len(answers) < count:
            self.run(POLL_MS)
            answers.append(self.answer(index, id))
        return answers

    def move(self, address):
        """Write to a single instance, and return the leader's applied index."""
        self.add(["move", address])
        return self.driver(self.first).applied

    def stored(self, table, id=None):
        return {value for _, value in self.rows[id or self.first].scan(table, GROUP)}


@pytest.fixture
def single(core):
    return Erasing(core, Customer)


@pytest.fixture
def keyed(core, tmp_path):
    """A group of keyed objects with the witness n3.  Its files had the secret when that was deleted."""
    directories = (tmp_path / id for id in IDS)

    def machine():
        directory = next(directories)
        directory.mkdir()
        return raftplug.keyed(Customer)(directory, {})

    fleet = Erasing(core, machine, witnesses=["n3"])
    fleet.add({"key": SECRET, "call": ["move", SECRET * 200]})
    assert fleet.answers(fleet.driver(fleet.first).applied)[-1] is None
    fleet.add({calls.DELETE: SECRET})
    yield fleet
    for machine in fleet.machines.values():
        machine.close()


def files_have_secret(directory):
    return any(SECRET.encode() in file.read_bytes() for file in directory.iterdir())


def test_a_complete_erasure_leaves_no_older_entry_on_the_disk_or_in_memory(single):
    single.move(SECRET)
    index = single.move("elsewhere")
    assert any(SECRET.encode() in row for row in single.stored("log"))
    assert single.answers(index) == [
        "it is making a snapshot",
        "it is rewriting its journal, which needs free space, or entries still wait for the archive",
        None,
    ]
    assert not any(SECRET.encode() in row for row in single.stored("log"))
    assert single.raft(single.first).log.base_index >= index


def test_an_erasure_waits_until_an_older_snapshot_is_no_longer_downloaded(single):
    assert single.answers(single.move(SECRET))[-1] is None
    old_pieces = single.stored("piece")
    download = Download(single.first, single.driver(single.first).snapshots.current, single.settings)
    single.asker.begin(download)
    index = single.move("elsewhere")
    assert single.answers(index)[-1] == "it keeps an older snapshot, as long as that is being downloaded"
    assert old_pieces < single.stored("piece")
    download.close()
    assert single.answers(index)[-1] is None
    assert old_pieces.isdisjoint(single.stored("piece"))


def test_an_erasure_waits_while_obsolete_pieces_are_deleted(single):
    index = single.move("elsewhere")
    assert single.answers(index)[-1] is None
    snapshots = single.driver(single.first).snapshots
    snapshots.discard(snapshots.new_slot(), 10_000)  # A snapshot this large takes hundreds of writes to delete.
    assert "older snapshot" in single.answer(index)


def test_erasure_waits_on_a_member_that_has_not_applied_the_deletion(single):
    index = single.move(SECRET)
    assert single.answers(index + 1, count=3) == ["it is catching up"] * 3


@pytest.mark.slow_cases
def test_erasure_waits_on_a_member_that_is_installing_a_snapshot(single):
    follower = single.followers[0]
    index = single.move(SECRET)
    single.until(lambda: single.driver(follower).applied >= index)
    single.cut.add(follower)
    assert single.answers(single.move("elsewhere"))[-1] is None
    single.cut.clear()
    single.until(lambda: not single.driver(follower).installer.is_idle())
    single.stuck[follower] = []
    assert single.answer(index, follower) == "it is catching up"


def test_the_file_of_keyed_objects_is_rewritten_before_the_erasure_is_complete(keyed, tmp_path):
    assert files_have_secret(tmp_path / keyed.first)
    answers = keyed.answers(keyed.driver(keyed.first).applied)
    assert "it is rewriting the file of its objects" in answers
    assert answers[-1] is None
    assert not files_have_secret(tmp_path / keyed.first)


@pytest.mark.slow
def test_erasure_reports_that_an_open_snapshot_or_export_blocks_rewriting_the_object_file(keyed):
    reader = keyed.machines[keyed.first].store.file.open_reader()
    answers = keyed.answers(keyed.driver(keyed.first).applied, count=3)
    reader.close()
    assert "cannot rewrite the file of its objects yet: a snapshot or an export" in answers[-1]


@pytest.mark.slow
def test_a_witness_erases_its_log(keyed):
    assert keyed.answers(keyed.driver(keyed.first).applied, "n3")[-1] is None
    assert not any(SECRET.encode() in row for row in keyed.stored("log", "n3"))


@pytest.mark.slow
def test_erasure_precheck_deletes_no_log_entry_or_snapshot_piece(single):
    single.move(SECRET)
    before = single.stored("piece") | single.stored("log")
    assert single.answer(0) is None
    single.run(POLL_MS)
    assert before <= single.stored("piece") | single.stored("log")


def test_a_stopped_replica_refuses_to_erase(single):
    index = single.move(SECRET)
    single.driver(single.first).job.stop(OutOfSpace("a full disk", lambda: False))
    with pytest.raises(InvalidArgument, match="has stopped"):
        single.answer(index)


def test_a_state_machine_that_may_have_files_of_its_own_refuses_to_erase(core):
    fleet = Erasing(core, Bank, witnesses=["n3"])
    with pytest.raises(InvalidArgument, match=r"subclass of raftplug\.Replicated"):
        fleet.answer(0)
    assert fleet.answer(0, "n3") is None  # A witness has no such files.
