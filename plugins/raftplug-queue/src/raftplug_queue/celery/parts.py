"""Results and messages that are too large for one transition."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from raftplug.errors import ClusterError, InvalidArgument, RaftplugError, TooLarge
from raftplug_queue.calls import Request
from raftplug_queue.celery.broker import Broker
from raftplug_queue.machine.requests import MAX_BODY, MAX_VALUE, PAGE_BYTES
from raftplug_queue.machine.values import PARTS_EXPIRED

_OVERHEAD: Final = 2048  # Of a request, beside its body.


def fits(broker: Broker, size: int) -> bool:
    """Whether so many bytes go into one transition."""
    return size <= min(MAX_BODY, broker.client.settings.max_transition_bytes - _OVERHEAD)


def part_bytes(broker: Broker) -> int:
    """The size of each part but the last."""
    return min(PAGE_BYTES, broker.client.settings.max_transition_bytes // 2)


def stage(broker: Broker, key: str, data: bytes, room: Request) -> None:
    """Store data in parts, for a request that names the key as `staged`.  A repetition does no harm."""
    if len(data) > MAX_VALUE:
        raise TooLarge(f"a message or result may have {MAX_VALUE:,} bytes, and this one has {len(data):,}")
    if broker.unanswered().get("staged") == key:
        return  # That request follows all its parts, and a worker may have finished its job by now.
    size = part_bytes(broker)
    try:
        for number, start in enumerate(range(0, len(data), size)):
            broker.write({"op": "stage", "key": key, "number": number, "data": data[start : start + size], **room})
    except RaftplugError as error:
        if str(error) == PARTS_EXPIRED:  # An outage has come between two parts.
            stage(broker, key, data, room)
            return
        if not isinstance(error, ClusterError):
            abandon(broker, key)
        raise


def write(broker: Broker, request: Request, staged: bytes, room: Request) -> Any:
    """Return the result of a request.  If its parts have expired during an outage, they are staged again."""
    while True:
        try:
            return broker.write(request)
        except InvalidArgument as error:
            if str(error) != PARTS_EXPIRED:
                raise
        stage(broker, request["staged"], staged, room)


def abandon(broker: Broker, key: str) -> None:
    """Free staged parts that no job has.  Otherwise they expire."""
    with suppress(RaftplugError):
        broker.cast({"op": "forget", "key": key})


def read(broker: Broker, key: str, first: list[Any] | None = None) -> bytes | None:
    """A whole value, or None if there is none.  `first` is its serial, number of parts and first part."""
    while found := first or broker.read({"op": "part", "key": key, "number": 0}):
        serial, count, *parts = found
        while len(parts) < count:
            more = broker.read({"op": "part", "key": key, "number": len(parts)})
            if not more or more[0] != serial:
                break
            parts.append(more[2])
        else:
            return b"".join(parts)
        first = None  # It was replaced meanwhile.
    return None
