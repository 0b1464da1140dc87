"""The limit of open files of a process that runs nothing but a node."""

import contextlib
import resource
from typing import Final

_WANTED: Final = (1 << 20, 10_240)  # macOS refuses more than the second, whatever its hard limit says.


def raise_soft_limit() -> None:
    """Raise it to the hard limit.  The usual 1,024 is for programs that call select(), which a node does not."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in _WANTED:
        limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        if soft == resource.RLIM_INFINITY or soft >= limit:
            return
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return
