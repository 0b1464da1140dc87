"""Finds the date function calls in a statement that might use the node's time zone.

SQLite's built-in date functions cannot be made to reject the modifiers 'localtime' and 'utc', and a Python replacement
is ten times slower.  A function is therefore replaced only if the SQL text does not rule out those modifiers.  This
analysis affects the results of logged statements, so it must be the same on all replicas and in later releases.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftplug_sqlite.syntax import tokens

FIRST_MODIFIER: Final = {"date": 1, "time": 1, "datetime": 1, "julianday": 1, "unixepoch": 1, "strftime": 2}
_ZONES: Final = ("localtime", "utc")
_MENTION: Final = re.compile(r"""(?:date|time|julianday|unixepoch)["\]`]?[\s\ufeff]*(?:\(|/\*|--)""", re.IGNORECASE)
_AFTER_COLUMNS: Final = (["as", "("], ["as", "not"], ["as", "materialized"])  # What follows a column list in WITH.

Function = tuple[str, int]
"""A function's name and its number of arguments."""


class Calls(NamedTuple):
    """The date functions that a statement calls with modifiers.

    Attributes:
        computed: the functions with a modifier that may evaluate to a time zone.
        bound: the functions with a modifier that is a bound parameter.
        stored: the functions whose result is part of an index or a generated column.
        places: for each call with a computed or bound modifier: the offset at which the function's name ends, the
            function, and whether a modifier is computed.
    """

    computed: frozenset[Function] = frozenset()
    bound: frozenset[Function] = frozenset()
    stored: frozenset[Function] = frozenset()
    places: tuple[tuple[int, Function, bool], ...] = ()


NONE: Final = Calls()


@dataclass(slots=True)
class _Parenthesis:
    name: str
    is_stored: bool
    is_checked: bool
    name_end: int = 0
    arguments: list[list[str]] = field(default_factory=lambda: [[]])


def is_zone(value: Any) -> bool:
    """Return whether SQLite may interpret a value as the modifier 'localtime' or 'utc'."""
    if isinstance(value, bytes):
        value = value[:9].decode("latin-1")
    return isinstance(value, str) and value[:9].lower().startswith(_ZONES)


def calls_in(sql: str) -> Calls:
    """Find the date functions that a statement calls with modifiers, as in `date(x, '+1 day')`.

    The result says which functions have a modifier that is computed or a bound parameter, and so might be 'localtime'
    or 'utc'.  It also says which functions are used in an index or a generated column.
    """
    if not _MENTION.search(sql):
        return NONE
    computed, bound, stored = set[Function](), set[Function](), set[Function]()
    matches, places = list(tokens(sql)), []
    words = [match[1].lower() for match in matches]
    is_index = words[:1] == ["create"] and "index" in words[1:3]
    is_table = words[:2] in (["create", "table"], ["alter", "table"])
    stack, previous = [_Parenthesis("", is_index, False)], ""
    for at, word in enumerate(words):
        top = stack[-1]
        if word == ",":
            top.arguments.append([])
        elif word == ")" and len(stack) > 1:
            stack.pop()
            if modifiers := top.arguments[FIRST_MODIFIER.get(top.name, len(top.arguments)) :]:
                function = top.name, len(top.arguments)
                if top.is_stored:
                    stored.add(function)
                if top.is_checked and ["'now'"] in top.arguments:
                    # The built-in function rejects 'now' in a CHECK constraint, but raftplug 0.2.0 accepted it.  Treat
                    # the modifier as computed, so that raftplug's replacement function is used, which accepts it.
                    computed.add(function)
                unknown = [each for each in modifiers if not _is_harmless(each)]
                are_bound = [len(each) == 1 and each[0][0] in "?:@$" for each in unknown]
                for is_bound in are_bound:
                    (bound if is_bound else computed).add(function)
                if unknown and words[at + 1 : at + 3] not in _AFTER_COLUMNS:
                    places.append((top.name_end, function, not all(are_bound)))
        else:
            top.arguments[-1].append(word)
            if word == "(":
                is_stored = top.is_stored or (is_table and previous == "as")
                stack.append(_Parenthesis(previous.strip('"`[]'), is_stored, top.is_checked or previous == "check"))
                stack[-1].name_end = matches[at - 1].end() - previous.endswith(('"', "`", "]"))
        previous = word
    return Calls(frozenset(computed), frozenset(bound), frozenset(stored), tuple(sorted(places)))


def _is_harmless(modifier: list[str]) -> bool:
    """Return whether a modifier, given as a list of tokens, is certain not to be a time zone.

    That holds for a string literal that is not a time zone, and for a concatenation whose leading literal rules one
    out, such as `'+' || n || ' days'`.
    """
    if not modifier or modifier[0][0] != "'" or is_zone(text := modifier[0][1:-1]):
        return False
    if len(modifier) == 1:
        return True
    return modifier[1] == "||" and "->" not in modifier and not any(zone.startswith(text) for zone in _ZONES)
