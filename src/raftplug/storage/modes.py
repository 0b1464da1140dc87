"""Sets the modes of private files where the file system allows it, and warns if other users can read such a file.

On an SMB share, and on many FUSE mounts, the mount's options decide the mode of every file.  Such a file system either
refuses chmod or ignores it, so only the file's actual mode tells whether the file is private.
"""

from __future__ import annotations

import errno
import logging
import os
import stat
from functools import lru_cache
from typing import Final

from raftplug.system import IS_POSIX

# The mount or the server forbids chmod, does not implement it, or cannot represent the mode.
_REFUSALS: Final = (errno.EPERM, errno.EACCES, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)


def try_chmod(target: int | str, mode: int) -> None:
    """Set the mode of a descriptor or a path, unless the file system refuses.

    Raises:
        OSError: chmod failed for another reason, such as an I/O error.
    """
    try:
        if isinstance(target, int):
            os.fchmod(target, mode)
        else:
            os.chmod(target, mode)
    except OSError as error:
        if error.errno not in _REFUSALS:
            raise


def warn_if_readable(descriptor: int, name: str) -> None:
    """Log a warning if an open file's mode lets other users read it.  Repeated calls with one `name` warn only once."""
    mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
    if IS_POSIX and mode & (stat.S_IRGRP | stat.S_IROTH):
        _warn(name, mode)


@lru_cache(maxsize=256)
def _warn(name: str, mode: int) -> None:
    logging.getLogger("raftplug").warning(
        "other users can read %s: the file system sets mode %o instead of 600; "
        "restrict access with the mount's options, or on the file server",
        name,
        mode,
    )
