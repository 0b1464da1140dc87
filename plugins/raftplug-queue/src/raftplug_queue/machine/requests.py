"""The transitions and queries of the queue.  Durations are in microseconds.

A client chooses a random id for its *lease*, and numbers each `reserve` with a rising *ticket*.  The pair identifies
the waiter, and then the reservation, so a client can cancel a request whose outcome it never learned.
"""

from __future__ import annotations

import re
from typing import Any, Final

from raftplug.kit.ops import Check, Ops, anything, of_type, one_of, optional, or_none, short, whole

SECOND: Final = 1_000_000
MAX_U32: Final = (1 << 32) - 1
MAX_BODY: Final = 4 << 20
MAX_TTL_S: Final = 86_400
MAX_BATCH: Final = 128
MAX_COUNT: Final = 64
"""Jobs of one reservation, and tickets of one request."""
MAX_WATCHED: Final = 1_000
PRIORITY: Final = 1024
TTR_S: Final = 60
STATES: Final = ("ready", "delayed", "buried", "reserved")
READY, DELAYED, BURIED, RESERVED = range(4)
_NAME: Final = re.compile(r"[^\x00-\x1f\x7f-\x9f]{1,255}")


def _name(value: Any, what: str) -> None:
    if type(value) is not str or not _NAME.fullmatch(value):
        raise ValueError(f"{what} must have 1 to 255 characters, and no control character, not {short(value)}")


def _text(value: Any, what: str) -> None:
    if type(value) is not str or len(value) > 255:
        raise ValueError(f"{what} must be text of at most 255 characters, not {short(value)}")


def _body(value: Any, what: str) -> None:
    if type(value) is not bytes or len(value) > MAX_BODY:
        raise ValueError(f"{what} must be at most {MAX_BODY:,} bytes")


def _between(least: int, most: int) -> Check:
    def check(value: Any, what: str) -> None:
        if type(value) is not int or not least <= value <= most:
            raise ValueError(f"{what} must be a whole number from {least} to {most:,}, not {short(value)}")

    return check


def _list(item: Check, most: int) -> Check:
    def check(value: Any, what: str) -> None:
        if type(value) is not list or len(value) > most:
            raise ValueError(f"{what} must be a list of at most {most:,} items")
        for each in value:
            item(each, what)

    return check


_U32, _ID, _TIME = _between(0, MAX_U32), of_type(int), _between(0, MAX_U32 * SECOND)
_FLAG, _NAMES = optional(of_type(bool), False), _list(_name, MAX_WATCHED)
_HOLDER: Final = {"lease": _ID, "ticket": _ID}
_TICKETS: Final = {"lease": whole, "tickets": _list(whole, MAX_COUNT)}
_NEW: Final[dict[str, Check]] = {"body": _body, "priority": optional(_U32, PRIORITY), "attempts": optional(_U32, 0)}
_RETURN: Final[dict[str, Check]] = {"id": _ID, **_HOLDER, "priority": optional(or_none(_U32), None)}
_BINDING: Final = {"tube": _name, "exchange": _text, "kind": one_of("direct", "topic", "fanout"), "pattern": _text}
_BATCHED: Final[dict[str, dict[str, Check]]] = {
    "put": {
        "tube": _name,
        **_NEW,
        "delay": optional(_TIME, 0),
        "ttr": optional(_between(SECOND, MAX_U32 * SECOND), TTR_S * SECOND),
        "key": optional(or_none(_text), None),
    },
    "reserve": {
        **_HOLDER,
        "tubes": _NAMES,
        "count": optional(_between(1, MAX_COUNT), 1),
        "wait": _FLAG,
        "untimed": _FLAG,
        "fair": _FLAG,
    },
    "reserve_job": {"id": _ID, **_HOLDER},
    "delete": {"id": _ID, "lease": optional(_ID, 0), "ticket": optional(_ID, 0)},
    "release": {**_RETURN, "delay": optional(_TIME, 0), "unused": _FLAG},
    "bury": _RETURN,
    "touch": _TICKETS,
    "cancel": {**_TICKETS, "unused": _FLAG},
    "kick": {"tube": _name, "state": one_of("buried", "delayed"), "count": whole},
    "kick_job": {"id": _ID},
    "purge": {"tube": _name, "count": whole},
    "pause": {"tube": _name, "delay": _TIME, "keep": _FLAG},
    "drain": {"on": of_type(bool)},
    "grant": {"lease": _between(1, (1 << 63) - 1), "ttl": _between(SECOND, MAX_TTL_S * SECOND)},
    "renew": {"lease": whole},
    "revoke": {"lease": whole},
    "pin": {"lease": whole, "drop": optional(_NAMES, []), "add": optional(_NAMES, [])},
    "bind": {**_BINDING, "lease": optional(whole, 0), "limit": optional(whole, 0)},
    "unbind": _BINDING,
    "unbind_all": {"tube": _name},
    "publish": {"exchange": _text, "routing_key": _text, **_NEW, "transient": _FLAG},
}
BATCHED: Final = Ops(_BATCHED)
TRANSITIONS: Final = Ops({**_BATCHED, "batch": {"requests": _list(anything, MAX_BATCH)}})
QUERIES: Final = Ops(
    {
        "granted": _HOLDER,
        "job": {"id": _ID},
        "first": {"tube": _name, "state": one_of(*STATES[:RESERVED])},
        "tube": {"tube": _name},
        "tubes": {},
        "names": {},
        "totals": {},
    }
)
