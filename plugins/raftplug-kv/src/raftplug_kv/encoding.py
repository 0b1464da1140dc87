"""The values of a `DistributedDict`: msgpack in the store, JSON or text for people."""

from __future__ import annotations

import base64
import copy
import json
import re
from typing import Any, Final

import msgpack

from raftplug.errors import InvalidArgument
from raftplug.kit.ops import short
from raftplug_kv.errors import InvalidValue
from raftplug_kv.values import same

_LITERAL: Final = re.compile(
    r"""
    true | false | none | null | nan | [+-]?inf(inity)?
    | [+-]? (\d[\d_]* (\.\d*)? | \.\d+) (e[+-]?\d+)? | 0[xob][\da-f_]+
    | [\[{"'].* | b["'].* | \(.*\)
    """,
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)
_SWITCHES: Final = ("on", "off", "yes", "no")


def encoded(value: Any) -> bytes:
    """Plain data as it is stored, or InvalidArgument."""
    try:
        data: bytes = msgpack.packb(value, strict_types=True, default=_ordinary)
    except (TypeError, ValueError, OverflowError) as error:
        raise InvalidArgument(f"a value must be plain data: {error}") from None
    return data


def _ordinary(value: Any) -> Any:
    """The copy of a mirror's read-only container is an ordinary one; msgpack refuses everything else."""
    return copy.copy(value) if isinstance(value, dict | list) else value


def decoded(key: bytes, data: bytes) -> Any:
    """What `encoded` was given, or InvalidValue."""
    try:
        return msgpack.unpackb(data, strict_map_key=False)
    except (TypeError, ValueError):
        name = key.decode(errors="backslashreplace")
        raise InvalidValue(f"the value of {name!r} is not msgpack: overwrite or delete the key") from None


def is_ambiguous(data: bytes) -> bool:
    """Whether a value is both a printable character and msgpack: the text `8` is also the number 56."""
    if not 0 < len(data) <= 2:
        return False
    try:
        decoded(b"", data)
        return data.decode().isprintable()
    except (InvalidValue, UnicodeDecodeError):
        return False


def may_be_text(data: bytes) -> bool:
    """Whether a person may have entered a value.  Little msgpack is UTF-8, except the single bytes of small numbers."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return False
    return len(data) != 1 or text.isprintable()


def is_misleading(text: str, in_dict: bool) -> bool:
    """Whether `from_text` keeps as text what looks like another value, such as `False` or `{'a': 1}`."""
    word = text.strip()
    looks_like_value = bool(_LITERAL.fullmatch(word)) or (in_dict and word.lower() in _SWITCHES)
    return looks_like_value and from_text(text) == text


def from_text(text: str) -> Any:
    """The value that a person means: JSON if it is valid, else the text itself."""
    try:
        value = json.loads(text)
        json.dumps(value, allow_nan=False)
        encoded(value)
    except (ValueError, RecursionError, InvalidArgument):
        return text
    return value


def to_json(value: Any) -> str | None:
    """Plain data as JSON; None if that would lose something, such as bytes or keys that are numbers."""
    try:
        text = json.dumps(value, ensure_ascii=False, allow_nan=False)
        return text if same(json.loads(text), value) else None
    except (TypeError, ValueError, RecursionError):
        return None


def to_text(value: Any) -> str | None:
    """The inverse of `from_text`; None if there is none."""
    return value if type(value) is str and from_text(value) == value else to_json(value)


def plain(data: bytes) -> Any:
    """Bytes as JSON has them: text, or {"base64": …}."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def utf8(text: Any, what: str) -> bytes:
    """Text as bytes, or InvalidArgument."""
    if not isinstance(text, str):
        raise InvalidArgument(f"{what} must be text, not {type(text).__name__}")
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(f"{what} contains a lone surrogate: {short(text)}") from None
