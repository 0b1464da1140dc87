"""Lets the client answer pragmas that would change nothing, but that the state machine would reject."""

import math
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, Final

import apsw

from raftplug import arguments
from raftplug.facade import Steps
from raftplug_sqlite.client import scripts
from raftplug_sqlite.engine.permissions import takes_value
from raftplug_sqlite.results import Result

_MAX_BUSY_MS: Final = 2**31 - 1
_OF_A_FILE: Final[dict[str, dict[str, Any]]] = {  # An in-memory database would give a wrong answer to these.
    "journal_mode": {"journal_mode": "wal"},
    "locking_mode": {"locking_mode": "normal"},
    "mmap_size": {"mmap_size": 0},
    "wal_checkpoint": {"busy": 0, "log": 0, "checkpointed": 0},
}


def ignored(sql: str) -> Result:
    """Return a made-up result for a pragma that only tunes a local file, such as `PRAGMA cache_size=…`.

    The client ignores such a pragma instead of sending it.  The result has a row if SQLite would return one.
    """
    name, value = scripts.pragma(sql) or ("", None)
    if (row := _OF_A_FILE.get(name)) is None:
        with suppress(apsw.Error, ValueError), closing(apsw.Connection(":memory:")) as trial:
            if (answer := trial.pragma(name, value)) is not None:
                row = {name: answer}
    return {"columns": [*row], "rows": [[*row.values()]]} if row else {}


def busy_timeout(timeout: float, value: str | None) -> tuple[float, Result]:
    """Return a connection's timeout after `PRAGMA busy_timeout`, and the result, which has that timeout in ms.

    The pragma cannot lower the timeout, because the timeout also limits each request.
    """
    seconds = arguments.seconds(timeout) or math.inf
    with closing(apsw.Connection(":memory:")) as trial:
        asked = trial.pragma("busy_timeout", value or 0) / 1000  # Let SQLite parse the value.
    timeout = asked if asked > seconds else timeout
    return timeout, {"columns": ["timeout"], "rows": [[round(min(1000 * max(asked, seconds), _MAX_BUSY_MS))]]}


def resolved(sql: Any, ask: Callable[[str], Steps[Result]]) -> Steps[Any]:
    """Make a pragma succeed if it sets an unchangeable setting to the value that the setting already has.

    The state machine would reject `PRAGMA journal_mode=WAL`, for example, although it changes nothing.  For such a
    pragma, return a harmless statement with the same result.  Return any other statement unchanged.  `ask` runs a
    query, to read the setting's current value.
    """
    name, value = (isinstance(sql, str) and scripts.pragma(sql)) or ("", None)
    if value is None or takes_value(name) or name == "foreign_keys" or not name.isidentifier():
        return sql
    question = "SELECT 'a' NOT LIKE 'A'" if name == "case_sensitive_like" else f"PRAGMA {name}"
    if not (rows := (yield from ask(question)).get("rows")):
        return sql
    answer = present = rows[0][0]
    is_same = value == str(present).lower()
    if not name.endswith("heap_limit"):  # Trying out a heap limit would apply it to this whole process.
        with suppress(apsw.Error, ValueError), closing(apsw.Connection(":memory:")) as trial:
            answer = trial.pragma(name, value)  # Let SQLite parse the value, which has several spellings.
            is_same |= trial.execute(question).get == present
    if not is_same:
        return sql
    return "" if answer is None else f"SELECT {apsw.format_sql_value(present)} AS {name}"
