"""Reads text that is not UTF-8, which SQLite stores and apsw does not return: as a blob, with a tag for its type."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from raftplug_sqlite.syntax import tokens


def quoted(name: str) -> str:
    """An identifier."""
    return '"' + name.replace('"', '""') + '"'


def tagged(columns: Iterable[str]) -> str:
    """The result columns of a SELECT whose values `untagged` takes."""
    case = (
        "CASE typeof({0}) WHEN 'text' THEN CAST('t'||{0} AS BLOB) WHEN 'blob' THEN CAST('b'||{0} AS BLOB) ELSE {0} END"
    )
    return ",".join(case.format(quoted(column)) for column in columns)


def untagged(row: Iterable[Any], errors: str = "replace") -> tuple[Any, ...]:
    """The stored values; `errors` is as in `bytes.decode`."""
    return tuple(
        each if type(each) is not bytes else each[1:].decode(errors=errors) if each[:1] == b"t" else each[1:]
        for each in row
    )


def with_tags(select: str, count: int) -> str:
    """A SELECT with so many columns, as one whose rows `untagged` takes."""
    words = [match for match in tokens(select) if match[0] != ";"]
    inner, columns = select[words[0].start() : words[-1].end()], [f"c{number}" for number in range(count)]
    rows = 'SELECT * FROM "tagged rows" LIMIT -1 OFFSET 0'  # Keeps SQLite from computing a value for each use.
    return f'WITH "tagged rows"({",".join(columns)}) AS ({inner}) SELECT {tagged(columns)} FROM ({rows})'


def has_tags(select: str) -> bool:
    """Whether it is a result of `with_tags`."""
    return select.startswith('WITH "tagged rows"')
