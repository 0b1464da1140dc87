"""Refuses a class that would give wrong results, without stranding the data that an earlier release let it store.

A node that was killed must replay its log with the code that wrote it, and so must a restore from an archive.  If
that code is now refused, the environment variable `ACCEPT` lets it load unchanged.  It still cannot found a group.
"""

from __future__ import annotations

import logging
import os
from typing import Final
from weakref import WeakKeyDictionary

from raftplug.errors import InvalidArgument

ACCEPT: Final = "RAFTPLUG_ACCEPT_REFUSED_CODE"
_STORED_DATA: Final = (
    f"If a group already runs this code, stop its nodes with SIGTERM before you change it.  If they were killed, first "
    f"start them once with the unchanged code and {ACCEPT}=1, and wait until they serve."
)

_accepted: Final[WeakKeyDictionary[type, InvalidArgument]] = WeakKeyDictionary()


def refuse(kind: type, error: InvalidArgument) -> None:
    """Raise `error`, which says what is wrong with the class `kind`.  If `ACCEPT` is set, log it once instead."""
    if os.environ.get(ACCEPT) != "1":
        raise type(error)(f"{error}\n{_STORED_DATA}")
    if kind not in _accepted:
        _accepted[kind] = error
        logging.getLogger("raftplug").warning("%s is set, so this code runs although %s", ACCEPT, error)


def is_refusal(error: Exception) -> bool:
    """Return whether `refuse` has raised this error."""
    return str(error).endswith(_STORED_DATA)


def require_unrefused(kind: type) -> None:
    """Raise the error that `ACCEPT` has suppressed for the class `kind`, if there is one."""
    if (error := _accepted.get(kind)) is not None:
        raise type(error)(f"{error}\n{ACCEPT} is only for groups that have already run this code.")
