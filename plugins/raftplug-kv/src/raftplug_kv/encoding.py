"""Converts `DistributedDict` values between Python objects, the stored msgpack, and JSON or text for users."""

from __future__ import annotations

import ast
import base64
import copy
import json
import re
import warnings
from typing import Any, Final

import msgpack

from raftplug.errors import InvalidArgument
from raftplug.kit.ops import short
from raftplug_kv.errors import InvalidValue
from raftplug_kv.machine.values import same

_LITERAL: Final = re.compile(
    r"""
    true | false | none | null | nan | [+-]?inf(inity)?
    | [+-]? (\d[\d_]* (\.\d*)? | \.\d+) (e[+-]?\d+)? | 0[xob][\da-f_]+
    | [\[{"'].* | b["'].* | \(.*\)
    """,
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)
_SWITCHES: Final = ("on", "off", "yes", "no")
_NEGATIVES: Final = ("false", "off", "no", "none", "null")


def encoded(value: Any) -> bytes:
    """Encode a value as msgpack for storage.  Raises InvalidArgument unless it is plain data."""
    try:
        data: bytes = msgpack.packb(value, strict_types=True, default=_ordinary)
    except (TypeError, ValueError, OverflowError) as error:
        raise InvalidArgument(f"a value must be plain data: {error}") from None
    return data


def _ordinary(value: Any) -> Any:
    """msgpack's `default` hook: convert a read-only dict or list to an ordinary one, which msgpack can encode.

    A local mirror of a `DistributedDict` returns its values as such read-only subclasses, and copying one yields the
    ordinary type.  Any other value is returned unchanged, so that msgpack rejects it.
    """
    return copy.copy(value) if isinstance(value, dict | list) else value


def decoded(key: bytes, data: bytes) -> Any:
    """Decode a stored value.  Raises InvalidValue, naming `key`, if it is not msgpack."""
    try:
        return msgpack.unpackb(data, strict_map_key=False)
    except (TypeError, ValueError):
        name = key.decode(errors="backslashreplace")
        raise InvalidValue(f"the value of {name!r} is not msgpack: overwrite or delete the key") from None


def is_ambiguous(data: bytes) -> bool:
    """Return whether bytes are both a printable character and valid msgpack: `b"8"` is also the number 56."""
    if not 0 < len(data) <= 2:
        return False
    try:
        decoded(b"", data)
        return data.decode().isprintable()
    except (InvalidValue, UnicodeDecodeError):
        return False


def may_be_text(data: bytes) -> bool:
    """Return whether a stored value could be text that a user entered.

    msgpack is rarely valid UTF-8, except for small integers, which are single bytes.  So a single byte counts as text
    only if it is printable.
    """
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return False
    return len(data) != 1 or text.isprintable()


def is_misleading(text: str, in_dict: bool) -> bool:
    """Return whether user input looks like a non-string value, but would be taken as a string.

    Examples are `False` and `{'a': 1}`.  If the key belongs to a `DistributedDict` (`in_dict`), words such as "on" and
    "no" count too.
    """
    word = text.strip()
    looks_like_value = bool(_LITERAL.fullmatch(word)) or (in_dict and word.lower() in _SWITCHES)
    return looks_like_value and from_text(text) == text


def changes_meaning(text: str) -> bool:
    """Return whether a program would misread user input that is stored as a string because it is not JSON.

    That applies to `False`, `off` and other values that are meant to be false, since a string is true, and to lists and
    dicts in Python's syntax.  It does not apply to text that merely starts like a value: `00501`, `[Urgent] call back`.
    """
    word = text.strip()
    if not is_misleading(text, in_dict=True) or word.isdigit():
        return False
    if word.lower() in _NEGATIVES:
        return True
    try:
        with warnings.catch_warnings(action="ignore"):  # The parser warns of oddities such as unknown escapes.
            value = ast.literal_eval(word)
    except (SyntaxError, ValueError, TypeError, MemoryError, RecursionError):
        return False
    return not value or isinstance(value, list | tuple | set | dict)


def from_text(text: str) -> Any:
    """Interpret user input: parse it as JSON if it is valid, and otherwise return the string itself."""
    try:
        value = json.loads(text)
        json.dumps(value, allow_nan=False)
        encoded(value)
    except (ValueError, RecursionError, InvalidArgument):
        return text
    return value


def to_json(value: Any) -> str | None:
    """Return a value as JSON, or None if JSON cannot represent it exactly (e.g. bytes, or dicts with integer keys)."""
    try:
        text = json.dumps(value, ensure_ascii=False, allow_nan=False)
        return text if same(json.loads(text), value) else None
    except (TypeError, ValueError, RecursionError):
        return None


def to_text(value: Any) -> str | None:
    """Return the text that a user would type to enter this value, or None if there is no such text.

    That is the value's JSON, except that a string needs no quotes unless it would be parsed as JSON, like "7".
    """
    return value if type(value) is str and from_text(value) == value else to_json(value)


def plain(data: bytes) -> Any:
    """Return bytes in a form that JSON can hold: a string if they are UTF-8, and otherwise {"base64": …}."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def utf8(text: Any, what: str) -> bytes:
    """Encode a string as UTF-8.  Raises InvalidArgument, naming `what`, for another type or a lone surrogate."""
    if not isinstance(text, str):
        raise InvalidArgument(f"{what} must be text, not {type(text).__name__}")
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(f"{what} contains a lone surrogate: {short(text)}") from None
