"""The file format of `raftplug kv dump`: UTF-8 text with one JSON object per line.

::

    {"format": "raftplug-kv", "version": 2, "revision": 7}
    {"key": "colour", "value": "green"}
    {"key": "image", "value": {"base64": "/9j/"}}
    {"keys": 2}

The keys are sorted by their bytes.  Keys and values that are not UTF-8 are base64-encoded.  The last line has the
number of keys, and shows that the dump is complete.  Version 2 added these lines::

    {"dict": "settings/"}                                  the prefix of a DistributedDict
    {"text_key": "visits", "value": 7}                     a text key
    {"text_key": "blob", "msgpack": {"base64": "xAH/"}}    a text key whose value JSON cannot hold
    {"key": "workers", "value": "8", "typed": true}        a value that was entered as text
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from raftplug import reading
from raftplug.cli import parse_json
from raftplug.errors import InvalidArgument
from raftplug.kit.ops import short
from raftplug_kv.encoding import decoded, encoded, plain, to_json, utf8

FORMAT: Final = "raftplug-kv"
VERSION: Final = 2
HEADER_START: Final = re.compile(rb'(\xef\xbb\xbf)?\s*\{\s*"format"\s*:\s*"raftplug-kv"')
"""Matches the first bytes of a dump."""


class Item(NamedTuple):
    """An item of a dump.

    Attributes:
        line: the item's line number, or its entry number in an etcd or Consul export.
        key: the key, or the prefix if `kind` is "dict".
        value: the value; msgpack for a text key.
        kind: "text" for a text key, or "dict" for a `DistributedDict` prefix.  A byte key is "bytes", "typed" (its
            value was entered as text) or "imported" (from an etcd or Consul export).
    """

    line: int
    key: bytes
    value: bytes
    kind: str = "bytes"


def from_plain(value: Any, what: str) -> bytes:
    """Convert a JSON string or `{"base64": …}` back to bytes; the inverse of `plain`.

    Raises:
        InvalidArgument: the value is neither text nor base64.  The message calls the value `what`.
    """
    if type(value) is str:
        return utf8(value, what)
    if type(value) is dict and value.keys() == {"base64"} and type(value["base64"]) is str:
        try:
            return reading.base64(value["base64"])
        except InvalidArgument:
            pass
    raise InvalidArgument(f'{what} must be text or {{"base64": "…"}}, not {short(value)}')


def header(revision: int) -> str:
    """Return the first line of a dump, with the store `revision` that was dumped."""
    return _line({"format": FORMAT, "version": VERSION, "revision": revision})


def write(items: Iterable[Item]) -> Iterator[str]:
    """Yield the lines that follow the header: one per item, and then a final line with the number of keys.

    An item of the kind "dict" is the prefix of a `DistributedDict`, not a key, so it is not counted.
    """
    count = 0
    for item in items:
        count += item.kind != "dict"
        yield _line(_row(item))
    yield _line({"keys": count})


def read(head: dict[str, Any], lines: Iterator[tuple[int, str]]) -> Iterator[Item]:
    """Parse a dump and yield its items.  `head` is the parsed first line, and `lines` are the numbered other lines.

    Raises:
        InvalidArgument: a line is invalid (the message has its number), or the final line is missing.
    """
    if head.get("version") not in range(1, VERSION + 1):
        raise InvalidArgument(f"dump version {short(head.get('version'))} is not supported: expected 1 to {VERSION}")
    last: dict[str, bytes] = {"bytes": b""}
    count = 0
    for number, line in lines:
        found = parse_json(line, f"line {number}")
        if type(found) is dict and found.keys() == {"keys"}:
            if found["keys"] != count:
                raise InvalidArgument(f"line {number}: expected {short(found['keys'])} keys, found {count}")
            if extra := next(lines, None):
                raise InvalidArgument(f"line {extra[0]}: data after the end of the dump; load each dump separately")
            return
        try:
            item = Item(number, *_fields(found))
        except InvalidArgument as error:
            raise InvalidArgument(f"line {number}: {error}") from None
        space = "bytes" if item.kind == "typed" else item.kind
        if space in last and item.key <= last[space]:
            raise InvalidArgument(f"line {number}: the keys must be sorted, unique and not empty")
        last[space], count = item.key, count + (item.kind != "dict")
        yield item
    raise InvalidArgument(f"the dump is truncated: it ends after {count} keys without its last line")


def _row(item: Item) -> dict[str, Any]:
    if item.kind == "dict":
        return {"dict": plain(item.key)}
    if item.kind == "text":
        value = decoded(item.key, item.value)
        return {
            "text_key": item.key.decode(),
            **({"value": value} if to_json(value) else {"msgpack": plain(item.value)}),
        }
    return {"key": plain(item.key), "value": plain(item.value), **({"typed": True} if item.kind == "typed" else {})}


def _fields(row: Any) -> tuple[bytes, bytes, str]:
    match sorted(row) if type(row) is dict else None:
        case ["key", "value"] | ["key", "typed", "value"]:
            kind = "typed" if row.get("typed") is True else "bytes"
            return from_plain(row["key"], "the key"), from_plain(row["value"], "the value"), kind
        case ["text_key", "value"]:
            return utf8(row["text_key"], "the key"), encoded(row["value"]), "text"
        case ["msgpack", "text_key"]:
            return utf8(row["text_key"], "the key"), from_plain(row["msgpack"], "the value"), "text"
        case ["dict"]:
            return from_plain(row["dict"], "the prefix"), b"", "dict"
    raise InvalidArgument(f'expected {{"key": …, "value": …}}, not {short(row)}')


def _line(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False) + "\n"
