"""Simulates small disks: beyond a data directory's byte budget, creating, writing, syncing or renaming a file fails."""

from __future__ import annotations

import contextlib
import errno
import os
import random
from pathlib import Path
from unittest import mock

from raftplug.storage.journal.files import Files
from raftplug.storage.outcome_file import DirectoryOutcomeFile

PLENTY = 1 << 40
_BLOCK = 4096


class SmallDisks(contextlib.ExitStack):
    """A context manager that limits the directories in `root`.  Its methods take a directory's name.

    Args:
        is_quota: if True, the error is EDQUOT, and the file system reports plenty of free space.
    """

    def __init__(self, root: Path, seed: int = 0, is_quota: bool = False) -> None:
        super().__init__()
        self.root, self.is_quota, self._random = root, is_quota, random.Random(seed)
        self._budgets: dict[str, int] = {}

    def leave(self, name: str, free: int) -> None:
        """Leave `free` bytes on a disk, as if other files had filled or freed it."""
        self._budgets[name] = self.used(name) + free

    def used(self, name: str) -> int:
        total = 0
        for entry in os.scandir(self.root / name):
            with contextlib.suppress(FileNotFoundError):
                total += entry.stat().st_size
        return total

    def free(self, name: str | None) -> int:
        return max(0, self._budgets[name] - self.used(name)) if name in self._budgets else PLENTY

    def _name_of(self, directory) -> str | None:
        """Return the name of the limited directory that a path or descriptor refers to, or None."""
        found = os.stat(directory)
        return next((name for name in self._budgets if os.path.samestat(found, os.stat(self.root / name))), None)

    def _error(self) -> OSError:
        code = errno.EDQUOT if self.is_quota else errno.ENOSPC
        return OSError(code, os.strerror(code))

    def __enter__(self) -> SmallDisks:
        create, rename, replace, statvfs = Files.create, Files.rename, DirectoryOutcomeFile.replace, os.statvfs

        def create_within(files, name, size, *others):
            free = self.free(self._name_of(files._directory))
            if size <= free:
                return create(files, name, size, *others)
            failing = self._random.choice(("create", "write or fallocate", "fsync"))
            if failing != "create":
                create(files, name, size if failing == "fsync" else free, {}, False)
            raise self._error()

        def rename_within(files, old, new):
            if not self.free(self._name_of(files._directory)):
                raise self._error()
            rename(files, old, new)

        def replace_within(file, data, durably):
            if self.free(self._name_of(file._directory.path)) < len(data):
                raise self._error()
            replace(file, data, durably)

        def measure(place):
            name = self._name_of(place)
            free = (PLENTY if self.is_quota else self.free(name)) // _BLOCK
            blocks = free + (self.used(name) // _BLOCK if name else 0)
            return os.statvfs_result((_BLOCK, _BLOCK, blocks, free, free, *statvfs(place)[5:]))

        self.enter_context(mock.patch.object(Files, "create", create_within))
        self.enter_context(mock.patch.object(Files, "rename", rename_within))
        self.enter_context(mock.patch.object(DirectoryOutcomeFile, "replace", replace_within))
        self.enter_context(mock.patch("os.statvfs", measure))
        return self
