"""The faults of `bad_disks.py`: what a failing disk does to the files of one data directory."""

from __future__ import annotations

import _sqlite3
import contextlib
import ctypes
import errno
import os
import random
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import apsw

from raftplug.storage.journal.files import Files

BLOCK = 4096
_PREAD = ctypes.CFUNCTYPE(
    ctypes.c_ssize_t, ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int64, use_errno=True
)
_SET_SYSTEM_CALL = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p, ctypes.c_void_p)
_libc_pread = _PREAD(("pread", ctypes.CDLL(None)))
_os_pread = os.pread


class _Vfs(ctypes.Structure):
    """SQLite's `sqlite3_vfs`, as far as its hook for fault injection."""

    _fields_ = (("sizes", ctypes.c_int * 3), ("pointers", ctypes.c_void_p * 16), ("xSetSystemCall", _SET_SYSTEM_CALL))


def _replace_sqlite_pread(address: int) -> None:
    """Have the SQLite of apsw and that of `sqlite3` read through a C function; 0 restores the default."""
    find = ctypes.CDLL(getattr(_sqlite3, "__file__", None)).sqlite3_vfs_find
    find.restype = ctypes.POINTER(_Vfs)
    standard = find(b"unix")
    bundled = apsw.VFS("bad-disk", "unix")
    for name in ("pread", "pread64"):
        standard.contents.xSetSystemCall(standard, name.encode(), address)
        bundled.xSetSystemCall(name, address)
    bundled.unregister()


@dataclass
class _BadBlock:
    """A block that cannot be read until it is overwritten.  The descriptor keeps its inode from being reused."""

    descriptor: int
    start: int
    content: bytes
    fails_once: bool

    def is_in(self, file: os.stat_result, at: int, size: int) -> bool:
        return (
            at < self.start + len(self.content)
            and self.start < at + size
            and os.path.samestat(file, os.fstat(self.descriptor))
            and _os_pread(self.descriptor, len(self.content), self.start) == self.content
        )


class BadDisk(contextlib.ExitStack):
    """A context manager that damages the files below a directory."""

    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__()
        self._directory = directory
        self._random = random.Random(f"disk {seed}")
        self._earlier: dict[Path, bytes] = {}
        self._bad_blocks: list[_BadBlock] = []
        self._sqlite_pread = None

    def remember(self) -> None:
        """Save the current file contents, which a lost write later brings back."""
        self._earlier = self._contents()

    def strike(self, faults=()) -> tuple[str, Path, int]:
        """Damage one file, and return the name of the fault, the file and the offset."""
        contents = self._contents()
        paths = list(contents)
        weights = [12 if path.suffix == ".db" else 3 if len(contents[path]) > BLOCK else 1 for path in paths]
        while True:
            fault = self._random.choice(faults or (self.flip, self.zero, self.revert, self.truncate, self.fail_read))
            (path,) = self._random.choices(paths, weights)
            # Most of a journal is unused, so choose among the bytes that the fault would change.
            other = self._earlier.get(path, contents[path]) if fault == self.revert else b""
            at = self._place_of_difference(contents[path], other)
            if at is not None:
                break
        before = path.stat()
        fault(path, at)
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        return fault.__name__, path, at

    def _contents(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in sorted(self._directory.rglob("*")) if path.is_file()}

    def _place_of_difference(self, content: bytes, other: bytes) -> int | None:
        other = other[: len(content)].ljust(len(content), b"\0")
        starts = [at for at in range(0, len(content), BLOCK) if content[at : at + BLOCK] != other[at : at + BLOCK]]
        if not starts:
            return None
        start = self._random.choice(starts)
        places = [at for at in range(start, min(start + BLOCK, len(content))) if content[at] != other[at]]
        return places[int(self._random.random() * len(places))]

    # -- faults --------------------------------------------------------------------------------------------------------

    def flip(self, path: Path, at: int) -> None:
        content = bytearray(path.read_bytes())
        content[at] ^= 1 << self._random.randrange(8)
        _overwrite_block(path, at, content[at - at % BLOCK :])

    def zero(self, path: Path, at: int) -> None:
        _overwrite_block(path, at, b"")

    def revert(self, path: Path, at: int) -> None:
        _overwrite_block(path, at, self._earlier[path][at - at % BLOCK :])

    def truncate(self, path: Path, at: int) -> None:
        os.truncate(path, self._random.choice((0, at, at - at % BLOCK)))

    def fail_read(self, path: Path, at: int) -> None:
        fails_once = self._random.random() < 0.3
        if not fails_once:  # So any write changes the block, and a reader that is not intercepted gets no data either.
            _overwrite_block(path, at, self._random.randbytes(BLOCK))
        descriptor = os.open(path, os.O_RDONLY)
        self.callback(os.close, descriptor)
        start = at - at % BLOCK
        self._bad_blocks.append(_BadBlock(descriptor, start, _os_pread(descriptor, BLOCK, start), fails_once))
        if self._sqlite_pread is None:
            self._intercept_reads()

    def end_transient_faults(self) -> None:
        self._bad_blocks = [block for block in self._bad_blocks if not block.fails_once]

    def _check_read(self, file: os.stat_result, at: int, size: int) -> None:
        for block in self._bad_blocks:
            if block.is_in(file, at, size):
                if block.fails_once:
                    self._bad_blocks.remove(block)
                raise OSError(errno.EIO, os.strerror(errno.EIO))

    def _intercept_reads(self) -> None:
        read = Files.read

        def read_whole(files, name):
            file = os.stat(name, dir_fd=files._directory)
            self._check_read(file, 0, file.st_size)
            return read(files, name)

        def pread(descriptor, size, at):
            self._check_read(os.fstat(descriptor), at, size)
            return _os_pread(descriptor, size, at)

        def sqlite_pread(descriptor, buffer, size, at):
            try:
                self._check_read(os.fstat(descriptor), at, size)
            except OSError as error:
                ctypes.set_errno(error.errno)
                return -1
            return _libc_pread(descriptor, buffer, size, at)

        self.enter_context(mock.patch.object(Files, "read", read_whole))
        self.enter_context(mock.patch("os.pread", pread))
        self._sqlite_pread = _PREAD(sqlite_pread)
        _replace_sqlite_pread(ctypes.cast(self._sqlite_pread, ctypes.c_void_p).value)
        self.callback(_replace_sqlite_pread, 0)


def _overwrite_block(path: Path, at: int, data: bytes) -> None:
    """Replace the block around an offset with the start of `data`, padded with zeros.  The file keeps its size."""
    start = at - at % BLOCK
    size = min(BLOCK, path.stat().st_size - start)
    with path.open("r+b") as file:
        file.seek(start)
        file.write(data[:size].ljust(size, b"\0"))
