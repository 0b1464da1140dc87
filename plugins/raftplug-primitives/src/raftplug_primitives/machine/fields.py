"""Validates the fields of the transitions and queries of the state machine "primitives"."""

from __future__ import annotations

import math
from hashlib import blake2b
from typing import Any, Final

from raftplug.kit.ops import Check, Ops, anything, list_of, of_type, one_of, or_none, short, whole

LEAST_TTL_S: Final = 1.0
MOST_TTL_S: Final = 86_400.0
KINDS: Final = ("lock", "semaphore", "election", "group", "queue", "barrier")


def lease_ticket(name: str, holder: str) -> int:
    """Derive the id under which the state machine stores a `Lease`, from the lease's name and its holder's name.

    The id is not random, so all processes that use the same holder name refer to the same lease.
    """
    return int.from_bytes(blake2b(f"{name}\n{holder}".encode(), digest_size=8).digest()) >> 1


_text: Final = of_type(str, "text")
_list: Final = of_type(list, "a list")
_resource_kind: Final = one_of(*KINDS)


def _ttl(value: Any, what: str) -> None:
    if type(value) not in (int, float) or not LEAST_TTL_S <= value <= MOST_TTL_S:
        raise ValueError(f"{what} must be {LEAST_TTL_S:g} to {MOST_TTL_S:g} seconds, not {short(value)}")


def _key(value: Any, what: str) -> None:
    if type(value) not in (str, int, bytes):
        raise ValueError(f"{what} must be text, a whole number or bytes, not {short(value)}")


def _pairs(value: Any, what: str) -> None:
    """Raise ValueError unless `value` is a list of `[key, value]` pairs."""
    _expected(value, what)
    if any(len(each) != 2 for each in value):
        raise ValueError(f"{what} must be a list of keys with values, not {short(value)}")


def _expected(value: Any, what: str) -> None:
    """Raise ValueError unless `value` is a list whose elements are `[key, value]` or `[key]`."""
    _list(value, what)
    key = f"{what}: a key"
    for each in value:
        if type(each) is not list or len(each) not in (1, 2):
            raise ValueError(f"{what} must be a list of keys, with values or without, not {short(value)}")
        _key(each[0], key)


def number(value: Any, what: str) -> int | float:
    if type(value) is int and -(1 << 63) <= value < 1 << 64:
        return value
    if type(value) is float and math.isfinite(value):
        return value
    raise ValueError(f"{what} must be an int from -2^63 to 2^64 - 1, or a finite float, not {short(value)}")


_FIELDS: Final[dict[str, dict[str, Check]]] = {
    "acquire": {
        "kind": _resource_kind,
        "name": _text,
        "ticket": whole,
        "ttl": _ttl,
        "limit": whole,
        "holder": _text,
        "value": anything,
        "wait": of_type(bool, "true or false"),
    },
    "release": {"ticket": whole},
    "renew": {"tickets": list_of(whole)},
    "extend": {"ticket": whole, "ttl": _ttl},
    "break": {"kind": _resource_kind, "name": _text},
    "group_create": {"name": _text},
    "group_delete": {"name": _text},
    "join": {"name": _text, "ticket": whole, "ttl": _ttl, "holder": _text, "value": anything},
    "update": {"ticket": whole, "value": anything},
    "put": {"name": _text, "values": _list, "priority": whole},
    "consume": {"ticket": whole},
    "counter_add": {"name": _text, "amount": number, "default": number},
    "counter_set": {"name": _text, "expect": or_none(number), "value": number, "default": number},
    "store": {
        "name": _text,
        "expect": _expected,
        "put": _pairs,
        "remove": or_none(list_of(_key)),
        "owner": or_none(whole),
    },
}
TRANSITIONS: Final = Ops(_FIELDS)
_FIELDS_3: Final[dict[str, dict[str, Check]]] = {
    **_FIELDS,
    "stage": {"id": whole, "start": whole, "room": whole, "write": anything},
    "commit": {"id": whole, "count": whole},
}
TRANSITIONS_3: Final = Ops(_FIELDS_3)
"""The transitions of state machine version 3."""
TRANSITIONS_4: Final = Ops({**_FIELDS_3, "counter_delete": {"name": _text}, "queue_clear": {"name": _text}})
"""The transitions of state machine version 4 and later."""
QUERIES: Final = Ops(
    {
        "ticket": {"ticket": whole},
        "queue": {"kind": _resource_kind, "name": _text},
        "list": {"kind": _resource_kind},
        "holders": {"kind": _resource_kind, "name": _text, "cursor": or_none(list_of(whole))},
        "groups": {},
        "names": {},
        "members": {"name": _text},
        "size": {"name": _text},
        "counter": {"name": _text},
        "item": {"name": _text, "key": _key},
        "map": {"name": _text, "cursor": or_none(whole)},
        "last_key": {"name": _text},
        "map_size": {"name": _text},
        "page": {"query": anything, "after": or_none(list_of(whole))},
    }
)


def same_type(present: Any, given: Any, what: str) -> None:
    """Raise ValueError if `present` and `given` have different types.  `what` names `present` in the message."""
    if type(present) is not type(given):
        raise ValueError(f"{what} is {type(present).__name__}, and {short(given)} is {type(given).__name__}")
