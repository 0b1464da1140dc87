"""Tracks what SQL functions depend on besides their arguments: the math library, Python and the time zone data.

These dependencies are the state machine's `code_parts`.  A part enters the code fingerprint only once it has been used.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import closing
from functools import cache
from hashlib import sha256
from typing import Final

import apsw
import msgpack

from raftplug_sqlite.engine.django_functions import FUNCTIONS
from raftplug_sqlite.engine.django_times import zone_files
from raftplug_sqlite.syntax import tokens

ALL: Final = ("math", "python", "zones")
USER_FUNCTIONS: Final = "functions"
"""The part for a plugin's SQL functions.  Nothing can describe what they depend on, so it has no value."""
_INEXACT: Final = (
    *("exp", "ln", "log", "log2", "log10"),
    *("sin", "cos", "tan", "asin", "acos", "atan"),
    *("sinh", "cosh", "tanh", "asinh", "acosh", "atanh"),
)
_ZONED: Final = ("django_datetime_", "django_date_trunc", "django_time_trunc")
USED_BY: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys((*_INEXACT, "atan2", "pow", "power", "bm25", "match"), ("math",)),  # MATCH ranks with logarithms.
    **{each.name: ("python", "zones") if each.name.startswith(_ZONED) else ("python",) for each in FUNCTIONS},
    "regexp": ("python",),
    "cot": ("python", "math"),
}
"""Maps a function's name to the code parts that it depends on."""
_BEFORE_TABLES: Final = ("table", "view", "exists", "on", "into", "references")


def versions() -> str:
    """Return the tzdata and Python versions as one string, which is shown to operators.

    The Python version also determines the Unicode version.
    """
    import tzdata  # type: ignore[import-untyped]  # A statement, so that PyInstaller finds it.

    return "tzdata {}, Python {}.{}".format(tzdata.__version__, *sys.version_info)


def code_parts() -> dict[str, str]:
    """Return a string that identifies this process's version of each dependency.  Members compare these strings.

    A dependency is compared only once an SQL function has used it, and no function uses the entry "versions".  That
    entry exists because the state machine's `code_version` attribute has the same value.  `code_version` is normally
    always compared, but if it equals one of these entries, it is treated as that entry, and so is ignored too.
    """
    zones = sha256(b"".join(name.encode() + data for name, data in sorted(zone_files().items())))
    python = "{}.{}".format(*sys.version_info)
    return {"math": _arithmetic(), "python": python, "zones": zones.hexdigest(), "versions": versions()}


@cache
def _arithmetic() -> str:
    """Return a hash of floating-point results whose last bit depends on the C library and the processor."""
    calls = ", ".join([*(f"{name}(x)" for name in _INEXACT), "pow(x, 41 - x)", "atan2(x, 41 - x)"])
    numbers = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r LIMIT 8190)"
    points = "SELECT n / 8191.0 * iif(n % 2, 1, 40) AS x FROM r"
    with closing(apsw.Connection(":memory:")) as db:
        return sha256(msgpack.packb(db.execute(f"{numbers} SELECT {calls} FROM ({points})").fetchall())).hexdigest()


def called_in(definition: str) -> Iterator[str]:
    """Yield the names of the functions that a schema definition calls.

    The SQL text is scanned because SQLite does not report the functions in indexes and column definitions.
    """
    words = [match[1].lower().strip('"`[]') for match in tokens(definition)]
    for before, word, after in zip(words, words[1:], words[2:], strict=False):
        if word == "regexp" or (after == "(" and before not in _BEFORE_TABLES):
            yield word
