"""The transitions and queries of the queue.  Durations are in microseconds.

A client chooses a random id for its *lease*, and numbers each `reserve` with a rising *ticket*.  The pair identifies
the waiter, and then the reservation, so a client can cancel a request whose outcome it never learned.

Version 1 is that of release 0.2.0.  Version 2 adds operations and fields, and frees names at the limits.
Version 3 adds `open`, and lets a worker whose lease has ended finish its job.
"""

from __future__ import annotations

import re
from typing import Any, Final

from raftplug.kit.ops import Check, Ops, anything, of_type, one_of, optional, or_none, short, whole
from raftplug_queue.machine.room import CONTROL, WORK

SECOND: Final = 1_000_000
MAX_U32: Final = (1 << 32) - 1
MAX_BODY: Final = 4 << 20
MAX_VALUE: Final = 64 << 20
"""Of a result or a message in parts."""
PAGE_BYTES: Final = 512 << 10
"""An answer takes no further value once it has this size."""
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
_ROOM: Final = optional(one_of("", WORK, CONTROL), "")
_STAGED, _TTL = optional(or_none(_name), None), optional(_TIME, 0)
_MESSAGE: Final[dict[str, Check]] = {"room": _ROOM, "staged": _STAGED, "chord": _STAGED, "number": optional(whole, 0)}
_VALUE: Final[dict[str, Check]] = {"key": _name, "data": _body, "staged": _STAGED, "ttl": _TTL, "room": _ROOM}
_ADDED: Final[dict[str, dict[str, Check]]] = {
    "put": _MESSAGE,
    "publish": _MESSAGE,
    "reserve": {"lazy": _FLAG, "ordered": _FLAG},
    "start": {"id": _ID, **_HOLDER, "once": _FLAG},
    "bury": {"hold_back": _FLAG},
    "bind": {"ttl": _TTL, "keeps_jobs": _FLAG},
    "consume": {**_HOLDER, "tubes": _NAMES},
    "excuse": {},
    "stage": {"key": _name, "number": whole, "data": _body, "room": _ROOM},
    "set": {**_VALUE, "final": _FLAG},
    "forget": {"key": _name},
    "join": {**_VALUE, "member": _name},
    "resize": {"key": _name, "size": optional(_U32, 0), "add": optional(_U32, 0), "ttl": _TTL, "room": _ROOM},
    "finish": {"key": _name},
}
_TABLES: Final = {1: _BATCHED, 2: {op: {**_BATCHED.get(op, {}), **_ADDED.get(op, {})} for op in _BATCHED | _ADDED}}
_TABLES[3] = _TABLES[2] | {
    "delete": {**_BATCHED["delete"], "late": _FLAG},
    "open": {"key": _name, "sending": _name, "ttl": _TTL, "room": _ROOM},
}
BATCHED: Final = {version: Ops(table) for version, table in _TABLES.items()}
TRANSITIONS: Final = {
    version: Ops({**table, "batch": {"requests": _list(anything, MAX_BATCH)}}) for version, table in _TABLES.items()
}
QUERIES: Final = Ops(
    {
        "granted": {**_HOLDER, "lazy": _FLAG},
        "job": {"id": _ID},
        "first": {"tube": _name, "state": one_of(*STATES[:RESERVED])},
        "tube": {"tube": _name},
        "tubes": {},
        "names": {},
        "totals": {},
        "version": {},
        "usage": {},
        "is_ready": {"tubes": _NAMES},
        "declared": {**_BINDING, "lease": optional(whole, 0), "keeps_jobs": _FLAG},
        "bindings": {"exchange": optional(or_none(_text), None)},
        "is_bound": {"exchange": _text, "known": optional(or_none(of_type(bool)), None)},
        "changed": {"keys": _NAMES, "serials": _list(whole, MAX_WATCHED)},
        "part": {"key": of_type(str), "number": whole},
        "members": {"key": _name, "first": _text},
    }
)
