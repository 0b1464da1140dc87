"""In-memory files for a journal, which can enumerate the states in which a crash could leave them."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from itertools import product

from raftplug.storage.journal.files import Files, run

BLOCK = 4096
SECTOR = 512
Image = dict[str, bytes]


class ReadFiles(Files):
    """Read-only files, backed by an image (a dict from file name to content)."""

    def __init__(self, image: Image) -> None:
        self.image = image

    def names(self) -> list[str]:
        return list(self.image)

    def read(self, name: str) -> bytes:
        if name not in self.image:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        return self.image[name]

    def read_at(self, name: str, at: int, size: int) -> bytes:
        data = self.read(name)[at : at + size]
        if len(data) < size:
            raise OSError(f"it ends {size - len(data)} bytes too early")
        return data

    def close(self) -> None:
        pass


class RecordedFiles(Files):
    """Writable in-memory files that track which changes have not been synced yet.

    Args:
        image: the initial content, by file name.
        on_event: called after each operation that changes what a crash could leave behind.

    Attributes:
        fails: a hook for injecting errors.  It receives the name and sequence number of each operation, and returns
            an error to raise instead of performing the operation, or None.
    """

    def __init__(self, image: Image | None = None, on_event: Callable[[], None] = lambda: None) -> None:
        self.on_event = on_event
        self.calls = 0
        self.fails: Callable[[str, int], OSError | None] = lambda what, number: None
        self._now = dict(enumerate((image or {}).values()))  # The current content of each file, by inode-like number.
        self._synced = dict(self._now)
        self._dirty: dict[int, set[int]] = {}
        self._names = {name: file for file, name in enumerate(image or {})}
        self._durable = dict(self._names)
        self._changes: list[dict[str, int | None]] = []  # Name changes since the last directory sync.

    @property
    def image(self) -> Image:
        """The current content of the files, including unsynced changes."""
        return {name: self._now[file] for name, file in self._names.items()}

    def names(self) -> list[str]:
        return list(self._names)

    def read(self, name: str) -> bytes:
        return self._now[self._names[name]]

    def read_at(self, name: str, at: int, size: int) -> bytes:
        return self.read(name)[at : at + size]

    def close(self) -> None:
        pass

    def free(self) -> int:
        return 1 << 40

    def _call(self, what: str) -> None:
        self.calls += 1
        error = self.fails(what, self.calls)
        if error is not None:
            raise error

    def create(self, name: str, size: int, parts: Mapping[int, bytes], is_filled: bool = True) -> None:
        self.remove(name)
        self._call("create")
        file = len(self._now)
        self._now[file] = self._synced[file] = b""
        self._change({name: file})
        if not is_filled:
            self._call("allocate")
        data = bytearray(size)
        for at, part in parts.items():
            data[at : at + len(part)] = part
        self.write(name, bytes(data), 0)
        self.sync(name)

    def write(self, name: str, data: bytes, at: int) -> None:
        self._call("write")
        file = self._names[name]
        old = self._now[file]
        self._now[file] = old[:at] + data + old[at + len(data) :]
        self._dirty.setdefault(file, set()).update(range(at // BLOCK, -(-(at + len(data)) // BLOCK)))
        self.on_event()

    def sync(self, name: str) -> None:
        self._call("sync")
        file = self._names[name]
        self._synced[file] = self._now[file]
        self._dirty.pop(file, None)
        self.on_event()

    def rename(self, old: str, new: str) -> None:
        self._call("rename")
        self._change({new: self._names[old], old: None})

    def remove(self, name: str) -> None:
        if name in self._names:
            self._call("remove")
            self._change({name: None})

    def beside(self, job: Callable[[], None]) -> Future[None]:
        done: Future[None] = Future()
        run(job, done)
        return done

    def remove_beside(self, names: Sequence[str]) -> bool:
        for name in names:
            self.remove(name)
        return True

    def wait_for_removal(self) -> None:
        """Do nothing, since `remove_beside` has removed the files already."""

    def sync_names(self) -> None:
        self._call("sync_names")
        self._durable = dict(self._names)
        self._changes.clear()
        self.on_event()

    def _change(self, change: dict[str, int | None]) -> None:
        self._changes.append(change)
        _make(self._names, change)
        self.on_event()

    def crashed(self, generator: random.Random, most: int) -> Iterator[Image]:
        """Yield images that a crash right now could leave behind.

        Up to `most` combinations of lost, written and torn blocks are each combined with several directory states.
        """
        blocks = [(file, number) for file, numbers in self._dirty.items() for number in sorted(numbers)]
        if len(_FATES) ** len(blocks) <= most:
            ways = list(product(_FATES, repeat=len(blocks)))
        else:
            ways = list(product((0, 1), repeat=len(blocks))) if 2 ** len(blocks) <= most // 2 else []
            ways += [tuple(generator.choice((0, 1, generator.choice(_FATES))) for _ in blocks) for _ in range(most)]
        for way in ways[:most]:
            files = dict(self._synced)
            for (file, number), fate in zip(blocks, way, strict=True):
                files[file] = _with_block(files[file], self._now[file], number, fate)
            for names in self._name_states(generator):
                yield {name: files[file] for name, file in names.items()}

    def _name_states(self, generator: random.Random) -> list[dict[str, int]]:
        """Return directory states after a crash: the synced names plus a prefix or random subset of later changes."""
        count = len(self._changes)
        ways = [tuple(number < until for number in range(count)) for until in range(count + 1)][-4:]
        ways += [tuple(generator.random() < 0.5 for _ in range(count)) for _ in range(2 if count > 1 else 0)]
        states = []
        for way in dict.fromkeys(ways):
            names = dict(self._durable)
            for change, is_kept in zip(self._changes, way, strict=True):
                if is_kept:
                    _make(names, change)
            states.append(names)
        return states


# What a crash does to an unsynced block: 0 loses it, 1 writes it, and the other values tear it at a sector boundary,
# so that only its first sectors (2 to 8) or its last sectors (9 to 15) are new.
_FATES = range(16)


def _make(names: dict[str, int], change: Mapping[str, int | None]) -> None:
    for name, file in change.items():
        names.pop(name, None)
        if file is not None:
            names[name] = file


def _with_block(old: bytes, new: bytes, number: int, fate: int) -> bytes:
    """Return `old` with none, all or some sectors of block `number` taken from `new`, as `fate` selects."""
    if fate == 0:
        return old
    start, end = number * BLOCK, min(len(new), (number + 1) * BLOCK)
    if fate > 8:
        start += (fate - 8) * SECTOR
    elif fate > 1:
        end = min(end, start + (fate - 1) * SECTOR)
    return old.ljust(min(end, len(new)), b"\0")[:start] + new[start:end] + old[end:]
