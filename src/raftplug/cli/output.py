"""The output of commands: results on stdout, everything else on stderr.

Commands print results only through this module: `print` and `click.echo` would end up on stderr if stdout is a pipe or
a file (see `result_stream`).

With --json, a command's last line on stdout is exactly one JSON object.  Control characters are removed from text that
comes from other processes, since they could manipulate the terminal.  In a terminal, tables and sentences are laid out
to fit its width (see `terminal`); a pipe gets one line per row or sentence.
"""

from __future__ import annotations

import base64
import codecs
import io
import json
import math
import re
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, BinaryIO, Final, cast

import click

from raftplug.cli.result_stream import stdout
from raftplug.cli.terminal import Column, escaped, escaped_line, table_lines, width_of, wrapped

# Maps the Python argument names that appear in the library's error messages to the corresponding command-line options.
_OPTIONS: Final = {
    "as_is": "--as-is",
    "as_stored": "--as-stored",
    "auto_join": "--auto-join",
    "bootstrap": "--bootstrap",
    "cluster": "--cluster",
    "data_dir": "--data-dir",
    "force": "--force",
    "group": "--group",
    "groups": "--group",
    "id": "--id",
    "join": "--join",
    "key": "--key-file",
    "machine": "--machine",
    "overwrite": "--force",
    "peers": "--peers",
    "prefix": "--prefix",
    "redis": "--redis",
    "renamed": "--renamed",
    "secrets": "--show-secrets",
    "serve": "--serve",
    "session": "--session",
    "take_over": "--take-over",
    "timeout": "--timeout",
    "url": "--redis",
}
_ARGUMENT: Final = re.compile(rf"\b({'|'.join(_OPTIONS)})=(True\b)?(?=[\s:;,.)?]|$)")

_NO_LOCAL_REDIS: Final = re.compile(r"redis (localhost|127\.[\d.]+|\[?::1]?):\d+: connection refused")
_WIDEST: Final = 120  # Longer cells do not widen their column, since that would pad every row.

MISSING: Final = "-"
"""Stands for an unknown value in a table."""
BLANK: Final = object()
"""A cell that stays empty."""


def as_json(value: Any) -> str:
    """Return plain data as one line of ASCII JSON.

    JSON cannot represent bytes, which become {"base64": "…"}, nor NaN and infinity, which become null as in JavaScript.
    """
    try:
        return json.dumps(value, allow_nan=False, default=_bytes)
    except ValueError:  # NaN or infinity.  They are rare, so the value is copied only in this case.
        return json.dumps(_finite(value), allow_nan=False, default=_bytes)


def readable_json(value: Any, indent: int | None = None) -> str:
    """Format JSON data for stdout.  A UTF-8 terminal gets printable characters unescaped; a pipe gets ASCII."""
    return searchable_json(value, indent) if is_terminal() else json.dumps(value, indent=indent)


def searchable_json(value: Any, indent: int | None = None) -> str:
    """Like `readable_json`, but a UTF-8 pipe also gets printable characters unescaped, so that grep finds them."""
    if codecs.lookup(stdout().encoding or "ascii").name != "utf-8":
        return json.dumps(value, indent=indent)
    text = json.dumps(value, indent=indent, ensure_ascii=False)
    return re.sub(r"[^\n -~]", lambda found: found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1], text)


def with_options(text: str) -> str:
    """Rewrite a library error message for the command line, so that `data_dir=` becomes `--data-dir`, for example."""
    return _ARGUMENT.sub(lambda found: _OPTIONS[found[1]], text)


def with_first_advice(text: str) -> str:
    """Add command-line advice to a library error message, or adapt advice that was written for Python callers."""
    if _NO_LOCAL_REDIS.search(text):
        return f"{text} Without a Redis, `raftplug dev` starts one with three nodes."
    if "' lacks the right 'read' in group" in text:
        return f"{text}; name one of the key's groups with --group"
    return text.replace("open a new client", "run the command again")


def echo(text: str = "", *, nl: bool = True, err: bool = False) -> None:
    """Print text that belongs to the result of a command on stdout, as `click.echo` does.

    Args:
        text: the text, which is not wrapped or escaped.
        nl: end it with a newline.
        err: print it on stderr instead.
    """
    click.echo(text, file=None if err else stdout(), nl=nl, err=err)


def emit_json(obj: Any) -> None:
    """Print `obj` as JSON in one line on stdout: the last output of a command with --json."""
    echo(as_json(obj))


def emit(value: Any, as_json: bool) -> None:
    """Print the result of a command on stdout.

    Args:
        value: plain data.  A dict is printed as a table with one row, and a list of dicts as a table with one row per
            dict; the keys become the columns.  Any other value is printed as JSON.
        as_json: instead print one JSON object on one line: the dict itself, or `{"result": value}` for other values.
    """
    if as_json:
        emit_json(value if isinstance(value, dict) else {"result": value})
        return
    rows = [value] if isinstance(value, dict) else value
    if isinstance(rows, list) and rows and all(isinstance(row, dict) for row in rows):
        columns = list(dict.fromkeys(key for row in rows for key in row))
        emit_table(
            [str(column).upper() for column in columns], [[row.get(column) for column in columns] for row in rows]
        )
    else:
        emit_json(value)


def error(text: str) -> None:
    """Print an error as one line on stderr."""
    click.echo(f"Error: {clean(text)}", err=True)


def details(lines: Sequence[str], *, err: bool = False) -> None:
    """Print the continuation lines of a message, such as list items, indented below its first line."""
    for line in lines:
        indent = "    " if line.startswith(" ") else "  "
        echo(indent + clean(line), err=err)


def note(text: str) -> None:
    """Print one line on stderr, such as progress or a warning."""
    click.echo(clean(text), err=True)


def say(text: str) -> None:
    """Print a sentence on stdout: word-wrapped in a terminal, otherwise on one line."""
    lines = wrapped(clean(text), _width(), "  ") if is_terminal() else [clean(text)]
    echo("\n".join(lines))


def is_terminal() -> bool:
    """Whether stdout is a terminal, and not a pipe or a file."""
    return sys.stdout is not None and stdout().isatty()


def table(header: Sequence[str], rows: Sequence[Sequence[Any]], optional: Sequence[str] = ()) -> None:
    """Print a table of names, numbers and sentences on stdout.  In a terminal, cells may wrap between words.

    Args:
        header: the names of the columns.
        rows: the cells of each row.  None is shown as a dash, and a list as its items; numbers are right-aligned.
        optional: columns that may be dropped, in this order, until the table fits the terminal.
    """
    columns = _columns([name.upper() for name in header], rows, _cell, may_wrap=True)
    _print_table(columns, [name.upper() for name in optional])


def emit_table(
    header: Sequence[str], rows: Sequence[Sequence[Any] | Mapping[str, Any]], *, missing: str = MISSING
) -> None:
    """Print user data as a table on stdout.

    In a terminal, cells are neither cut nor wrapped, and control characters are shown as escapes.  If the table is too
    wide, each row is printed as a block with one line per cell.

    Args:
        header: the names of the columns.
        rows: the cells of each row, in order or by column name.  A list is shown as its items, and numbers are
            right-aligned.
        missing: the text for None.
    """

    def shown(value: Any) -> str:
        if value is None:
            return missing
        return _exact_cell(value) if is_terminal() else _cell(value)

    def cells(row: Sequence[Any] | Mapping[str, Any]) -> Sequence[Any]:
        if not isinstance(row, Mapping):
            return row
        return [row[name] for name in header] if row.keys() >= set(header) else list(row.values())

    _print_table(_columns(header, list(map(cells, rows)), shown, may_wrap=False))


@contextmanager
def binary_stdout() -> Iterator[BinaryIO]:
    """Open stdout for writing binary user data, such as a stored value or a dump.

    A pipe or a file gets the bytes unchanged.  In a terminal, invalid UTF-8 and control characters other than tab and
    newline are shown as escapes such as `\\x1b`.
    """
    stdout().flush()
    if is_terminal():
        with _EscapingWriter() as writer:
            yield cast(BinaryIO, writer)
    else:
        yield stdout().buffer
    stdout().flush()


class _EscapingWriter(io.RawIOBase):
    """Writes bytes to the terminal with unsafe characters escaped.  A UTF-8 character may span two writes."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self._show(self._decoder.decode(bytes(data)))
        return len(data)

    def close(self) -> None:
        if not self.closed:
            self._show(self._decoder.decode(b"", final=True))
        super().close()

    def _show(self, text: str) -> None:
        encoding = stdout().encoding or "utf-8"
        stdout().write(escaped(text).encode(encoding, "backslashreplace").decode(encoding))


@contextmanager
def progress(what: str, unit: str | None = None) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar titled `what` on stderr, if stderr is a terminal.

    Yields a function to call with the amount done and the total.  Both are in bytes, unless a `unit` such as "objects"
    is given.
    """
    shown = ""

    def show(done: int, of: int) -> None:
        nonlocal shown
        share = done / of if of else 1.0
        amount = f"{done:,} {unit}" if unit else f"{done / 1e6:,.0f} MB"
        text = f"{clean(what)}  [{'#' * round(30 * share):<30}]  {100 * share:3.0f} %  {amount}"
        if width_of(text) >= _width():  # A line that wraps cannot be overwritten.
            text = text.removeprefix(clean(what)).lstrip().ljust(_width() - 1)
        if text != shown:
            shown = text
            click.echo("\r" + text, nl=False, err=True)

    try:
        yield show if sys.stderr.isatty() else lambda done, of: None
    finally:
        if shown:
            click.echo(err=True)


def clean(text: str) -> str:
    """Collapse `text` to one line, and replace unprintable characters with `?`."""
    text = " ".join(text.split())
    return text if text.isprintable() else "".join(each if each.isprintable() else "?" for each in text)


def size(count: float | None) -> str | None:
    """A number of bytes with a unit, such as 1.5 MiB."""
    if count is None:
        return None
    for unit, bits in (("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if count >= 1 << bits:
            return f"{count / (1 << bits):.1f} {unit}"
    return f"{count} B"


def _width() -> int:
    return shutil.get_terminal_size().columns


def _columns(
    header: Sequence[str], rows: Sequence[Sequence[Any]], shown: Callable[[Any], str], *, may_wrap: bool
) -> list[Column]:
    columns = []
    for name, *values in zip(header, *rows, strict=True):
        is_numeric = bool(values) and all(map(_is_number, values))
        if is_terminal() and all(value is None for value in values):
            is_numeric = False
        heading = escaped_line(name) if is_terminal() else name
        columns.append(Column(heading, list(map(shown, values)), is_numeric, may_wrap))
    return columns


def _print_table(columns: Sequence[Column], optional: Sequence[str] = ()) -> None:
    lines = table_lines(columns, _width(), optional) if is_terminal() else _piped_lines(columns)
    for line in lines:
        echo(line)


def _piped_lines(columns: Sequence[Column]) -> Iterator[str]:
    """Yield exactly one line per row, however long, since scripts parse this output."""
    padded = []
    for column in columns:
        texts = [column.name, *column.cells]
        width = max((len(text) for text in texts if len(text) <= _WIDEST), default=0)
        padded.append([text.rjust(width) if column.is_numeric else text.ljust(width) for text in texts])
    return ("  ".join(row).rstrip() for row in zip(*padded, strict=True))


def _exact_cell(value: Any) -> str:
    """Format a cell without collapsing whitespace, and with control characters shown as escapes."""
    if isinstance(value, str):
        return escaped_line(value)
    if isinstance(value, list | tuple) and value:
        return ", ".join(map(_exact_cell, value))
    return _cell(value)


def _is_number(value: Any) -> bool:
    return value is None or (isinstance(value, int | float) and not isinstance(value, bool))


def _cell(value: Any) -> str:
    if value is BLANK:
        return ""
    if value is None:
        return MISSING
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list | tuple):
        return ", ".join(map(_cell, value)) or MISSING
    return clean(str(value)) or MISSING


def _bytes(value: Any) -> Any:
    if isinstance(value, bytes):
        return {"base64": base64.b64encode(value).decode()}
    raise TypeError(f"{type(value).__name__} is not plain data")


def _finite(value: Any) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, list | tuple):
        return [_finite(item) for item in value]
    if isinstance(value, dict):
        return {key: _finite(item) for key, item in value.items()}
    return value
