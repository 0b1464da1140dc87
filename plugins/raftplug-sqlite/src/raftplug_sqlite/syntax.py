"""Tokenizes SQL as SQLite does.  The results of logged statements depend on these functions."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

_TOKEN: Final = re.compile(
    r"""--[^\n]*|/\*.*?(?:\*/|\Z)|[ \t-\r\ufeff]+
    |((?:'[^']*')+|(?:"[^"]*")+|(?:`[^`]*`)+|\[[^\]]*\]|[?:@$]?[\w$\x80-\U0010ffff]+|\|\||->|.)""",
    re.DOTALL | re.VERBOSE,
)
_VERB: Final = re.compile(r"(?:[\s;\ufeff]|--[^\n]*|/\*.*?(?:\*/|\Z))*+(\w*)", re.DOTALL)
_LOCKING: Final = re.compile(
    r"""(?:/\*|--)\s*for\s+(?:(?:no\s+key\s+)?update|(?:key\s+)?share)
    (?:\s+of\s+[^\s,*]+(?:\s*,\s*[^\s,*]+)*)?(?:\s+nowait|\s+skip\s+locked)?[\s;]*(?:\*/|$)""",
    re.IGNORECASE | re.MULTILINE | re.VERBOSE,
)
CHANGING: Final = frozenset({"insert", "replace", "update", "delete", "with"})
"""The first keywords of statements that may change rows."""


def tokens(sql: str) -> Iterator[re.Match[str]]:
    """Yield the tokens of SQL text, skipping whitespace and comments."""
    return (match for match in _TOKEN.finditer(sql) if match[1])


def verb_of(sql: str) -> str:
    """Return the statement's first word, in lower case."""
    match = _VERB.match(sql)
    return match[1].lower() if match else ""


def is_blank(sql: str) -> bool:
    """Return whether the text consists only of whitespace, comments and semicolons."""
    match = _VERB.fullmatch(sql)
    return match is not None and not match[1]


def is_locking(sql: str) -> bool:
    """Return whether one of the query's comments is a locking clause, such as `/* FOR UPDATE */`."""
    return bool(_LOCKING.search(sql)) and any(_LOCKING.fullmatch(match[0]) for match in _TOKEN.finditer(sql))


def is_vacuum(sql: str) -> bool:
    """Return whether the statement is VACUUM without INTO."""
    if verb_of(sql) != "vacuum":
        return False
    return [match[0].lower() for match in tokens(sql) if match[0] != ";"][1:] in ([], ["main"])
