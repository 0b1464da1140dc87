"""The contract kit for `Storage` implementations, whatever their medium.

A *place* holds the data of one storage for the duration of one check.  It is a context manager that yields a function
that opens the storage; `is_new` is True the first time.  When the function is called again, the previous storage was
either closed or left open to simulate a killed process.  The new storage must then find what that process left::

    @contextmanager
    def place():
        with tempfile.TemporaryDirectory() as path:
            yield lambda is_new: MyStorage(path, bootstrap=is_new)

    @pytest.mark.parametrize("check", storage.checks(place), ids=str)
    def test_my_storage_keeps_its_contract(check):
        check()

No check cuts the power or fills the disk.  Test separately that `commit` waits for the disk, and how it reports errors.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from hashlib import blake2b
from typing import Any, Final, TypeAlias

from raftplug import core
from raftplug.base.constants import TRANSITION
from raftplug.errors import Corrupt, InvalidArgument, InvariantViolated, StorageError
from raftplug.storage.interface import (
    Discarded,
    Incoming,
    PeerIncarnation,
    Piece,
    Repair,
    Storage,
    StoredGroup,
    StoredSnapshot,
    Write,
)
from raftplug.testing.kits import Check, CheckFailed

__all__ = ["Open", "Place", "checks"]

Open: TypeAlias = Callable[[bool], Storage]
"""A function that opens the storage under test.  Its argument is True if the storage is new."""
Place: TypeAlias = Callable[[], AbstractContextManager[Open]]

_G: Final = "group"
_OTHER: Final = "other group"


def checks(place: Place) -> list[Check]:
    """Return the checks for a storage.

    Args:
        place: called once per check.  It returns a context manager that yields an `Open` function for a new, empty
            storage.
    """
    return [Check(each.__name__.strip("_").replace("_", " "), partial(_run, place, each)) for each in _CHECKS]


def _run(place: Place, check: Callable[[Open], None]) -> None:
    with place() as found, contextlib.ExitStack() as opened:

        def open(is_new: bool = False) -> Storage:
            storage = found(is_new)
            opened.callback(storage.close)
            return storage

        check(open)


# -------------------------------------------------------------------------------------------------------------- helpers


def _same(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        raise CheckFailed(f"{what}: {str(found)[:200]} instead of {str(wanted)[:200]}")


def _refuses(what: str, error: type[Exception], call: Callable[[], object]) -> None:
    try:
        call()
    except error:
        return
    raise CheckFailed(f"{what} raises no {error.__name__}")


def _made(open: Open) -> Storage:
    """Return a new storage with two groups."""
    storage = open(True)
    storage.begin()
    storage.create_all([_G, _OTHER], b"configuration")
    return storage


def _log(*terms: int, size: int = 10) -> Any:
    log = core.Log()
    for index, term in enumerate(terms, 1):
        log.append(term, TRANSITION, bytes([index % 256]) * size)
    return log


def _append(storage: Storage, log: Any, first: int = 1, group: str = _G, **more: Any) -> None:
    """Commit the entries from `first` on."""
    block = log.slice(first, log.last_index + 1)
    storage.commit([Write(group, log.last_term, "n1", first, block, **more)])


def _loaded(storage: Storage, group: str = _G) -> StoredGroup:
    stored = storage.load(group)
    if stored is None:
        raise CheckFailed(f"load({group!r}) returns None, although the group was created")
    return stored


def _has(storage: Storage, log: Any, group: str = _G) -> None:
    """Check that the group's stored log equals `log` in all entries after the snapshot."""
    found = _loaded(storage, group).log(core)
    low, end = found.base_index + 1, log.last_index + 1
    _same("the last entry", found.last_index, log.last_index)
    _same("the log", found.slice(low, end), log.slice(low, end))


def _snapshot(log: Any, index: int, data: bytes = b"the state", slot: int = 0) -> tuple[StoredSnapshot, list[Piece]]:
    """Return a snapshot that covers the log up to `index`, and its data in pieces of 4 bytes."""
    pieces = [Piece(slot, at // 4, data[at : at + 4]) for at in range(0, len(data), 4)]
    digest = blake2b(data, digest_size=32).digest()
    made = StoredSnapshot(index, log.term_at(index), log.checksum_at(index), len(data), len(pieces), digest, slot)
    return made, pieces


def _data(storage: Storage) -> bytes:
    found = storage.snapshot(_G)
    if found is None:
        raise CheckFailed("the snapshot is not there")
    return b"".join(storage.piece(_G, found.slot, number) for number in range(found.count))


# --------------------------------------------------------------------------------------------------------------- groups


def _a_new_storage_has_no_group(open: Open) -> None:
    storage = open(True)
    storage.begin()
    _same("groups", storage.groups(), [])
    _same("an unknown group", storage.load(_G), None)
    _refuses("the configuration of an unknown group", InvalidArgument, lambda: storage.configuration(_G))


def _created_groups_survive_a_kill(open: Open) -> None:
    _made(open)
    storage = open(False)
    _same("groups", storage.groups(), [_G, _OTHER])
    _same("the configuration", storage.configuration(_G), b"configuration")
    _same("a new group", _loaded(storage), StoredGroup(0, None, None, [], 1))


def _groups_are_created_all_or_none(open: Open) -> None:
    storage = _made(open)
    _refuses("a second creation", InvalidArgument, lambda: storage.create_all(["new", _G], b"x"))
    _same("groups", storage.groups(), [_G, _OTHER])
    _same("the configuration", storage.configuration(_G), b"configuration")


# --------------------------------------------------------------------------------------------------------------- writes


def _a_commit_survives_a_kill(open: Open) -> None:
    storage, log = _made(open), _log(1, 1, 3)
    _append(storage, log)
    stored = _loaded(open(False))
    _same("term and vote", (stored.term, stored.vote), (3, "n1"))
    _same("the log", b"".join(stored.blocks), log.slice(1, 4))


def _a_commit_survives_a_close(open: Open) -> None:
    storage, log = _made(open), _log(1, 2)
    _append(storage, log)
    storage.close()
    _has(open(False), log)


def _groups_are_independent(open: Open) -> None:
    storage, log, other = _made(open), _log(1, 1), _log(5)
    storage.commit([Write(_G, 1, "n1", 1, log.slice(1, 3)), Write(_OTHER, 5, 17, 1, other.slice(1, 2))])
    storage.commit([Write(_OTHER, 6, None)])
    storage = open(False)
    _has(storage, log)
    _has(storage, other, _OTHER)
    stored = [_loaded(storage, group) for group in (_G, _OTHER)]
    _same("terms and votes", [(each.term, each.vote) for each in stored], [(1, "n1"), (6, None)])


def _a_write_replaces_the_log_from_its_first_entry_on(open: Open) -> None:
    storage = _made(open)
    _append(storage, _log(1, 1, 1, 1))
    log = _log(1, 1, 2)
    _append(storage, log, first=3)
    _has(open(False), log)


def _a_write_without_entries_truncates_the_log(open: Open) -> None:
    storage, log = _made(open), _log(1, 1, 1)
    _append(storage, log)
    storage.commit([Write(_G, 1, "n1", 2)])
    log.truncate(2)
    _has(open(False), log)


def _a_large_block_comes_back_whole(open: Open) -> None:
    storage, log = _made(open), _log(*[1] * 5, size=1 << 20)
    _append(storage, log)
    _has(open(False), log)


def _writes_are_committed_all_or_none(open: Open) -> None:
    storage = _made(open)
    writes = [Write(_OTHER, 7, "n1"), Write(_G, 1, None, 5, _log(1).slice(1, 2))]
    _refuses("a log with a gap", InvariantViolated, lambda: storage.commit(writes))
    for each in (storage, open(False)):
        _same("the term of the other write", _loaded(each, _OTHER).term, 0)


def _a_term_does_not_decrease(open: Open) -> None:
    storage = _made(open)
    storage.commit([Write(_G, 5, None)])
    _refuses("a lower term", InvariantViolated, lambda: storage.commit([Write(_G, 4, None)]))
    storage.commit([Write(_G, 1, "n2", resets_term=True)])
    _same("the term that a recovery sets", _loaded(open(False)).term, 1)


def _a_vote_does_not_change_within_a_term(open: Open) -> None:
    storage = _made(open)
    storage.commit([Write(_G, 5, "n1")])
    _refuses("a second vote", InvariantViolated, lambda: storage.commit([Write(_G, 5, "n2")]))
    storage.commit([Write(_G, 6, "n2")])
    _same("the vote", _loaded(open(False)).vote, "n2")


def _a_repair_is_remembered_until_it_ends(open: Open) -> None:
    storage, log = _made(open), _log(1, 1)
    _append(storage, log, repair=Repair(9, 1))
    storage = open(False)
    _same("the repair", _loaded(storage).repair, Repair(9, 1))
    storage.commit([Write(_G, 1, "n1")])
    _same("the repair after its end", _loaded(open(False)).repair, None)


# ------------------------------------------------------------------------------------------------------------ snapshots


def _a_snapshot_exists_when_it_was_committed(open: Open) -> None:
    storage, log = _made(open), _log(1, 1, 2)
    _append(storage, log)
    made, pieces = _snapshot(log, 2)
    storage.commit([Write(_G, 2, "n1", pieces=pieces[:1])])
    _same("a snapshot of which a piece is stored", storage.snapshot(_G), None)
    early = Write(_G, 2, "n1", snapshot=made)
    _refuses("a snapshot without its pieces", InvariantViolated, lambda: storage.commit([early]))
    storage.commit([Write(_G, 2, "n1", snapshot=made, pieces=pieces[1:])])
    storage = open(False)
    _same("the snapshot", (storage.snapshot(_G), _loaded(storage).snapshot), (made, made))
    _same("its bytes", _data(storage), b"the state")
    _refuses("a piece that was never stored", Corrupt, lambda: storage.piece(_G, made.slot, made.count))


def _an_older_snapshot_is_ignored(open: Open) -> None:
    storage, log = _made(open), _log(1, 1, 1)
    _append(storage, log)
    for index, slot in ((3, 1), (2, 2)):
        made, pieces = _snapshot(log, index, b"after %d" % index, slot)
        storage.commit([Write(_G, 1, "n1", snapshot=made, pieces=pieces)])
    _same("the snapshot", _data(open(False)), b"after 3")


def _compaction_keeps_what_no_snapshot_covers(open: Open) -> None:
    storage, log = _made(open), _log(*[1] * 9)
    for index in range(1, 10):
        storage.commit([Write(_G, 1, "n1", index, log.slice(index, index + 1))])
    storage.commit([Write(_G, 1, "n1", compact=9)])
    _same("the log without a snapshot", _loaded(storage).first, 1)
    made, pieces = _snapshot(log, 5)
    storage.commit([Write(_G, 1, "n1", snapshot=made, pieces=pieces, compact=9)])
    _has(open(False), log)


def _an_installed_snapshot_replaces_the_log(open: Open) -> None:
    storage = _made(open)
    _append(storage, _log(1, 1, 1, 1))
    log = _log(2, 2, 2)
    made, pieces = _snapshot(log, 2)
    storage.commit([Write(_G, 2, None, 3, log.slice(3, 4), made, snapshot_resets_log=True, pieces=pieces)])
    storage = open(False)
    _same("the first entry", _loaded(storage).first, 3)
    _has(storage, log)


def _a_download_continues_after_a_kill(open: Open) -> None:
    storage, log = _made(open), _log(1, 1, 1)
    made, pieces = _snapshot(log, 3, slot=4)
    storage.commit([Write(_G, 1, None, pieces=pieces[:2], incoming=Incoming(made, "n2"))])
    storage = open(False)
    _same("the download", _loaded(storage).incoming, Incoming(made, "n2", 2))
    _same("a downloaded piece", storage.piece(_G, 4, 1), pieces[1].data)
    storage.commit([Write(_G, 1, None, discard=[Discarded(4, 0, 2)])])
    stored = _loaded(open(False))
    _same("the discarded download", (stored.incoming, stored.leftovers), (None, ()))


def _pieces_of_no_snapshot_are_reported(open: Open) -> None:
    storage, log = _made(open), _log(1)
    _, pieces = _snapshot(log, 1, slot=7)
    storage.commit([Write(_G, 1, None, pieces=pieces)])
    storage = open(False)
    _same("the leftovers", _loaded(storage).leftovers, (Discarded(7, 0, len(pieces)),))
    storage.commit([Write(_G, 1, None, discard=_loaded(storage).leftovers)])
    _same("the leftovers after their removal", _loaded(open(False)).leftovers, ())


# ------------------------------------------------------------------------------------------------------------- identity


def _each_opening_is_a_new_incarnation(open: Open) -> None:
    before = _made(open).identity
    storage = open(False)
    storage.begin()
    storage.begin()
    now = storage.identity
    _same("the directory's id", (now.node, now.directory_id), (before.node, before.directory_id))
    _same("the boot", now.boot, before.boot + 1)
    _same("the nonces before", now.past, (*before.past, before.nonce))
    if now.nonce == before.nonce:
        raise CheckFailed("two openings have the same nonce: draw a new random one each time the storage is opened")


def _incarnations_of_other_nodes_are_kept(open: Open) -> None:
    heard = [PeerIncarnation("n2", bytes(16), 3, 4)]
    storage = _made(open)
    storage.set_cluster_id(b"c" * 16, b"r" * 16)
    storage.commit([], heard)
    storage.commit([Write(_G, 1, None)])
    storage = open(False)
    _same("the incarnations", list(storage.heard), heard)
    _same("the cluster's ids", (storage.identity.cluster_id, storage.identity.replaced), (b"c" * 16, b"r" * 16))


# -------------------------------------------------------------------------------------------------- threads and the end


def _any_thread_reads_while_another_one_commits(open: Open) -> None:
    storage, log = _made(open), _log(*[1] * 200, size=1000)
    made, pieces = _snapshot(log, 1)
    _append(storage, _log(1, size=1000), snapshot=made, pieces=pieces)

    def commit_all() -> None:
        for index in range(2, 201):
            storage.commit([Write(_G, 1, "n1", index, log.slice(index, index + 1))])

    with ThreadPoolExecutor(1) as pool:
        commits = pool.submit(commit_all)
        while not commits.done():
            _same("the snapshot", _data(storage), b"the state")
            storage.verify()
        commits.result()
    _has(open(False), log)


def _a_closed_storage_refuses_commits(open: Open) -> None:
    storage, log = _made(open), _log(1)
    _append(storage, log)
    storage.close()
    storage.close()
    _refuses("a commit after close", StorageError, lambda: storage.commit([Write(_G, 9, None)]))
    _has(open(False), log)


_CHECKS: Final[Sequence[Callable[[Open], None]]] = (
    _a_new_storage_has_no_group,
    _created_groups_survive_a_kill,
    _groups_are_created_all_or_none,
    _a_commit_survives_a_kill,
    _a_commit_survives_a_close,
    _groups_are_independent,
    _a_write_replaces_the_log_from_its_first_entry_on,
    _a_write_without_entries_truncates_the_log,
    _a_large_block_comes_back_whole,
    _writes_are_committed_all_or_none,
    _a_term_does_not_decrease,
    _a_vote_does_not_change_within_a_term,
    _a_repair_is_remembered_until_it_ends,
    _a_snapshot_exists_when_it_was_committed,
    _an_older_snapshot_is_ignored,
    _compaction_keeps_what_no_snapshot_covers,
    _an_installed_snapshot_replaces_the_log,
    _a_download_continues_after_a_kill,
    _pieces_of_no_snapshot_are_reported,
    _each_opening_is_a_new_incarnation,
    _incarnations_of_other_nodes_are_kept,
    _any_thread_reads_while_another_one_commits,
    _a_closed_storage_refuses_commits,
)
