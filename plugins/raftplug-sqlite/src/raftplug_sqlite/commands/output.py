"""Prints result rows as they arrive, and progress reports."""

from __future__ import annotations

import base64
import json
import math
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final

import click
from apsw.unicode import text_width

from raftplug.cli import echo, emit_table

_MEASURED_ROWS: Final = 200
_WIDEST: Final = 60  # A longer value is printed in full, but does not widen its column.


def print_table(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Print rows as a table, with column widths measured from the first rows."""
    rest = iter(rows)
    if sys.stdout.isatty():
        _print_pages(columns, rest)
        return
    first = list(islice(rest, _MEASURED_ROWS))
    widths = [
        max(min(text_width(_cell(value)), _WIDEST) for value in column) for column in zip(columns, *first, strict=True)
    ]
    for row in chain([columns, ["-" * width for width in widths]], first, rest):
        echo("  ".join(map(_padded, row, widths)).rstrip())


def _print_pages(columns: Sequence[str], rows: Iterator[Sequence[Any]]) -> None:
    """Print one table per page of rows, fitted to the terminal.  The whole result might not fit in memory."""
    page = list(islice(rows, _MEASURED_ROWS))
    while True:
        cells = [[_cell(value) if type(value) is bytes else value for value in row] for row in page]
        emit_table(columns, cells, missing="NULL")
        page = list(islice(rows, _MEASURED_ROWS))
        if not page:
            return
        echo()


def print_json(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Print a result as a JSON object on a single line."""
    echo(f'{{"columns": {json.dumps(columns)}, "rows": [', nl=False)
    for count, row in enumerate(rows):
        echo(", " * bool(count) + json.dumps(list(map(_plain, row))), nl=False)
    echo("]}")


def printable(text: str) -> str:
    """Escape the control characters in a string, so that a terminal does not interpret them."""
    return text if text.isprintable() else "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def _plain(value: Any) -> Any:
    if type(value) is bytes:
        return {"base64": base64.b64encode(value).decode()}
    return None if type(value) is float and not math.isfinite(value) else value


def _cell(value: Any) -> str:
    if value is None:
        return "NULL"
    return f"x'{value.hex()}'" if type(value) is bytes else printable(str(value))


def _padded(value: Any, width: int) -> str:
    text = _cell(value)
    padding = " " * (width - text_width(text))
    return padding + text if type(value) in (int, float) else text + padding


class Progress:
    """Prints the number of bytes processed to stderr, at most once a second."""

    def __init__(self, verb: str) -> None:
        self._verb, self._shown_at = verb, time.monotonic()

    def __call__(self, done: int, total: int = 0) -> None:
        if time.monotonic() - self._shown_at >= 1:
            self._shown_at = time.monotonic()
            share = f" ({done / total:.0%})" if total else ""
            click.echo(f"{self._verb} {done / 2**20:.1f} MiB{share}", err=True)
