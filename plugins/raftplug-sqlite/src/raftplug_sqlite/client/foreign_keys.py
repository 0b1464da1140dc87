"""Decides for each statement whether foreign keys are enforced.

The setting is True, False or None.  None means that a front end enforces foreign keys by default.  In that case, DROP
TABLE runs with foreign keys off, because SQLite would otherwise delete the rows of child tables.  Programs that rebuild
a table rely on SQLite's own default, which is off.
"""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from raftplug.errors import InvalidArgument
from raftplug_sqlite.client import scripts

_MAY_MATTER: Final = re.compile(r"[\s;\ufeff]*(?:drop|pragma|--|/\*)", re.IGNORECASE)


def plan(statements: list[Any], setting: bool | None) -> tuple[list[bool | None], bool | None]:
    """Return whether to enforce foreign keys for each [sql, parameters] pair, and the setting after the last one.

    `setting` is the initial setting.  None is the default: enforce foreign keys, except in DROP TABLE, where they would
    delete the rows of child tables.

    A `PRAGMA foreign_keys=…` changes the setting for the statements after it.  The pragma is replaced in `statements`
    with an empty statement, and its entry in the returned list is None.
    """
    values: list[bool | None] = []
    for place, (sql, _) in enumerate(statements):
        value: bool | None = setting is not False
        if isinstance(sql, str) and _MAY_MATTER.match(sql):
            if setting is None and list(islice(scripts.words(sql), 2)) == ["DROP", "TABLE"]:
                value = False
            with suppress(InvalidArgument):  # Leave an invalid pragma for the state machine to reject.
                if (chosen := scripts.foreign_keys(sql)) is not None:
                    statements[place], setting, value = ["", []], chosen, None
        values.append(value)
    return values, setting
