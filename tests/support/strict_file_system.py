"""Makes this process's file system as strict as btrfs and NFS together, without root or mounts.

- btrfs: a listing through a descriptor omits the files that were created after the descriptor was opened.
- NFS and FUSE: a deleted file that is still open keeps its directory from being removed.
"""

import errno
import os
from contextlib import suppress

import pytest

_DESCRIPTORS = "/proc/self/fd"


def make_strict(monkeypatch):
    """Apply both rules until the test ends."""
    if not os.path.isdir(_DESCRIPTORS):
        pytest.skip("the paths of open files are known only on Linux")
    real_open, real_dup, real_listdir, real_rmdir = os.open, os.dup, os.listdir, os.rmdir
    names_at_open = {}  # By directory descriptor.

    def open_(*arguments, **options):
        descriptor = real_open(*arguments, **options)
        with suppress(OSError):
            names_at_open[descriptor] = set(real_listdir(descriptor))
        return descriptor

    def dup(descriptor):
        copy = real_dup(descriptor)
        names_at_open[copy] = names_at_open.get(descriptor, set())
        return copy

    def listdir(path="."):
        names = real_listdir(path)
        return [name for name in names if name in names_at_open[path]] if isinstance(path, int) else names

    def rmdir(path, *, dir_fd=None):
        folder = os.path.realpath(path if dir_fd is None else os.path.join(_DESCRIPTORS, str(dir_fd), path))
        for descriptor in real_listdir(_DESCRIPTORS):
            with suppress(FileNotFoundError):  # It has been closed since the listing.
                if os.readlink(f"{_DESCRIPTORS}/{descriptor}").startswith(folder + os.sep):
                    raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        real_rmdir(path, dir_fd=dir_fd)

    for name, strict in {"open": open_, "dup": dup, "listdir": listdir, "rmdir": rmdir}.items():
        monkeypatch.setattr(os, name, strict)
