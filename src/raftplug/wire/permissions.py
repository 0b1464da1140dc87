"""A client key's *permissions* are a string with its name and rights, such as `web+flags=read+locks=write`.

The key's secret is derived from this text, so a client cannot edit it, and nodes need no table of clients.
"""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final

from raftplug.base.ids import group_number
from raftplug.errors import InvalidArgument

NAME: Final = r"[A-Za-z0-9._-]{1,64}"
MOST_BYTES: Final = 255
ALL_GROUPS: Final = group_number("*")
_FORM: Final = re.compile(rf"{NAME}(\+({NAME}|\*)=(read|write|backup))+")


class Right(StrEnum):
    """The right that a request needs in its group.  `WRITE` and `BACKUP` imply `READ`; no client key has `CLUSTER`."""

    READ = "read"
    WRITE = "write"
    BACKUP = "backup"
    CLUSTER = "cluster"


class Permissions:
    """A client key's name and rights, parsed from a string.  Raises InvalidArgument if the string is invalid."""

    def __init__(self, text: str) -> None:
        if len(text) > MOST_BYTES:
            raise InvalidArgument(f"a client key's name and rights exceed {MOST_BYTES} characters: make several keys")
        if not _FORM.fullmatch(text):
            raise InvalidArgument("a client key needs a name, and the right read, write or backup for some group")
        self.text = text
        self.name, *rules = text.split("+")
        self._rules = [rule.split("=") for rule in rules]
        self._rights = {(group_number(group), each) for group, right in self._rules for each in (right, Right.READ)}

    def __repr__(self) -> str:
        return f"{self.name!r} ({', '.join(f'{right} {group}' for group, right in self._rules)})"

    def reads_all(self) -> bool:
        """Return whether the client key may read every group."""
        return self.allows(ALL_GROUPS, Right.READ)

    def allows(self, number: int, right: Right) -> bool:
        """Return whether the client key has `right` in the group with this number."""
        return (number, right) in self._rights or (ALL_GROUPS, right) in self._rights
