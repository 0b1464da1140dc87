"""The storage contract checks pass raftplug's storages, and each check fails a storage that violates it."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftplug.storage.disk import DirectoryStorage
from raftplug.storage.interface import Storage, StoredGroup, Write
from raftplug.storage.records import RecordStorage
from raftplug.storage.rows import Delete, MemoryRows
from raftplug.testing.kits import Check, run, storage
from raftplug.testing.kits.storage import Open


@contextlib.contextmanager
def memory(kind: type[RecordStorage] = RecordStorage) -> Iterator[Open]:
    rows = MemoryRows()
    yield lambda is_new: kind(rows, "n1", bootstrap=is_new)


@contextlib.contextmanager
def directory() -> Iterator[Open]:
    with tempfile.TemporaryDirectory() as path:
        places = [Path(path, "0")]

        def open(is_new: bool) -> Storage:
            if not is_new:  # The previous storage may still be open.
                places.append(Path(path, str(len(places))))
                shutil.copytree(places[-2], places[-1])
            return DirectoryStorage(places[-1], "n1", bootstrap=is_new)

        yield open


@pytest.mark.parametrize("check", storage.checks(memory), ids=str)
def test_in_memory_record_storage_passes_the_storage_checks(check: Check) -> None:
    check()


@pytest.mark.slow_cases
@pytest.mark.parametrize("check", storage.checks(directory), ids=str)
def test_directory_storage_passes_the_storage_checks(check: Check) -> None:
    check()


# ------------------------------------------------------------------------------------------------------ broken storages

Methods = dict[str, Callable[..., Any]]
_commit, _load = RecordStorage.commit, RecordStorage.load


def writing(change: Callable[[Write], Write]) -> Methods:
    """Return methods that alter each write before committing it."""
    return {"commit": lambda self, writes, heard=None: _commit(self, [change(write) for write in writes], heard)}


def loading(**changes: Any) -> Methods:
    """Return methods that alter the loaded group."""
    return {
        "load": lambda self, group, repair=False: (found := _load(self, group, repair)) and replace(found, **changes)
    }


def without(condition: Callable[[Write], Any]) -> Methods:
    """Return methods that drop the writes that match `condition`."""
    return {"commit": lambda self, writes, heard=None: _commit(self, [w for w in writes if not condition(w)], heard)}


def one_by_one(self: RecordStorage, writes: Any, heard: Any = None) -> None:
    for write in writes:
        _commit(self, [write], heard)


def late(self: Any, writes: Any, heard: Any = None) -> None:
    """Keep a commit until the next one."""
    waiting, self.waiting = getattr(self, "waiting", []), writes
    _commit(self, waiting, heard)


def in_one_thread(self: RecordStorage, writes: Any, heard: Any = None) -> None:
    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError("another thread")
    _commit(self, writes, heard)


BROKEN: dict[str, Methods] = {
    "a new storage has no group": {
        "load": lambda self, group, repair=False: _load(self, group, repair) or StoredGroup(0, None, None, [], 1)
    },
    "created groups survive a kill": {"configuration": lambda self, group: b""},
    "groups are created all or none": {
        "create_all": lambda self, groups, configuration: [
            RecordStorage.create_all(self, [group], configuration) for group in groups
        ]
    },
    "a commit survives a kill": {"commit": late},
    "a commit survives a close": {"close": lambda self: self._rows.apply([Delete("log", "group", 0, 9)])},
    "groups are independent": {"commit": lambda self, writes, heard=None: _commit(self, writes[:1], heard)},
    "a write replaces the log from its first entry on": without(lambda write: write.first == 3),
    "a write without entries truncates the log": without(lambda write: not write.block),
    "a large block comes back whole": without(lambda write: len(write.block) > 4 << 20),
    "writes are committed all or none": {"commit": one_by_one},
    "a term does not decrease": writing(lambda write: write._replace(resets_term=True)),
    "a vote does not change within a term": writing(lambda write: write._replace(resets_term=True)),
    "a repair is remembered until it ends": writing(lambda write: write._replace(repair=None)),
    "a snapshot exists when it was committed": {"piece": lambda self, group, slot, number: b"the state"},
    "an older snapshot is ignored": without(lambda write: write.snapshot and write.snapshot.index == 3),
    "compaction keeps what no snapshot covers": loading(blocks=[]),
    "an installed snapshot replaces the log": writing(lambda write: write._replace(snapshot_resets_log=False)),
    "a download continues after a kill": loading(incoming=None),
    "pieces of no snapshot are reported": loading(leftovers=()),
    "each opening is a new incarnation": {
        "__init__": lambda self, *arguments, **more: RecordStorage.__init__(self, *arguments, **more, entropy=bytes)
    },
    "incarnations of other nodes are kept": {"commit": lambda self, writes, heard=None: _commit(self, writes)},
    "any thread reads while another one commits": {"commit": in_one_thread},
    "a closed storage refuses commits": {"close": lambda self: None},
}


@pytest.mark.parametrize("check", storage.checks(memory), ids=str)
def test_each_check_fails_a_storage_that_breaks_it(check: Check) -> None:
    kind = type("Broken", (RecordStorage,), BROKEN[check.name])
    (outcome,) = run(each for each in storage.checks(partial(memory, kind)) if each.name == check.name)
    assert outcome.result == "failed", check.name
