"""What a field of a transition or query of "primitives" must be."""

from __future__ import annotations

import math
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Final

LEAST_TTL_S: Final = 1.0
MOST_TTL_S: Final = 86_400.0
KINDS: Final = ("lock", "semaphore", "election", "group", "queue", "barrier")


def lease_ticket(name: str, holder: str) -> int:
    """The ticket of a `Lease`: the same in every process of one holder."""
    return int.from_bytes(blake2b(f"{name}\n{holder}".encode(), digest_size=8).digest()) >> 1


def check(request: Any, known: dict[str, dict[str, Callable[[Any, str], Any]]]) -> str:
    """The op of a transition or query with valid fields, or a ValueError that says what is wrong with it."""
    op = request.get("op") if type(request) is dict else None
    if type(op) is not str or op not in known:
        raise ValueError(f'a dict like {{"op": …}} is wanted, with one of {", ".join(known)}, not {_short(request)}')
    fields = known[op]
    for name in (*fields, *request):
        if name not in request:
            raise ValueError(f"{op}: {name!r} is missing")
        if name not in fields and name != "op":
            raise ValueError(f"{op}: unknown field {_short(name)}")
    for name, is_right in fields.items():
        is_right(request[name], f"{op}: {name}")
    return op


def _text(value: Any, what: str) -> None:
    if type(value) is not str:
        raise ValueError(f"{what} must be text, not {_short(value)}")


def _resource_kind(value: Any, what: str) -> None:
    if value not in KINDS or type(value) is not str:
        raise ValueError(f"{what} must be one of {', '.join(KINDS)}, not {_short(value)}")


def _whole(value: Any, what: str) -> None:
    if type(value) is not int or not 0 <= value < 1 << 63:
        raise ValueError(f"{what} must be a whole number from 0 on, not {_short(value)}")


def _many(value: Any, what: str) -> None:
    _list(value, what)
    for each in value:
        _whole(each, what)


def _ttl(value: Any, what: str) -> None:
    if type(value) not in (int, float) or not LEAST_TTL_S <= value <= MOST_TTL_S:
        raise ValueError(f"{what} must be {LEAST_TTL_S:g} to {MOST_TTL_S:g} seconds, not {_short(value)}")


def _list(value: Any, what: str) -> None:
    if type(value) is not list:
        raise ValueError(f"{what} must be a list, not {_short(value)}")


def _bool(value: Any, what: str) -> None:
    if type(value) is not bool:
        raise ValueError(f"{what} must be true or false, not {_short(value)}")


def _any(value: Any, what: str) -> None:
    pass


def _key(value: Any, what: str) -> None:
    if type(value) not in (str, int, bytes):
        raise ValueError(f"{what} must be text, a whole number or bytes, not {_short(value)}")


def _keys_or_none(value: Any, what: str) -> None:
    if value is not None:
        _list(value, what)
        for each in value:
            _key(each, what)


def _pairs(value: Any, what: str) -> None:
    """Lists of a key and a value."""
    _expected(value, what)
    if any(len(each) != 2 for each in value):
        raise ValueError(f"{what} must be a list of keys with values, not {_short(value)}")


def _expected(value: Any, what: str) -> None:
    """Lists of a key and a value, or of a key alone."""
    _list(value, what)
    for each in value:
        if type(each) is not list or len(each) not in (1, 2):
            raise ValueError(f"{what} must be a list of keys, with values or without, not {_short(value)}")
        _key(each[0], what)


def _whole_or_none(value: Any, what: str) -> None:
    if value is not None:
        _whole(value, what)


def number(value: Any, what: str) -> int | float:
    if type(value) is int and -(1 << 63) <= value < 1 << 64:
        return value
    if type(value) is float and math.isfinite(value):
        return value
    raise ValueError(f"{what} must be an int from -2^63 to 2^64 - 1, or a finite float, not {_short(value)}")


def _number_or_none(value: Any, what: str) -> None:
    if value is not None:
        number(value, what)


def _cursor(value: Any, what: str) -> None:
    if value is not None:
        _many(value, what)


TRANSITIONS: Final[dict[str, dict[str, Callable[[Any, str], Any]]]] = {
    "acquire": {
        "kind": _resource_kind,
        "name": _text,
        "ticket": _whole,
        "ttl": _ttl,
        "limit": _whole,
        "holder": _text,
        "value": _any,
        "wait": _bool,
    },
    "release": {"ticket": _whole},
    "renew": {"tickets": _many},
    "extend": {"ticket": _whole, "ttl": _ttl},
    "break": {"kind": _resource_kind, "name": _text},
    "group_create": {"name": _text},
    "group_delete": {"name": _text},
    "join": {"name": _text, "ticket": _whole, "ttl": _ttl, "holder": _text, "value": _any},
    "update": {"ticket": _whole, "value": _any},
    "put": {"name": _text, "values": _list, "priority": _whole},
    "consume": {"ticket": _whole},
    "counter_add": {"name": _text, "amount": number, "default": number},
    "counter_set": {"name": _text, "expect": _number_or_none, "value": number, "default": number},
    "store": {"name": _text, "expect": _expected, "put": _pairs, "remove": _keys_or_none, "owner": _whole_or_none},
}
QUERIES: Final[dict[str, dict[str, Callable[[Any, str], Any]]]] = {
    "ticket": {"ticket": _whole},
    "queue": {"kind": _resource_kind, "name": _text},
    "list": {"kind": _resource_kind},
    "holders": {"kind": _resource_kind, "name": _text, "cursor": _cursor},
    "groups": {},
    "members": {"name": _text},
    "size": {"name": _text},
    "counter": {"name": _text},
    "item": {"name": _text, "key": _key},
    "map": {"name": _text, "cursor": _whole_or_none},
    "last_key": {"name": _text},
    "map_size": {"name": _text},
}


def same_type(present: Any, given: Any, what: str) -> None:
    """Raise ValueError if they have different types."""
    if type(present) is not type(given):
        raise ValueError(f"{what} is {type(present).__name__}, and {_short(given)} is {type(given).__name__}")


def _short(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."
