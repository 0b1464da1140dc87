"""Answers to queries, and gauges.  Points in time are given by the leader's wall clock, for display."""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftplug import Gauge, Wait
from raftplug_queue.machine.holders import topic
from raftplug_queue.machine.requests import BURIED, SECOND, STATES
from raftplug_queue.machine.store import ID_BITS, Record, Tube

if TYPE_CHECKING:
    from raftplug_queue.machine.queue import WorkQueue

_URGENT: Final = 1024 << ID_BITS
_GAUGED_TUBES: Final = 190
_COUNTERS: Final = ("reserves", "timeouts", "releases", "buries", "kicks")
_SHOWN: Final = ("id", "tube", "body", "key", "priority", "created", "delay", "ttr", "attempts", *_COUNTERS)
_EMPTY: Final = Tube("")


def delivery(job: Record) -> list[Any]:
    """What a worker gets."""
    return [job.id, job.body, job.ttr, job.tube, job.priority, job.tries]


def granted(queue: WorkQueue, lease: int, ticket: int) -> Any:
    """Wait while a ticket is in line; then its jobs, which are none if it has ended."""
    if (lease, ticket) in queue.holders.waiters:
        return Wait(topic(lease, ticket))
    return [delivery(queue.store.at(id)) for id in queue.holders.jobs(lease, ticket)]


def job(queue: WorkQueue, id: int) -> dict[str, Any] | None:
    """A job with its counters."""
    found = queue.store.get(id)
    if found is None:
        return None
    until = found.until + queue.wall_offset if found.until and found.state != BURIED else 0
    return {**{name: getattr(found, name) for name in _SHOWN}, "state": STATES[found.state], "until": until}


def first(queue: WorkQueue, tube: str, state: str) -> dict[str, Any] | None:
    """The next job of a tube in a state."""
    index = queue.store.tubes.get(tube, _EMPTY).indexes[STATES.index(state)]
    return job(queue, queue.store.at(index[0]).id) if index else None


def _counts(tube: Tube) -> dict[str, int]:
    ready, delayed, buried = map(len, tube.indexes)
    urgent, reserved = tube.ready.bisect_left(_URGENT), tube.jobs - ready - delayed - buried
    return {"urgent": urgent, "ready": ready, "reserved": reserved, "delayed": delayed, "buried": buried}


def _oldest(queue: WorkQueue, tube: Tube) -> int:
    return queue.store.at(tube.ready_ids[0]).created if tube.ready_ids else 0


def tube(queue: WorkQueue, tube: str) -> dict[str, Any] | None:
    """The counters of a tube."""
    if not (tube in queue.store.tubes or tube in queue.holders.lines or queue.is_used(tube)):
        return None
    found = queue.store.tubes.get(tube, _EMPTY)
    return {
        "tube": tube,
        **_counts(found),
        **{name: getattr(found, name) for name in ("total", "deletes", "pauses", "pause")},
        "waiting": len(queue.holders.lines.get(tube, ())),
        "oldest": _oldest(queue, found),
        "until": found.paused_until and found.paused_until + queue.wall_offset,
    }


def tubes(queue: WorkQueue) -> list[Any]:
    """The counters of the tubes with jobs or waiters, except temporary ones."""
    known = (queue.store.tubes.keys() | islice(sorted(queue.holders.lines), 1000)) - queue.routes.temporary.keys()
    return [tube(queue, name) for name in sorted(known)]


def names(queue: WorkQueue) -> list[str]:
    """The tubes, including those that a connection only uses or watches."""
    return [*queue.store.tubes, *sorted(queue.holders.pins.keys() - queue.store.tubes.keys())]


def totals(queue: WorkQueue) -> dict[str, Any]:
    """The counters of the whole queue."""
    rows = list(map(_counts, queue.store.tubes.values()))
    return {
        **{name: sum(row[name] for row in rows) for name in rows[0]},
        "total": queue.total,
        "timeouts": queue.timeouts,
        "tubes": len(queue.store.tubes.keys() | queue.holders.pins.keys()),
        "waiting": len(queue.holders.waiters),
        "bytes": queue.store.size,
        "draining": queue.is_draining,
    }


def gauges(queue: WorkQueue) -> Iterator[Gauge]:
    """Depth and age of the fullest tubes."""
    yield Gauge("queue_draining", int(queue.is_draining), help="1 while new jobs are refused.")
    lasting = (each for each in queue.store.tubes.values() if each.name not in queue.routes.temporary)
    for each in heapq.nlargest(_GAUGED_TUBES, lasting, key=lambda each: each.jobs):
        labels, counts, oldest = {"tube": each.name}, _counts(each), _oldest(queue, each)
        for state in STATES:
            yield Gauge(f"queue_{state}_jobs", counts[state], labels, f"Jobs that are {state}.")
        age = oldest and max(0.0, time.time() - oldest / SECOND)
        yield Gauge("queue_oldest_job_age_seconds", age, labels, "Time since the oldest ready job was put.")
