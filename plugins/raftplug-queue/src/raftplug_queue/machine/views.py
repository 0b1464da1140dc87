"""The work queue's read-only query handlers and gauges.

`WorkQueue.query` calls the function named after the query's operation, with the fields that requests.py lists.  A
function that returns `Wait` is called again when a transition touches one of the topics that the `Wait` names.

Job timers use logged time.  Responses convert those times to the leader's wall clock, for display.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from raftplug import Gauge, Wait
from raftplug_queue.machine import values
from raftplug_queue.machine.holders import topic
from raftplug_queue.machine.requests import BURIED, PAGE_BYTES, SECOND, STATES
from raftplug_queue.machine.state import QueueState
from raftplug_queue.machine.store import ID_BITS, UNSTARTED, Record, Tube

_URGENT: Final = 1024 << ID_BITS  # As in beanstalkd, a job with a priority below 1024 counts as urgent.
_GAUGED_TUBES: Final = 190  # Bounds the number of metrics: each tube has five.
_COUNTERS: Final = ("reserves", "timeouts", "releases", "buries", "kicks")
_SHOWN: Final = ("id", "tube", "body", "key", "priority", "created", "delay", "ttr", "attempts", *_COUNTERS)
_EMPTY: Final = Tube("")


def delivery(job: Record, lazy: bool = False) -> list[Any]:
    """Return the fields of a reserved job that are sent to its worker.

    `lazy` means that the worker asked for attempts to be counted only when it starts a job.  An extra field then says
    whether the worker must send a `start` request before it runs this job.
    """
    is_unstarted = bool(job.flags & UNSTARTED)
    attempt = job.tries + 1 if is_unstarted else job.tries
    fields = [job.id, job.body, job.ttr, job.tube, job.priority, attempt]
    if lazy:
        fields.append(is_unstarted)
    return fields


def granted(queue: QueueState, lease: int, ticket: int, lazy: bool) -> Any:
    """Return the jobs that a `reserve` request has got, given its lease and its number (`ticket`).

    While the request is still waiting for a job, block the query.  If it was cancelled, return no jobs.  With `lazy`,
    each job has an extra field that says whether the worker must send a `start` request before running it.
    """
    if (lease, ticket) in queue.holders.waiters:
        return Wait(topic(lease, ticket))
    return [delivery(queue.store.at(id), lazy) for id in queue.holders.jobs(lease, ticket)]


def job(queue: QueueState, id: int) -> dict[str, Any] | None:
    """Return a job with its counters, or None if there is no such job."""
    found = queue.store.get(id)
    if found is None:
        return None
    # For a buried job, `until` is not a deadline, but the job's position in the order of burials.
    has_timer = found.until and found.state != BURIED
    until = found.until + queue.wall_offset if has_timer else 0
    return {**{name: getattr(found, name) for name in _SHOWN}, "state": STATES[found.state], "until": until}


def first(queue: QueueState, tube: str, state: str) -> dict[str, Any] | None:
    """Return the next job of a tube in a state, or None."""
    index = queue.store.tubes.get(tube, _EMPTY).indexes[STATES.index(state)]
    return job(queue, queue.store.at(index[0]).id) if index else None


def _counts(tube: Tube) -> dict[str, int]:
    ready, delayed, buried = map(len, tube.indexes)
    urgent = tube.ready.bisect_left(_URGENT)
    reserved = tube.jobs - ready - delayed - buried
    return {"urgent": urgent, "ready": ready, "reserved": reserved, "delayed": delayed, "buried": buried}


def _oldest(queue: QueueState, tube: Tube) -> int:
    """Return the wall-clock time at which a tube's oldest ready job was put, or 0."""
    return queue.store.at(tube.ready_ids[0]).created if tube.ready_ids else 0


def tube(queue: QueueState, tube: str) -> dict[str, Any] | None:
    """Return the counters of a tube, or None if it is not in use."""
    if not (
        tube in queue.store.tubes
        or tube in queue.holders.lines
        or tube in queue.holders.consumers
        or queue.is_used(tube)
    ):
        return None
    found = queue.store.tubes.get(tube, _EMPTY)
    return {
        "tube": tube,
        **_counts(found),
        **{name: getattr(found, name) for name in ("total", "deletes", "pauses", "pause")},
        "waiting": len(queue.holders.lines.get(tube, ())),
        "consumers": queue.holders.consumers[tube],
        "bytes": found.size,
        "oldest": _oldest(queue, found),
        "until": found.paused_until and found.paused_until + queue.wall_offset,
    }


def tubes(queue: QueueState) -> list[Any]:
    """Return the counters of all tubes except temporary ones.

    This includes up to 1,000 tubes that do not exist yet, but in which workers are waiting for a job.
    """
    awaited = islice(sorted(queue.holders.lines), 1000)
    shown = (queue.store.tubes.keys() | awaited) - queue.routes.temporary.keys()
    return [tube(queue, name) for name in sorted(shown)]


def names(queue: QueueState) -> list[str]:
    """Return the names of all tubes, including those that a connection only uses or watches."""
    return [*queue.store.tubes, *sorted(queue.holders.pins.keys() - queue.store.tubes.keys())]


def totals(queue: QueueState) -> dict[str, Any]:
    """Return the counters of the whole queue."""
    rows = list(map(_counts, queue.store.tubes.values()))
    return {
        **{name: sum(row[name] for row in rows) for name in rows[0]},
        "total": queue.total,
        "timeouts": queue.timeouts,
        "tubes": len(queue.store.tubes.keys() | queue.holders.pins.keys()),
        "waiting": len(queue.holders.waiters),
        "bytes": queue.store.size + queue.values.size,  # Without the bindings, which `usage` shows.
        "draining": queue.is_draining,
    }


def version(queue: QueueState) -> int:
    """Return the version of the state machine that the group runs."""
    return queue.agreed


def usage(queue: QueueState) -> list[list[Any]]:
    """Return what uses the quota, as rows of kind, count and bytes."""
    tubes = queue.store.tubes
    all_jobs = sum(tube.jobs for tube in tubes.values())
    temporary = [tubes[name] for name in queue.routes.temporary if name in tubes]
    temporary_jobs = sum(tube.jobs for tube in temporary)
    temporary_bytes = sum(tube.size for tube in temporary)
    rows: list[list[Any]] = [
        ["jobs", all_jobs - temporary_jobs, queue.store.size - temporary_bytes],
        ["temporary", temporary_jobs, temporary_bytes],
        ["results", len(queue.values), queue.values.size],
    ]
    if queue.agreed > 3 and queue.routes.size:
        rows.append(["bindings", len(queue.routes), queue.routes.size])
    return rows


def is_ready(queue: QueueState, tubes: list[str]) -> bool:
    """Return whether a client should send `reserve` for these tubes.

    It should if a job is ready, or if one of the tubes can expire, since `reserve` restarts the expiry timer.
    """
    if any(name in queue.expiries.of_tube for name in tubes):
        return True
    watched = (queue.store.tubes.get(name, _EMPTY) for name in tubes)
    return any(tube.ready and not tube.paused_until for tube in watched)


def declared(
    queue: QueueState, tube: str, exchange: str, kind: str, pattern: str, lease: int, keeps_jobs: bool
) -> list[Any]:
    """Return whether a `bind` request with these fields would change nothing, and the tube's ready and consumer counts.

    Celery declares its queues repeatedly.  This query lets the client skip the commit if the binding already exists,
    and the tube already has the lifetime that `lease` and `keeps_jobs` ask for.
    """
    routes = queue.routes
    holders = queue.holders
    if lease:
        is_pinned = lease in holders.leases and tube in holders.by_lease[lease].pins
        has_lifetime = is_pinned and (tube in routes.auto_delete or not keeps_jobs)
    elif tube in queue.expiries.of_tube:
        has_lifetime = False  # Each declaration must restart the tube's expiry timer.
    else:
        has_lifetime = tube not in routes.temporary and tube not in routes.auto_delete
    has_binding = (exchange, kind, pattern) in routes.of_tube.get(tube, ())
    ready = len(queue.store.tubes.get(tube, _EMPTY).ready)
    return [has_lifetime and has_binding, ready, holders.consumers[tube]]


def bindings(queue: QueueState, exchange: str | None) -> list[list[str]]:
    """Return the tube, exchange, kind and pattern of each binding of an exchange.

    If `exchange` is None, return the bindings of all exchanges except the default one, whose name is "".
    """
    rows = []
    for tube, tube_bindings in queue.routes.of_tube.items():
        for name, kind, pattern in sorted(tube_bindings):
            if name == exchange or (exchange is None and name):
                rows.append([tube, name, kind, pattern])
    return rows


def bound_topic(exchange: str) -> str:
    """Return the name of the event ("topic") that wakes waiting `is_bound` queries when an exchange gets a binding."""
    return f">{exchange}"


def is_bound(queue: QueueState, exchange: str, known: bool | None) -> Any:
    """Return whether an exchange has a binding, waiting until the answer differs from `known`.

    Only a new binding wakes the query.  The caller learns of a removed binding when its wait times out.
    """
    has_binding = exchange in queue.routes.exchanges
    if has_binding == known:
        return Wait(bound_topic(exchange), answer=has_binding)
    return has_binding


def changed(queue: QueueState, keys: list[str], serials: list[int]) -> Any:
    """Wait until any of these values has changed, and return a page of the changed values.

    `serials` has the serial (change number) that the caller last saw for each key.  Each returned row has the key, the
    current serial, the number of parts, and the first part.
    """
    rows: list[Any] = []
    size = 0
    for key, known_serial in zip(keys, serials, strict=True):
        value = queue.values.get(key) if size < PAGE_BYTES else None
        if value is not None and value.serial != known_serial:
            rows.append([key, value.serial, len(value.parts), value.parts[0]])
            size += len(value.parts[0])
    if rows or not keys:
        return rows
    return Wait(*map(values.topic, keys), answer=[])


def part(queue: QueueState, key: str, number: int) -> list[Any] | None:
    """Return a value's serial (change number), its number of parts, and the requested part; None if it is missing."""
    value = queue.values.get(key)
    if value is None or number >= len(value.parts):
        return None
    return [value.serial, len(value.parts), value.parts[number]]


def members(queue: QueueState, key: str, first: str) -> list[Any] | None:
    """Return one page of a Celery chord's task results, and the task at which the next page starts.

    The page starts at the task `first`, or at the newest result if that is "".  Return None if the chord is finished.
    See `Chords.page` for the format.
    """
    return queue.chords.page(key, first)


def gauges(queue: QueueState) -> Iterator[Gauge]:
    """Yield the gauges for the quota usage, and for the depth and age of the fullest tubes that are not temporary."""
    yield Gauge("queue_draining", int(queue.is_draining), help="1 while new jobs are refused.")
    yield Gauge("queue_dropped_jobs", queue.dropped, help="Messages that full temporary queues have dropped.")
    for kind, _, size in usage(queue):
        yield Gauge("queue_used_bytes", size, {"kind": kind}, "The part of the quota that is used.")
    lasting = (tube for tube in queue.store.tubes.values() if tube.name not in queue.routes.temporary)
    for tube in heapq.nlargest(_GAUGED_TUBES, lasting, key=lambda tube: tube.jobs):
        labels = {"tube": tube.name}
        counts = _counts(tube)
        oldest = _oldest(queue, tube)
        for state in STATES:
            yield Gauge(f"queue_{state}_jobs", counts[state], labels, f"Jobs that are {state}.")
        # Clamp at zero: this node's clock may be behind the clock of the leader that timestamped the job.
        age = max(0.0, time.time() - oldest / SECOND) if oldest else 0
        yield Gauge("queue_oldest_job_age_seconds", age, labels, "Time since the oldest ready job was put.")
