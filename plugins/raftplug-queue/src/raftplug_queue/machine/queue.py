"""`WorkQueue`: what each transition does."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from itertools import chain, takewhile
from random import Random
from typing import Any, Final, cast
from zlib import crc32

from sortedcontainers import SortedList

from raftplug import ApplyContext, Gauge, StateMachine
from raftplug.errors import QuotaExceeded
from raftplug.kit.batching import apply_each
from raftplug.kit.state import digest_of, hashed, read_stream, write_stream
from raftplug_queue.errors import Draining, LeaseExpired
from raftplug_queue.machine import examples, requests, views
from raftplug_queue.machine.holders import Holder, Holders
from raftplug_queue.machine.requests import BURIED, DELAYED, MAX_U32, READY, RESERVED, SECOND, STATES, TTR_S
from raftplug_queue.machine.routes import Routes
from raftplug_queue.machine.store import ID_BITS, Record, Store, Tube, cost

MAX_TUBES: Final = 10_000
_WORK: Final = 900  # Jobs that one entry moves, roughly.  The rest is left to a tick, or to the caller's next request.
_RESULT_BYTES: Final = 1 << 20  # An entry reserves no further job once its result has this size.
_REFUSALS: Final = (ValueError, QuotaExceeded, Draining, LeaseExpired)
_SAVED: Final = ("last_id", "total", "timeouts", "burials", "is_draining", "wall_offset")


class WorkQueue(StateMachine):
    """The state machine `queue`: tubes of jobs, which workers reserve under leases."""

    def __init__(self) -> None:
        self._clear()

    def _clear(self) -> None:
        self.store, self.holders, self.routes = Store(), Holders(), Routes()
        self.last_id = self.total = self.timeouts = self.burials = 0
        self.wall_offset = 0  # Wall clock minus logged time, at the last transition.
        self.is_draining = False
        self._pauses = SortedList()  # End and tube.
        self._stirred: dict[str, None] = {}  # Tubes that may have both a ready job and a waiter.
        self._doomed: dict[str, None] = {}  # Temporary tubes whose jobs are being deleted.
        self._work = self._result_bytes = 0  # Of the present entry.

    def apply_at(self, transition: Any, at: ApplyContext) -> Any:
        try:
            result = self._apply(requests.TRANSITIONS.parse(transition), at)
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
        outcomes = apply_each(lambda each: self._apply(requests.BATCHED.parse(each), at), fitting, _REFUSALS)
        return outcomes + [[] for _ in fields["requests"][len(outcomes) :]]

    # -- moving a job ----------------------------------------------------------------------------------------------

    def _leave(self, job: Record) -> None:
        """Take a job out of its state.  `_enter` or its removal must follow."""
        self._work += 1
        self.store.unlink(job)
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
        elif state == READY and job.tube in self.holders.lines:
            self._stirred[job.tube] = None
        job.state, job.until = state, until
        self.store.link(job)

    def _take(self, job: Record, lease: int, ticket: int, untimed: bool, at: ApplyContext) -> list[Any]:
        self._leave(job)
        job.lease, job.ticket = lease, ticket
        job.tries, job.reserves = min(job.tries + 1, MAX_U32), (job.reserves + 1) & MAX_U32
        self.holders.by_lease[lease].jobs.setdefault(ticket, []).append(job.id)
        self._enter(job, RESERVED, 0 if untimed else at.time_us + job.ttr)
        self._result_bytes += len(job.body)
        return views.delivery(job)

    def _give_back(self, job: Record, until: int = 0, unused: bool = False) -> None:
        """End a reservation.  `unused` means that no worker has started the job."""
        self._leave(job)
        job.tries -= unused
        self._enter(job, BURIED if 0 < job.attempts <= job.tries else DELAYED if until else READY, until)

    def _remove(self, job: Record) -> None:
        self._leave(job)
        self.store.remove(job)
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
    ) -> int:
        """The id of the new job, or of the one that has this key."""
        if key is not None and tube in self.store.tubes and key in self.store.tubes[tube].keys:
            return self.store.tubes[tube].keys[key]
        self._admit(at, [tube], cost(body, key))
        return self._insert(at, Record(tube, body, key, 0, at.wall_us, delay, ttr, priority, attempts, crc32(body)))

    def _on_publish(
        self,
        at: ApplyContext,
        exchange: str,
        routing_key: str,
        body: bytes,
        priority: int,
        attempts: int,
        transient: bool,
    ) -> int:
        """Put a job into each bound tube, and return their number."""
        tubes, checksum = self.routes.tubes(exchange, routing_key), crc32(body)
        self._work += _WORK  # Matching may have been costly.
        if tubes:
            self._admit(at, tubes, len(tubes) * cost(body, None), transient)
        for name in tubes:
            self._insert(at, Record(name, body, None, 0, at.wall_us, 0, TTR_S * SECOND, priority, attempts, checksum))
            ready = self.store.tubes[name].ready_ids
            if 0 < self.routes.temporary.get(name, 0) < len(ready):
                self._remove(self.store.at(ready[0]))
        return len(tubes)

    def _admit(self, at: ApplyContext, tubes: list[str], size: int, transient: bool = False) -> None:
        """Refuse new jobs, or not.  Transient ones get extra room: workers need them to start, and to be controlled."""
        if self.is_draining and not transient:
            raise Draining("the queue is draining and accepts no new jobs; `raftplug queue drain --off` ends that")
        quota = at.max_state_bytes
        if quota and self.store.size + size > quota + transient * (quota // 8):
            raise QuotaExceeded(f"the queue is full: its jobs would exceed max_state_bytes ({quota:,})")
        self._require_tubes(tubes)

    def _require_tubes(self, names: list[str]) -> None:
        room = MAX_TUBES - len(self.store.tubes)
        if len(names) > room and sum(name not in self.store.tubes for name in names) > room:
            raise QuotaExceeded(f"the queue has reached its limit of {MAX_TUBES:,} tubes")

    def _insert(self, at: ApplyContext, job: Record) -> int:
        job.id = self.last_id = self.last_id + 1
        job.checksum = crc32(f"{job.tube}\n{job.key}".encode(), job.checksum)
        self._doomed.pop(job.tube, None)
        self.store.add(job)
        self.store.tubes[job.tube].total += 1
        self.total += 1
        self._enter(job, DELAYED if job.delay else READY, job.delay and at.time_us + job.delay)
        return job.id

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
    ) -> list[Any] | None:
        """The reserved jobs; None if the caller must use a new ticket.  With `wait` and no job, it gets in line."""
        if self._is_spent(lease, ticket):
            return None
        jobs: list[Any] = []
        while len(jobs) < count and self._result_bytes < _RESULT_BYTES and (job := self._next(tubes, fair)):
            jobs.append(self._take(job, lease, ticket, untimed, at))
            if fair:
                after = tubes.index(job.tube) + 1
                tubes = tubes[after:] + tubes[:after]
        if wait and tubes and not jobs:
            self.holders.require_room(len(tubes))
            self.holders.wait(lease, ticket, tubes, untimed)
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
                tubes, untimed = self.holders.waiters[lease, ticket]
                if job := self._next(tubes):
                    self.holders.dismiss(lease, ticket, at)
                    self._take(job, lease, ticket, untimed, at)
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

    def _on_delete(self, at: ApplyContext, id: int, lease: int, ticket: int) -> bool:
        job = self.store.get(id)
        if job is None or (job.state == RESERVED and (job.lease != lease or job.ticket != ticket)):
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

    def _on_bury(self, at: ApplyContext, id: int, lease: int, ticket: int, priority: int | None) -> bool:
        if job := self._held(id, lease, ticket, priority):
            self._leave(job)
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
                self._doomed[tube] = None
            self._tidy(tube)

    def _on_bind(
        self, at: ApplyContext, tube: str, exchange: str, kind: str, pattern: str, lease: int, limit: int
    ) -> int:
        """Returns the number of ready jobs.  With a lease, a tube that did not exist becomes temporary."""
        holder = self.holders.living(lease) if lease else None
        self.holders.require_room(bool(lease))
        is_new = tube in self._doomed or not (tube in self.store.tubes or tube in self.routes.of_tube)
        self.routes.bind(tube, (exchange, kind, pattern))
        self._doomed.pop(tube, None)
        if holder is None:
            self.routes.temporary.pop(tube, None)
        else:
            self.holders.pin(holder, tube)
            if is_new:
                self.routes.temporary[tube] = limit
        return len(self.store.tubes[tube].ready) if tube in self.store.tubes else 0

    def _on_unbind(self, at: ApplyContext, tube: str, exchange: str, kind: str, pattern: str) -> None:
        self.routes.unbind(tube, (exchange, kind, pattern))
        self._tidy(tube)

    def _on_unbind_all(self, at: ApplyContext, tube: str) -> None:
        self.routes.unbind_all(tube)
        self._tidy(tube)

    def is_used(self, tube: str) -> bool:
        """Whether a tube exists even without jobs."""
        return tube == "default" or tube in self.holders.pins or tube in self.routes.of_tube

    def _tidy(self, name: str) -> None:
        tube = self.store.tubes.get(name)
        if tube is not None and not (tube.jobs or tube.is_kept or self.is_used(name)):
            self._resume(tube)
            del self.store.tubes[name]

    # -- time ------------------------------------------------------------------------------------------------------

    def due(self) -> int | None:
        if self._stirred or self._doomed or self.holders.ended:
            return 0
        timer = self.store.timers[0] >> ID_BITS if self.store.timers else None
        pause = self._pauses[0][0] if self._pauses else None
        return min(filter(None, (timer, pause, self.holders.leases.due())), default=None)

    def tick(self, at: ApplyContext) -> None:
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
        return {"state": self.store.size, "history": 0}

    def state_gauges(self) -> Iterator[Gauge]:
        return views.gauges(self)

    def _head(self) -> list[Any]:
        """Everything but the jobs."""
        counters = [getattr(self, name) for name in _SAVED]
        tubes = [[name, *(getattr(tube, each) for each in Tube.SAVED)] for name, tube in self.store.tubes.items()]
        return [counters, tubes, self.holders.capture(), self.routes.capture(), list(self._stirred), list(self._doomed)]

    def digest(self) -> bytes:
        return digest_of(hashed(self.store.checksum, self._head()))

    def stream_snapshot(self, last_included_index: int, last_included_term: int) -> Iterator[bytes]:
        return write_stream(1, chain([self._head()], self.store.capture()))

    def load_snapshot(self, last_included_index: int, last_included_term: int, pieces: Iterable[bytes]) -> None:
        _, records = read_stream(pieces, "queue", newest=1)
        counters, tubes, holders, routes, stirred, doomed = next(records)
        self._clear()
        for name, value in zip(_SAVED, counters, strict=True):
            setattr(self, name, value)
        for name, *values in tubes:
            tube = self.store.tube(name)
            vars(tube).update(zip(Tube.SAVED, values, strict=True))
            if tube.paused_until:
                self._pauses.add((tube.paused_until, name))
        self.holders.load(*holders)
        self.routes.load(*routes)
        self._stirred, self._doomed = dict.fromkeys(stirred), dict.fromkeys(doomed)
        for record in records:
            job = self.store.load(*record)
            if job.state == RESERVED:
                self.holders.by_lease[job.lease].jobs.setdefault(job.ticket, []).append(job.id)

    def example_transition(self, random: Random) -> Any:
        return examples.transition(self, random)

    def example_query(self, random: Random) -> Any:
        return examples.query(self, random)


_HANDLERS: Final = {name[4:]: method for name, method in vars(WorkQueue).items() if name.startswith("_on_")}
