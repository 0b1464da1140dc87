"""Sends a large write in parts, so that other writes can run in between.  `staging` is the state machine's side."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from raftplug import Client
from raftplug.codec import decode, encode
from raftplug.errors import (
    InvalidTransition,
    OutcomeUnknown,
    Overloaded,
    RaftplugError,
    TooLarge,
    Unavailable,
)
from raftplug.facade import Steps
from raftplug.kit.closing import finish_before_close
from raftplug_primitives.machine.staging import IDLE_S, ROWS, room_for
from raftplug_primitives.requests import end_of, left_until, proposed

_PART_ITEMS: Final = 1_000
_PART_BYTES: Final = 256 << 10
# Limits for a write that exceeds `max_transition_bytes`.  The commit entry still has to insert every item.
_MAX_ITEMS: Final = 250_000
_MAX_BYTES: Final = 64 << 20
# How long to wait for staging memory.  A dead client's write keeps its memory reserved until it expires.
_TIMEOUT_S: Final = 2 * IDLE_S
_PAUSE_S: Final = 0.25


class _PartTooLarge(Exception):
    """An item is too large or too deeply nested for a part, but may just fit if the write is a single log entry."""


def written(client: Client, transition: dict[str, Any], timeout: float | None) -> Steps[Any]:
    """Propose a write of any size, and return its result.  A large write is sent in parts, but applied atomically.

    `transition` is a `put` to a queue, or a `store` to a map that neither expects nor removes keys.

    A successful write in parts returns True.  The timeout applies to each part.  The items are copied first, so the
    caller may modify them while the write is in progress.
    """
    field, parts = ROWS[transition["op"]], []
    if len(transition[field]) > 1:
        # If an item cannot be encoded, send the write unsplit.  The error from that attempt says which item is invalid.
        with suppress(InvalidTransition):
            parts = _split(transition[field], client.settings.max_transition_bytes)
    if len(parts) < 2:
        return (yield from proposed(client, transition, timeout))
    head, end = {**transition, field: []}, None
    room = room_for(head["name"], len(transition[field]), sum(map(len, parts)))
    try:
        while (answer := (yield from _attempt(client, head, parts, room, timeout))) is False:
            end = end_of(client, _TIMEOUT_S) if end is None else end
            if not left_until(client, end):
                raise Overloaded(f"other large writes left no room for {_TIMEOUT_S} s; nothing changed")
            yield client.sleep_async(_PAUSE_S)
    except _PartTooLarge:
        pass
    else:
        return answer
    return (yield from proposed(client, {**head, field: [row for part in parts for row in decode(part)]}, timeout))


def _split(rows: list[Any], limit: int) -> list[bytes]:
    """Split `rows` into encoded parts that fit into log entries of at most `limit` bytes."""
    parts, size = [], 0
    for part in _encoded(rows, _PART_ITEMS, min(_PART_BYTES, limit // 2)):
        parts.append(part)
        size += len(part)
        if size > limit and (size > _MAX_BYTES or len(rows) > _MAX_ITEMS):
            raise TooLarge(
                f"{len(rows):,} items are too large for one write: a write beyond max_transition_bytes ({limit:,}) "
                f"may have at most {_MAX_ITEMS:,} items and {_MAX_BYTES >> 20} MiB; split it"
            )
    return parts


def _encoded(rows: list[Any], step: int, most_bytes: int) -> Iterator[bytes]:
    for start in range(0, len(rows), step):
        some = rows[start : start + step]
        if len(data := encode(some)) <= most_bytes or len(some) == 1:
            yield data
        else:
            yield from _encoded(some, max(1, len(some) * most_bytes // len(data) * 3 // 4), most_bytes)


def _attempt(client: Client, head: dict[str, Any], parts: list[bytes], room: int, timeout: float | None) -> Steps[Any]:
    """Send each part of a write as a `stage` transition, then send the `commit` that applies them all.

    `head` is the write's transition without its items, and `parts` has the encoded items.  `room` is the number of
    bytes that the state machine should reserve for the parts.

    Returns True on success, or None if the lock or other resource that was to own the map items is no longer held.
    Returns False if the state machine had too little memory for the parts, or they expired before the commit.
    """
    id, count = secrets.randbits(63), 0
    try:
        for part in parts:
            rows = decode(part)
            write = {**head, ROWS[head["op"]]: rows}
            if not (yield from _staged(client, {"id": id, "start": count, "room": room, "write": write}, timeout)):
                return False
            count += len(rows)
        return (yield from proposed(client, {"op": "commit", "id": id, "count": count}, timeout))
    except BaseException as error:
        if count or not isinstance(error, _PartTooLarge):
            with suppress(RaftplugError):
                frees_room = {"op": "commit", "id": id, "count": 0}
                finish_before_close(client, client.propose_async(frees_room, timeout))
        raise


def _staged(client: Client, fields: dict[str, Any], timeout: float | None) -> Steps[Any]:
    try:
        return (yield from proposed(client, {"op": "stage", **fields}, timeout))
    except OutcomeUnknown as error:
        raise Unavailable("a part of the write got no answer; nothing changed") from error
    except (TooLarge, InvalidTransition):
        raise _PartTooLarge from None
