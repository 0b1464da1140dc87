"""Decides for each statement whether foreign keys are enforced.

A setting is True, False, or None: enforced by a front end's default.  Then DROP TABLE runs without them, since SQLite
would delete the rows of child tables, and programs that rebuild a table count on SQLite's own default, which is off.
"""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from raftplug.errors import InvalidArgument
from raftplug_sqlite import scripts

_MAY_MATTER: Final = re.compile(r"[\s;\ufeff]*(?:drop|pragma|--|/\*)", re.IGNORECASE)


def plan(statements: list[Any], setting: bool | None) -> tuple[list[bool | None], bool | None]:
    """The value for each statement, and the setting afterwards.  PRAGMA foreign_keys=… is emptied, and gets None."""
    values: list[bool | None] = []
    for place, (sql, _) in enumerate(statements):
        value: bool | None = setting is not False
        if isinstance(sql, str) and _MAY_MATTER.match(sql):
            if setting is None and list(islice(scripts.words(sql), 2)) == ["DROP", "TABLE"]:
                value = False
            with suppress(InvalidArgument):  # The machine refuses it.
                if (chosen := scripts.foreign_keys(sql)) is not None:
                    statements[place], setting, value = ["", []], chosen, None
        values.append(value)
    return values, setting
