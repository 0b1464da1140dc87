"""`WorkQueue`: what each transition does."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from itertools import chain, islice, takewhile
from random import Random
from typing import Any, Final, cast
from zlib import crc32

from sortedcontainers import SortedList

from raftplug import ApplyContext, Gauge, StateMachine
from raftplug.errors import QuotaExceeded
from raftplug.kit.batching import apply_each
from raftplug.kit.state import digest_of, hashed, read_stream, write_stream
from raftplug_queue.errors import Draining, LeaseExpired
from raftplug_queue.machine import examples, load, requests, values, views
from raftplug_queue.machine.chords import member_key
from raftplug_queue.machine.holders import LAZY, UNTIMED, Holder
from raftplug_queue.machine.requests import BURIED, DELAYED, MAX_U32, READY, RESERVED, SECOND, STATES, TTR_S
from raftplug_queue.machine.room import limit_of
from raftplug_queue.machine.state import QueueState
from raftplug_queue.machine.store import HELD_BACK, ID_BITS, IN_PARTS, ONCE, UNSTARTED, Record, Tube, cost

MAX_TUBES: Final = 10_000
_SPARE: Final = 10_000  # Further tubes and bindings for running tasks and for the control of workers.
_WORK: Final = 900  # Jobs that one entry moves, roughly.  The rest is left to a tick, or to the caller's next request.
_RESULT_BYTES: Final = 1 << 20  # An entry reserves no further job once its result has this size.
_REFUSALS: Final = (ValueError, QuotaExceeded, Draining, LeaseExpired)
_SAVED: Final = ("last_id", "total", "timeouts", "burials", "is_draining", "wall_offset")


class WorkQueue(QueueState, StateMachine):
    """The state machine `queue`: tubes of jobs, which workers reserve under leases."""

    stable_transitions = True
    version = 3

    def __init__(self) -> None:
        self._clear()

    def _clear(self) -> None:
        super()._clear()
        self._pauses = SortedList()  # End and tube.
        self._stirred: dict[str, None] = {}  # Tubes that may have both a ready job and a waiter.
        self._doomed: dict[str, None] = {}  # Temporary tubes whose jobs are being deleted.
        self._work = self._result_bytes = 0  # Of the present entry.
        self._now = 0  # Its logged time.

    def upgraded(self, at: ApplyContext) -> None:
        self.agreed = at.version

    def apply_at(self, transition: Any, at: ApplyContext) -> Any:
        self._now = at.time_us
        try:
            result = self._apply(requests.TRANSITIONS[self.agreed].parse(transition), at)
        finally:
            self._work = self._result_bytes = 0
        self.wall_offset = at.wall_us - at.time_us
        return result

    def _apply(self, fields: dict[str, Any], at: ApplyContext) -> Any:
        result = _HANDLERS[fields.pop("op")](self, at, **fields)
        if self._stirred:
            self._serve(at)
        return result

    def _on_batch(self, at: ApplyContext, **fields: list[Any]) -> list[list[Any]]:
        """The outcome of each request; an empty one if there was no room to execute it."""
        fitting = takewhile(lambda _: self._work < _WORK and self._result_bytes < _RESULT_BYTES, fields["requests"])
        parse = requests.BATCHED[self.agreed].parse
        outcomes = apply_each(lambda each: self._apply(parse(each), at), fitting, _REFUSALS)
        return outcomes + [[] for _ in fields["requests"][len(outcomes) :]]

    # -- moving a job ----------------------------------------------------------------------------------------------

    def _leave(self, job: Record) -> None:
        """Take a job out of its state.  `_enter` or its removal must follow."""
        self._work += 1
        self.store.unlink(job)
        job.flags &= IN_PARTS
        if job.state == RESERVED:
            held = self.holders.by_lease[job.lease].jobs
            held[job.ticket].remove(job.id)
            if not held[job.ticket]:
                del held[job.ticket]
            job.lease = job.ticket = 0
        elif job.state == BURIED:
            job.tries = 0

    def _enter(self, job: Record, state: int, until: int = 0) -> None:
        if state == BURIED:
            until = self.burials = self.burials + 1
            job.buries = (job.buries + 1) & MAX_U32
        elif state == READY:
            if job.tube in self.holders.lines:
                self._stirred[job.tube] = None
            if job.tube in self.routes.ttls:
                until = self._now + self.routes.ttls[job.tube]
        job.state, job.until = state, until
        self.store.link(job)

    def _take(self, job: Record, lease: int, ticket: int, mode: int, at: ApplyContext) -> list[Any]:
        self._leave(job)
        job.lease, job.ticket = lease, ticket
        job.reserves = (job.reserves + 1) & MAX_U32
        if mode & LAZY and job.attempts:
            job.flags |= UNSTARTED
        else:
            job.tries = min(job.tries + 1, MAX_U32)
        self.holders.by_lease[lease].jobs.setdefault(ticket, []).append(job.id)
        self._enter(job, RESERVED, 0 if mode & UNTIMED else at.time_us + job.ttr)
        self._result_bytes += len(job.body)
        return views.delivery(job, bool(mode & LAZY))

    def _give_back(self, job: Record, until: int = 0, unused: bool = False) -> None:
        """End a reservation.  `unused` means that no worker has started the job."""
        flags = job.flags
        self._leave(job)
        job.tries -= unused and not flags & UNSTARTED
        is_spent = 0 < job.attempts <= job.tries or (flags & ONCE and not unused)
        self._enter(job, BURIED if is_spent else DELAYED if until else READY, until)

    def _remove(self, job: Record) -> None:
        self._leave(job)
        self.store.remove(job)
        if job.flags & IN_PARTS:
            self.values.refer(cast("str", job.key), -1)
        tube = self.store.tubes[job.tube]
        tube.deletes += 1
        if not tube.jobs:
            self._tidy(job.tube)

    # -- producers -------------------------------------------------------------------------------------------------

    def _on_put(
        self,
        at: ApplyContext,
        tube: str,
        body: bytes,
        priority: int,
        attempts: int,
        delay: int,
        ttr: int,
        key: str | None,
        **more: Any,
    ) -> int:
        """The id of the new job, or of the one that has this key."""
        if key is not None and tube in self.store.tubes and key in self.store.tubes[tube].keys:
            return self.store.tubes[tube].keys[key]
        job = Record(tube, body, key, 0, at.wall_us, delay, ttr, priority, attempts, crc32(body))
        self._add(at, [job], False, **more)
        return job.id

    def _on_publish(
        self,
        at: ApplyContext,
        exchange: str,
        routing_key: str,
        body: bytes,
        priority: int,
        attempts: int,
        transient: bool,
        **more: Any,
    ) -> int:
        """Put a job into each bound tube, and return their number."""
        tubes, checksum = self.routes.tubes(exchange, routing_key), crc32(body)
        self._work += _WORK if self.agreed == 1 else len(tubes) + self.routes.compared(exchange)
        ttr = TTR_S * SECOND
        if jobs := [Record(name, body, None, 0, at.wall_us, 0, ttr, priority, attempts, checksum) for name in tubes]:
            self._add(at, jobs, transient, **more)
        for name in (job.tube for job in jobs if job.id):
            ready = self.store.tubes[name].ready_ids
            if 0 < self.routes.temporary.get(name, 0) < len(ready):
                self._remove(self.store.at(ready[0]))
        return len(tubes)

    def _add(
        self,
        at: ApplyContext,
        jobs: list[Record],
        transient: bool,
        room: str = "",
        staged: str | None = None,
        chord: str | None = None,
        number: int = 0,
    ) -> None:
        """Admit the copies of one message, unless it is one of a chord's callback that is stored already."""
        if chord and not self.chords.awaits(chord, number):
            return
        if self.is_draining and not (transient or room):
            raise Draining("the queue is draining and accepts no new jobs; `raftplug queue drain --off` ends that")
        if staged and self.values.staged(staged).note:
            return
        self._require_bytes(at, len(jobs) * cost(jobs[0].body, staged or jobs[0].key), room, transient)
        self._require_tubes([job.tube for job in jobs], _SPARE if room else 0)
        for job in jobs:
            if staged:
                job.key, job.flags = staged, IN_PARTS
            self._insert(at, job)
        if staged:
            self.values.refer(staged, len(jobs))
        if chord:
            self.chords.note_sent(chord, number)

    def _require_bytes(self, at: ApplyContext, size: int, room: str, transient: bool = False) -> None:
        quota = at.max_state_bytes
        if quota and self.size + size > limit_of(quota, room, transient):
            what = "jobs and results (see `raftplug queue stats`)" if self.values.size else "jobs"
            raise QuotaExceeded(f"the queue is full: its {what} would exceed max_state_bytes ({quota:,})")

    def _require_tubes(self, names: list[str], spare: int = 0) -> None:
        """At the limit, the counters of empty tubes that Celery has declared make room."""
        tubes = self.store.tubes
        free = MAX_TUBES + spare - len(tubes)
        if len(names) <= free or (new := sum(name not in tubes for name in names)) <= max(free, 0):
            return
        idle = [
            name
            for name, tube in (tubes.items() if self.agreed > 1 else ())
            if not (tube.jobs or tube.paused_until or name == "default" or name in names)
            and (name in self.routes.of_tube or name not in self.holders.pins)
        ]
        if new > free + len(idle):
            raise QuotaExceeded(f"the queue has reached its limit of {MAX_TUBES:,} tubes")
        for name in idle:
            del tubes[name]

    def _insert(self, at: ApplyContext, job: Record) -> None:
        job.id = self.last_id = self.last_id + 1
        job.checksum = crc32(f"{job.tube}\n{job.key}".encode(), job.checksum)
        self._doomed.pop(job.tube, None)
        self.store.add(job)
        self.store.tubes[job.tube].total += 1
        self.total += 1
        self._enter(job, DELAYED if job.delay else READY, job.delay and at.time_us + job.delay)

    # -- results ---------------------------------------------------------------------------------------------------

    def _on_stage(self, at: ApplyContext, key: str, number: int, data: bytes, room: str) -> None:
        self._require_bytes(at, values.cost(key, data), room)
        self.values.stage(at, key, number, data)

    def _on_set(
        self, at: ApplyContext, key: str, data: bytes, staged: str | None, ttl: int, final: bool, room: str
    ) -> None:
        self._require_bytes(at, values.cost(key, data), room)
        self.values.set(at, key, data, staged or "", ttl, final)

    def _on_forget(self, at: ApplyContext, key: str) -> None:
        """Remove a result, or staged parts that no job has."""
        if (value := self.values.get(key)) and (type(value.note) is bool or not value.note):
            self.values.pop(key)

    def _on_join(
        self, at: ApplyContext, key: str, member: str, data: bytes, staged: str | None, ttl: int, room: str
    ) -> bool:
        self._require_bytes(at, values.cost(member_key(key, member), data), room)
        return self.chords.join(at, key, member, data, staged or "", ttl)

    def _on_open(self, at: ApplyContext, key: str, sending: str, ttl: int, room: str) -> bool:
        self._require_bytes(at, values.cost(key, sending.encode()), room)
        return self.chords.open(at, key, sending.encode(), ttl)

    def _on_resize(self, at: ApplyContext, key: str, size: int, add: int, ttl: int, room: str) -> None:
        self._require_bytes(at, values.cost(key), room)
        self.chords.resize(at, key, size, add, ttl)

    def _on_finish(self, at: ApplyContext, key: str) -> bool:
        has_more = self.chords.finish(at, key)
        self._work += _WORK * has_more
        return has_more

    # -- workers ---------------------------------------------------------------------------------------------------

    def _is_spent(self, lease: int, ticket: int) -> bool:
        holder = self.holders.living(lease)
        return ticket <= holder.fence or ticket in holder.jobs or ticket in holder.waiting

    def _on_reserve(
        self,
        at: ApplyContext,
        lease: int,
        ticket: int,
        tubes: list[str],
        count: int,
        wait: bool,
        untimed: bool,
        fair: bool,
        lazy: bool = False,
        ordered: bool = False,
    ) -> list[Any] | None:
        """The reserved jobs; None if the caller must use a new ticket.  With `wait` and no job, it gets in line."""
        if self._is_spent(lease, ticket):
            return None
        jobs: list[Any] = []
        mode = untimed | LAZY if lazy else untimed
        while len(jobs) < count and self._result_bytes < _RESULT_BYTES and (job := self._next(tubes, fair)):
            jobs.append(self._take(job, lease, ticket, mode, at))
            if fair and not ordered:
                after = tubes.index(job.tube) + 1
                tubes = tubes[after:] + tubes[:after]
        if wait and tubes and not jobs:
            self.holders.require_room(len(tubes))
            self.holders.wait(lease, ticket, tubes, mode)
        return jobs

    def _next(self, names: list[str] | tuple[str, ...], fair: bool = False) -> Record | None:
        """The most urgent ready job.  Among equals it is the oldest, or with `fair` that of the first tube."""
        best, shift = None, ID_BITS if fair else 0
        self._work += len(names) // 16
        for name in names:
            tube = self.store.tubes.get(name)
            if tube is not None and tube.ready and not tube.paused_until:
                entry = tube.ready[0]
                if best is None or entry >> shift < best >> shift:
                    best = entry
        return None if best is None else self.store.at(best)

    def _serve(self, at: ApplyContext) -> None:
        """Hand ready jobs to waiters, first come, first served."""
        while self._stirred and self._work < 2 * _WORK:
            name = next(iter(self._stirred))
            if line := self.holders.lines.get(name):
                lease, ticket = next(iter(line))
                tubes, mode = self.holders.waiters[lease, ticket]
                if job := self._next(tubes):
                    self.holders.dismiss(lease, ticket, at)
                    self._take(job, lease, ticket, mode, at)
                    continue
            del self._stirred[name]

    def _on_reserve_job(self, at: ApplyContext, id: int, lease: int, ticket: int) -> list[Any] | None:
        if self._is_spent(lease, ticket):
            return None
        job = self.store.get(id)
        return [] if job is None or job.state == RESERVED else [self._take(job, lease, ticket, False, at)]

    def _held(self, id: int, lease: int, ticket: int, priority: int | None) -> Record | None:
        """A copy of a job with a new priority, if this ticket holds it."""
        job = self.store.get(id)
        if job is None or (job.state, job.lease, job.ticket) != (RESERVED, lease, ticket):
            return None
        if priority is not None:
            job.priority = priority
        return job

    def _on_start(self, at: ApplyContext, id: int, lease: int, ticket: int, once: bool) -> bool:
        """Count the attempt.  With `once` the job is buried, and not delivered again, if the worker is lost."""
        if job := self._held(id, lease, ticket, None):
            self.store.unlink(job)
            job.tries = min(job.tries + bool(job.flags & UNSTARTED), MAX_U32)
            job.flags = job.flags & ~UNSTARTED | ONCE * once
            self.store.link(job)
        return job is not None

    def _on_delete(self, at: ApplyContext, id: int, lease: int, ticket: int, late: bool = False) -> bool:
        """With `late`, a worker whose lease has ended finishes the job also if another one holds it by now."""
        job = self.store.get(id)
        if late and job and job.state == RESERVED and lease not in self.holders.leases:
            lease, ticket = job.lease, job.ticket
        if job is None or (job.state == RESERVED and (job.lease != lease or job.ticket != ticket)):
            return False
        if lease and job.flags & HELD_BACK:
            return False
        self._remove(job)
        return True

    def _on_release(
        self, at: ApplyContext, id: int, lease: int, ticket: int, priority: int | None, delay: int, unused: bool
    ) -> str | None:
        """The job's new state; None if the ticket does not hold it."""
        job = self._held(id, lease, ticket, priority)
        if job is None:
            return None
        job.delay, job.releases = delay, (job.releases + 1) & MAX_U32
        self._give_back(job, delay and at.time_us + delay, unused)
        return STATES[job.state]

    def _on_bury(
        self, at: ApplyContext, id: int, lease: int, ticket: int, priority: int | None, hold_back: bool = False
    ) -> bool:
        is_late = hold_back and self.agreed > 2 and lease not in self.holders.leases  # Its late `delete` will follow.
        if job := self.store.get(id) if is_late else self._held(id, lease, ticket, priority):
            self._leave(job)
            job.flags |= HELD_BACK * hold_back
            self._enter(job, BURIED)
        return job is not None

    def _on_touch(self, at: ApplyContext, lease: int, tickets: list[int]) -> list[int]:
        """Restart the time to run.  Returns the tickets that hold nothing."""
        for ticket in tickets:
            for job in map(self.store.at, self.holders.jobs(lease, ticket)):
                self._work += 1
                self.store.unlink(job)
                self._enter(job, RESERVED, job.until and at.time_us + job.ttr)
        return [ticket for ticket in tickets if not self.holders.jobs(lease, ticket)]

    def _on_cancel(self, at: ApplyContext, lease: int, tickets: list[int], unused: bool) -> None:
        """Undo `reserve`, whether it waits, has jobs, or is still on its way."""
        if holder := self.holders.by_lease.get(lease):
            for ticket in tickets:
                holder.fence = max(holder.fence, ticket)
                self.holders.dismiss(lease, ticket, at)
                for id in self.holders.jobs(lease, ticket):
                    self._give_back(self.store.at(id), unused=unused)

    def _on_consume(self, at: ApplyContext, lease: int, ticket: int, tubes: list[str]) -> None:
        self.holders.living(lease)
        if tubes:
            self.holders.require_room(len(tubes))
        self.holders.consume(lease, ticket, list(dict.fromkeys(tubes)))

    # -- operators -------------------------------------------------------------------------------------------------

    def _some(self, tube: str, states: Iterable[int], count: int) -> list[int]:
        """The first index entries of a tube, as many as one log entry may move."""
        found, most = self.store.tubes.get(tube), min(count, _WORK)
        return [entry for state in states for entry in found.indexes[state][:most]][:most] if found else []

    def _on_kick(self, at: ApplyContext, tube: str, state: str, count: int) -> int:
        entries = self._some(tube, [STATES.index(state)], count)
        return sum(self._on_kick_job(at, self.store.at(entry).id) for entry in entries)

    def _on_kick_job(self, at: ApplyContext, id: int) -> bool:
        job = self.store.get(id)
        if job is None or job.state not in (BURIED, DELAYED):
            return False
        self._leave(job)
        job.kicks = (job.kicks + 1) & MAX_U32
        self._enter(job, READY)
        return True

    def _on_purge(self, at: ApplyContext, tube: str, count: int) -> int:
        entries = self._some(tube, (BURIED, DELAYED, READY), count)
        for entry in entries:
            self._remove(self.store.at(entry))
        return len(entries)

    def _on_pause(self, at: ApplyContext, tube: str, delay: int, keep: bool) -> bool:
        """Without `keep` the tube must exist, and the pause vanishes with it."""
        if not (keep or tube in self.store.tubes or self.is_used(tube)):
            return False
        self._require_tubes([tube])
        found = self.store.tube(tube)
        found.pauses += 1
        self._resume(found)
        if delay:
            found.pause, found.paused_until, found.is_kept = delay, at.time_us + delay, keep
            self._pauses.add((found.paused_until, tube))
        self._tidy(tube)
        return True

    def _resume(self, tube: Tube) -> None:
        if tube.paused_until:
            self._pauses.remove((tube.paused_until, tube.name))
            tube.pause, tube.paused_until, tube.is_kept = 0, 0, False
            self._stirred[tube.name] = None

    def _on_drain(self, at: ApplyContext, on: bool) -> None:
        self.is_draining = on

    # -- leases, and the lifetime of tubes -------------------------------------------------------------------------

    def _on_grant(self, at: ApplyContext, lease: int, ttl: int) -> None:
        self.holders.grant(lease, ttl, at)

    def _on_renew(self, at: ApplyContext, lease: int) -> bool:
        if lease in self.holders.leases:
            self.holders.leases.renew(lease, at)
        return lease in self.holders.leases

    def _on_excuse(self, at: ApplyContext) -> None:
        """Renew all leases, since their holders cannot reach the group."""
        for lease in self.holders.leases:
            self.holders.leases.renew(lease, at)

    def offline_transition(self) -> dict[str, str] | None:
        return {"op": "excuse"} if self.agreed > 1 and self.holders.leases else None

    def _on_revoke(self, at: ApplyContext, lease: int) -> None:
        if lease in self.holders.leases:
            self.holders.leases.revoke(lease)
            self.holders.end(lease, at)
            self._clear_lease(at)

    def _clear_lease(self, at: ApplyContext) -> None:
        """Return some jobs of the first lease that has ended; forget it once it has nothing left."""
        lease = self.holders.ended[0]
        holder = self.holders.by_lease[lease]
        for ticket in heapq.nsmallest(_WORK, holder.jobs):
            if self._work < _WORK:
                self._on_cancel(at, lease, [ticket], False)
        if not holder.jobs:
            self._unpin(holder, heapq.nsmallest(_WORK, holder.pins))
            if not holder.pins:
                del self.holders.by_lease[lease], self.holders.ended[0]

    def _on_pin(self, at: ApplyContext, lease: int, drop: list[str], add: list[str]) -> None:
        holder = self.holders.living(lease)
        self.holders.require_room(len(add))
        self._unpin(holder, drop)
        self._work += len(add)
        for tube in add:
            self.holders.pin(holder, tube)

    def _unpin(self, holder: Holder, tubes: list[str]) -> None:
        self._work += len(tubes)
        for tube in tubes:
            self.holders.unpin(holder, tube)
            if tube not in self.holders.pins and self.routes.temporary.pop(tube, None) is not None:
                self.routes.unbind_all(tube)
                self.routes.ttls.pop(tube, None)
                self._doomed[tube] = None
            self._tidy(tube)

    def _on_bind(
        self,
        at: ApplyContext,
        tube: str,
        exchange: str,
        kind: str,
        pattern: str,
        lease: int,
        limit: int,
        ttl: int = 0,
        keeps_jobs: bool = False,
    ) -> int:
        """Returns the number of ready jobs.

        With a lease, a tube that did not exist becomes temporary; with `keeps_jobs` too, any tube becomes fleeting.
        """
        holder = self.holders.living(lease) if lease else None
        self.holders.require_room(bool(lease))
        is_new = tube in self._doomed or not (tube in self.store.tubes or tube in self.routes.of_tube)
        routes = self.routes
        if self.agreed == 1:
            routes.bind(tube, (exchange, kind, pattern))
        else:
            routes.bind(tube, (exchange, kind, pattern), self._is_idle, _SPARE if lease else 0)
            at.touch(views.bound_topic(exchange))
        self._doomed.pop(tube, None)
        if holder is None or keeps_jobs:
            for kept in (routes.temporary, routes.ttls, routes.fleeting):
                kept.pop(tube, None)
        if holder is not None:
            self.holders.pin(holder, tube)
            if keeps_jobs:
                routes.fleeting[tube] = None
            elif is_new:
                routes.temporary[tube] = limit
                if ttl:
                    routes.ttls[tube] = ttl
        return len(self.store.tubes[tube].ready) if tube in self.store.tubes else 0

    def _on_unbind(self, at: ApplyContext, tube: str, exchange: str, kind: str, pattern: str) -> None:
        self.routes.unbind(tube, (exchange, kind, pattern))
        self._tidy(tube)

    def _on_unbind_all(self, at: ApplyContext, tube: str) -> None:
        self.routes.unbind_all(tube)
        self._tidy(tube)

    def _is_idle(self, name: str) -> bool:
        tube, holders = self.store.tubes.get(name), self.holders
        return not ((tube and tube.jobs) or name in holders.pins or name in holders.consumers or name in holders.lines)

    def _tidy(self, name: str) -> None:
        tube = self.store.tubes.get(name)
        if name in self.routes.fleeting and name not in self.holders.pins and not (tube and tube.jobs):
            del self.routes.fleeting[name]
            self.routes.unbind_all(name)
        if tube is not None and not (tube.jobs or tube.is_kept or self.is_used(name)):
            self._resume(tube)
            del self.store.tubes[name]

    # -- time ------------------------------------------------------------------------------------------------------

    def due(self) -> int | None:
        if self._stirred or self._doomed or self.holders.ended:
            return 0
        timer = self.store.timers[0] >> ID_BITS if self.store.timers else None
        pause = self._pauses[0][0] if self._pauses else None
        return min(filter(None, (timer, pause, self.holders.leases.due(), self.values.due())), default=None)

    def tick(self, at: ApplyContext) -> None:
        self._now = at.time_us
        for lease, _ in self.holders.leases.expire(at):
            self.holders.end(cast("int", lease), at)
        while self._work < _WORK and self._step(at):
            self._work += 1
        self._serve(at)
        self._work = self._result_bytes = 0

    def _step(self, at: ApplyContext) -> bool:
        """Do one thing that is due; False if there is none."""
        if self.store.timers and self.store.timers[0] >> ID_BITS <= at.time_us:
            job = self.store.at(self.store.timers[0])
            if job.state == RESERVED:
                self.timeouts += 1
                job.timeouts = (job.timeouts + 1) & MAX_U32
                self._give_back(job)
            elif job.state == READY:
                self._remove(job)
            else:
                self._leave(job)
                self._enter(job, READY)
        elif self._pauses and self._pauses[0][0] <= at.time_us:
            name = self._pauses[0][1]
            self._resume(self.store.tubes[name])
            self._tidy(name)
        elif self.holders.ended:
            self._clear_lease(at)
        elif self._doomed:
            name = next(iter(self._doomed))
            if not self._on_purge(at, name, _WORK - self._work):
                del self._doomed[name]
        elif 0 < (self.values.due() or 0) <= at.time_us:
            self.values.expire_one()
        else:
            return False
        return True

    def restored(self, at: ApplyContext) -> None:
        """Skip the job ids that clients may remember, and revoke all leases, which are stale after a restore."""
        self.last_id = max(self.last_id, at.serial)
        for lease in list(self.holders.leases):
            self.holders.leases.revoke(lease)
            self.holders.end(cast("int", lease), at)

    # -- reads and snapshots ---------------------------------------------------------------------------------------

    def query(self, request: Any) -> Any:
        fields = requests.QUERIES.parse(request)
        return getattr(views, fields.pop("op"))(self, **fields)

    def state_sizes(self) -> dict[str, int]:
        return {"state": self.size, "history": 0}

    def state_gauges(self) -> Iterator[Gauge]:
        return views.gauges(self)

    def _head(self) -> list[Any]:
        """Everything but the values and the jobs."""
        counters = [getattr(self, name) for name in _SAVED]
        tubes = [[name, *(getattr(tube, each) for each in Tube.SAVED)] for name, tube in self.store.tubes.items()]
        head: list[Any] = [
            counters,
            tubes,
            self.holders.capture(),
            self.routes.capture(),
            list(self._stirred),
            list(self._doomed),
        ]
        if self.agreed > 1:
            head += [self.holders.capture_consumers(), dict(self.routes.ttls), list(self.routes.fleeting)]
            head += [self.values.serial, len(self.values)]
        return head

    def digest(self) -> bytes:
        return digest_of(hashed(self.store.checksum + self.values.checksum, self._head()))

    def stream_snapshot(self, last_included_index: int, last_included_term: int) -> Iterator[bytes]:
        return write_stream(self.agreed, chain([self._head()], self.values.capture(), self.store.capture()))

    def load_snapshot(self, last_included_index: int, last_included_term: int, pieces: Iterable[bytes]) -> None:
        layout, records = read_stream(pieces, "queue", newest=self.version)
        counters, tubes, holders, routes, stirred, doomed, *more = next(records)
        self._clear()
        self.agreed = layout
        for name, value in zip(_SAVED, counters, strict=True):
            setattr(self, name, value)
        for name, *saved in tubes:
            tube = self.store.tube(name)
            vars(tube).update(zip(Tube.SAVED, saved, strict=True))
            if tube.paused_until:
                self._pauses.add((tube.paused_until, name))
        self.holders.load(*holders)
        self.routes.load(*routes)
        self._stirred, self._doomed = dict.fromkeys(stirred), dict.fromkeys(doomed)
        consumers, self.routes.ttls, fleeting, self.values.serial, count = more or ([], {}, [], 0, 0)
        self.routes.fleeting = dict.fromkeys(fleeting)
        for each in consumers:
            self.holders.consume(*each)
        for record in islice(records, count):
            self.values.load(*record)
        for record in records:
            job = self.store.load(*record)
            if job.state == RESERVED:
                self.holders.by_lease[job.lease].jobs.setdefault(job.ticket, []).append(job.id)

    @staticmethod
    def __raftplug_load__(number: int) -> Any:
        """Return a transition of the typical load, for `raftplug bench`."""
        return load.transition(number)

    def example_transition(self, random: Random) -> Any:
        return examples.transition(self, random)

    def example_query(self, random: Random) -> Any:
        return examples.query(self, random)


_HANDLERS: Final = {name[4:]: method for name, method in vars(WorkQueue).items() if name.startswith("_on_")}
