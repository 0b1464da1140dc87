"""Warns if a loaded schema uses the node's time zone, which statements cannot evaluate."""

import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftplug_sqlite.engine.dates import FIRST_MODIFIER, is_zone
from raftplug_sqlite.syntax import tokens

ZONE_CANDIDATES: Final = (
    "SELECT type, name, sql FROM sqlite_schema WHERE instr(lower(sql), 'localtime') OR instr(lower(sql), 'utc')"
)
"""The query whose rows `warn_of_time_zones` takes."""
_MAX_NAMES: Final = 20

_logger = logging.getLogger("raftplug.sqlite")


def warn_of_time_zones(schema: Iterable[Sequence[Any]]) -> None:
    """Name the tables, triggers and views that use the node's time zone.  `schema` has (type, name, sql) rows."""
    names = [f"{kind} {name!r}" for kind, name, sql in schema if _uses_time_zone(sql)]
    if names:
        more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
        _logger.warning(
            "the database is loaded, but the date modifier 'localtime' or 'utc' appears in %s%s: statements that "
            "evaluate it will fail, so remove it from the schema",
            ", ".join(names[:_MAX_NAMES]),
            more,
        )


@dataclass(slots=True)
class _Call:
    """An open parenthesis: the token before it, and the position of the argument that is being read."""

    name: str
    position: int = 0


def _uses_time_zone(sql: str) -> bool:
    """Return whether a date function's modifier is a literal 'localtime' or 'utc', perhaps as a result of CASE."""
    calls: list[_Call] = []
    previous = ""
    for word in (match[1].lower() for match in tokens(sql)):
        if word == "(":
            calls.append(_Call(previous.strip('"`[]')))
        elif word == ")" and calls:
            calls.pop()
        elif word == "," and calls:
            calls[-1].position += 1
        elif word[0] in "'\"" and is_zone(word[1:-1]) and previous in (",", "(", "then", "else"):
            # Skip parentheses that only group, as in `date(x, ('utc'))`.
            call = next((each for each in reversed(calls) if each.name not in (",", "(")), None)
            if call and call.name in FIRST_MODIFIER and call.position >= FIRST_MODIFIER[call.name]:
                return True
        previous = word
    return False
