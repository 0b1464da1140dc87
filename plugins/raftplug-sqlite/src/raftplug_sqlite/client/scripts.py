"""Splits SQL text into statements, using bounded memory.  Quoted text is preserved exactly, even its line endings."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from functools import partial
from io import BytesIO
from itertools import chain, islice
from typing import IO, Final, NamedTuple

import apsw

from raftplug import reading
from raftplug.errors import InvalidArgument
from raftplug_sqlite import syntax

MAX_STATEMENT: Final = 8 << 20  # Characters.
GZIP_MAGIC: Final = b"\x1f\x8b"
_READ_BYTES: Final = 256 << 10
_COMMENT: Final = r"--[^\r\n]*|/\*.*?(?:\*/|\Z)"
_QUOTED: Final = r"""'[^']*'?|"[^"]*"?|`[^`]*`?|\[[^\]]*\]?"""
_TOKEN: Final = re.compile(rf"{_QUOTED}|{_COMMENT}|;[\s;]*", re.DOTALL)
_BLANK: Final = re.compile(rf"[\s;\ufeff\x1a]+|{_COMMENT}", re.DOTALL)
_RETURN: Final = re.compile(rf"({_QUOTED}|{_COMMENT})|\r+\n?", re.DOTALL)
_WORD: Final = re.compile(rf"{_QUOTED}|{_COMMENT}|(\w+)", re.DOTALL)
_LONG_BLOB: Final = 4096
_BLOB: Final = re.compile(rf"\b[xX]'([0-9a-fA-F]{{{_LONG_BLOB},}})'|{_QUOTED}|{_COMMENT}", re.DOTALL)
_CONTROL: Final = re.compile(r"(BEGIN( DEFERRED| IMMEDIATE| EXCLUSIVE)?|COMMIT|END|ROLLBACK)( TRANSACTION)?")
_TUNING: Final = {  # Pragmas that only affect a local file or connection.
    *("journal_mode", "synchronous", "cache_size", "cache_spill", "page_size", "temp_store", "locking_mode"),
    *("auto_vacuum", "busy_timeout", "mmap_size", "journal_size_limit", "wal_autocheckpoint", "analysis_limit"),
}
_UPKEEP: Final = {"optimize", "wal_checkpoint", "shrink_memory"}


class Statement(NamedTuple):
    """A statement without leading comments, and the line at which it begins."""

    line: int
    sql: str


class Splitter:
    """Splits SQL text into statements incrementally.  The text can be fed in pieces of any size."""

    def __init__(self) -> None:
        self._text = ""
        self._line = 1

    @property
    def is_empty(self) -> bool:
        """Whether the buffer holds no unfinished statement or comment."""
        return _start(self._text + "x") == len(self._text)

    def feed(self, more: str, *, is_last: bool = False) -> Iterator[Statement]:
        """Add text, and yield each statement that is now complete.

        `is_last` marks the end of the input, where the final statement needs no semicolon.
        """
        text, start, previous = self._text + more, 0, 0
        if "\0" in more:
            line = self._line + _lines(text.partition("\0")[0])
            raise InvalidArgument(f"line {line}: a NUL character; expected SQL text in UTF-8")
        for token in _TOKEN.finditer(text):
            if text[token.start()] != ";":
                continue
            end = token.start() + 1
            part = _plain(text[previous:end])
            # Only CREATE TRIGGER continues after a semicolon, up to its END.
            if (not part or apsw.complete(part)) if previous == start else keyword(part) == "END":
                yield from self._take(text[start:end])
                start = end
            previous = end
        self._text = "" if is_last else text[start:]
        if is_last:
            yield from self._take(text[start:])
        elif len(self._text) > MAX_STATEMENT:
            line = self._line + _lines(self._text[: _start(self._text)])
            raise InvalidArgument(f"line {line}: the statement is longer than {MAX_STATEMENT} characters")

    def _take(self, text: str) -> Iterator[Statement]:
        line = self._line + _lines(text[: _start(text)])
        self._line += _lines(text)
        if sql := _plain(text):
            yield Statement(line, sql)


def split(text: str) -> Iterator[Statement]:
    """Split SQL text into statements."""
    return Splitter().feed(text, is_last=True)


def read(stream: IO[bytes]) -> Iterator[Statement]:
    """Yield the statements in a buffered stream, which must be UTF-8."""
    splitter = Splitter()
    for text in _texts(stream):
        yield from splitter.feed(text)
    yield from splitter.feed("", is_last=True)


def decode(data: bytes) -> str:
    """Decode SQL text in the same way as `read`."""
    return "".join(_texts(BytesIO(data)))


def _texts(stream: IO[bytes]) -> Iterator[str]:
    """Decode a stream of UTF-8, and yield the text in chunks."""
    data = stream.read(_READ_BYTES)
    if data.startswith(b"SQLite format 3\0"):
        raise InvalidArgument("this is a SQLite file, not SQL text: use `raftplug sql load`")
    if data.startswith(GZIP_MAGIC):
        raise InvalidArgument("this is compressed with gzip: decompress it, or use `raftplug sql load`")
    try:
        yield from codecs.iterdecode(chain([data], iter(partial(stream.read, _READ_BYTES), b"")), "utf-8-sig")
    except UnicodeDecodeError:
        raise InvalidArgument("this is not UTF-8; save the file as UTF-8") from None


def words(sql: str) -> Iterator[str]:
    """Yield the words outside quotes and comments, in upper case."""
    return (match[1].upper() for match in _WORD.finditer(sql) if match[1])


def keyword(sql: str) -> str:
    """Return the statement's first word, in upper case."""
    return next(words(sql), "")


def control(sql: str) -> str:
    """Return "BEGIN", "COMMIT" or "ROLLBACK" if the statement begins or ends a transaction, and "" otherwise."""
    if keyword(sql) not in ("BEGIN", "COMMIT", "END", "ROLLBACK"):
        return ""
    match = _CONTROL.fullmatch(" ".join(words(sql)))
    return match[0].split()[0].replace("END", "COMMIT") if match else ""


def is_select(sql: str) -> bool:
    """Return whether the statement is a SELECT, and so cannot write regardless of the schema."""
    first = keyword(sql)
    return first in ("SELECT", "VALUES") or (first == "WITH" and {"INTO", "UPDATE", "DELETE"}.isdisjoint(words(sql)))


def pragma(sql: str) -> tuple[str, str | None] | None:
    """Return a pragma's name and value, in lower case and without quotes.  Return None for any other statement."""
    if syntax.verb_of(sql) != "pragma":
        return None
    parts = [match[0].strip("'\"`[]").lower() for match in islice(syntax.tokens(sql), 20) if match[0] != ";"][1:]
    match parts[2:] if parts[:2] in (["main", "."], ["temp", "."]) else parts:
        case [name]:
            return name, None
        case [name, "=", *value] | [name, "(", *value, ")"] if len(value) == 1 or value[:-1] in (["-"], ["+"]):
            return name, "".join(value)
    return None


def foreign_keys(sql: str) -> bool | None:
    """Return the value that the statement assigns to PRAGMA foreign_keys, or None if it does not set that pragma."""
    match pragma(sql):
        case "foreign_keys", str(value):
            return bool(int(value[:9])) if value.isdecimal() else reading.boolean(value)
    return None


def tuning(sql: str) -> str:
    """Return the pragma's name if the statement is a pragma that only tunes a local file, and "" otherwise."""
    name, value = pragma(sql) or ("", None)
    return name if name in _UPKEEP or (name in _TUNING and value is not None) else ""


def with_bound_blobs(sql: str) -> tuple[str, list[bytes]]:
    """Turn an INSERT's long blob literals into parameters, which halves their size.  Return (sql, parameters)."""
    blobs = []

    def bind(match: re.Match[str]) -> str:
        if not match[1] or len(match[1]) % 2:
            return match[0]
        blobs.append(bytes.fromhex(match[1]))
        return "? "

    return (_BLOB.sub(bind, sql) if len(sql) > _LONG_BLOB and keyword(sql) == "INSERT" else sql), blobs


def _start(text: str) -> int:
    position = 0
    while blank := _BLANK.match(text, position):
        position = blank.end()
    return position


def _plain(text: str) -> str:
    text = text[_start(text) :]
    return _RETURN.sub(lambda match: match[1] or "\n", text) if "\r" in text else text


def _lines(text: str) -> int:
    return text.count("\n") + text.count("\r") - text.count("\r\n")
