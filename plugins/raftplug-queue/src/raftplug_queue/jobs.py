"""`Jobs` and `AsyncJobs`: the Python clients for a tube (a named queue of jobs)."""

from __future__ import annotations

import math
from collections.abc import Coroutine, Generator, Iterable
from contextlib import suppress
from typing import Any, Final, Literal

from raftplug import Client
from raftplug.errors import ClusterError, InvalidArgument, RaftplugError
from raftplug.facade import Steps, coroutine, sync
from raftplug.kit.guards import guarded
from raftplug.kit.keepalive import clock
from raftplug.outcomes import may_take_effect, unconfirmed
from raftplug_queue.calls import PAUSE_S, WAIT_S, Request, Seconds, answered, cancel, insist, microseconds, proposed
from raftplug_queue.errors import LeaseExpired, NoJob
from raftplug_queue.job import AsyncJob, Grant, Job
from raftplug_queue.lease import Lease, lease_of
from raftplug_queue.machine.requests import MAX_TTL_S, PRIORITY, SECOND, TTR_S
from raftplug_queue.stats import JobInfo, TubeStats, job_info, tube_stats

_TRY_S: Final = 2.0  # The minimum timeout of a request: long enough for an election.


class _Jobs:
    _job: type[Job | AsyncJob] = Job

    def __init__(
        self,
        client: Client,
        tube: str = "default",
        *,
        ttl: Seconds = 10,
        retry_delay: Seconds = 0,
        timeout: Seconds = 10,
    ) -> None:
        self.tube = tube
        self._client, self._was_empty = client, True
        self._ttl_us = microseconds(ttl, "ttl", 1, MAX_TTL_S)
        self._retry_delay_us = microseconds(retry_delay, "retry_delay")
        self._timeout = microseconds(timeout, "timeout") / SECOND

    def __repr__(self) -> str:
        return f"<{type(self).__name__} in tube {self.tube!r} of {self._client!r}>"

    def _propose(self, op: str, **fields: Any) -> Steps[Any]:
        return proposed(self._client, {"op": op, **fields}, self._timeout)

    def _read(self, op: str, **fields: Any) -> Steps[Any]:
        return answered(self._client, self._client.read_async({"op": op, **fields}, self._timeout))

    def _put(
        self,
        body: bytes | str,
        *,
        priority: int = PRIORITY,
        delay: Seconds = 0,
        ttr: Seconds = TTR_S,
        attempts: int | None = None,
        key: str | None = None,
    ) -> Steps[int]:
        """Add a job, and return its id once it is committed.

        Args:
            body: the job's data.  A string is stored as UTF-8.
            priority: from 0, the most urgent, to 2^32 - 1.
            delay: how long until the job becomes ready.
            ttr: the time to run: a reservation ends this long after it was made or last touched.
            attempts: bury the job after this many reservations that did not delete it; None means no limit.
            key: a deduplication key.  If the tube already has a job with this key, nothing is added, and the id of
                the existing job is returned.

        Raises:
            QuotaExceeded, Draining, TooLarge, InvalidArgument: the job was refused.
            ClusterError: as for `Client.propose`.
        """
        try:
            data = body.encode() if isinstance(body, str) else bytes(memoryview(body))
        except (TypeError, UnicodeError):
            raise InvalidArgument(
                "a job's body must be bytes or valid text: serialize it, as with json.dumps"
            ) from None
        times = {"delay": microseconds(delay, "delay"), "ttr": microseconds(ttr, "ttr", 1)}
        fields = {"tube": self.tube, "body": data, "priority": priority, "attempts": attempts or 0, "key": key}
        return int((yield from self._propose("put", **fields, **times)))

    def _reserve(self, timeout: Seconds | None, tubes: Iterable[str] | None) -> Steps[Any]:
        """Reserve a ready job from `tubes` (by default this tube), waiting up to `timeout`; None waits indefinitely.

        Cluster errors are retried until the timeout.  Raises NoJob if no job becomes ready in time.
        """
        names = [self.tube] if tubes is None else [tubes] if isinstance(tubes, str) else list(tubes)
        if not names:
            raise InvalidArgument("tubes must name at least one tube")
        until = (
            math.inf
            if timeout in (None, math.inf)
            else clock(self._client) + microseconds(timeout or 0, "timeout") / SECOND
        )
        while True:
            limit = min(self._timeout, max(until - clock(self._client), _TRY_S))
            try:
                if timeout is not None and until <= clock(self._client) and (yield from self._is_empty(names, limit)):
                    raise NoJob("no job is ready")
                lease = yield from lease_of(self._client, self._ttl_us, limit)
                if job := (yield from self._try(lease, names, until, limit)):
                    return job
            except LeaseExpired:
                lease.is_refused = True
            except ClusterError:
                if clock(self._client) >= until:
                    raise
                # This sleep raises if a retry cannot succeed, because the client is closed or its cluster is gone.
                yield self._client.sleep_async(PAUSE_S, interruptible=True)

    def _is_empty(self, tubes: list[str], limit: float) -> Steps[bool]:
        """Return True if a read shows that these tubes have no ready job, so the caller can skip its `reserve`.

        This makes polling an empty tube cheap: a `reserve` needs a commit, and a read does not.  If the previous
        `reserve` got a job, return False without reading.  `limit` is the read's timeout.
        """
        if not self._was_empty:
            return False
        query = self._client.read_async({"op": "is_ready", "tubes": tubes}, limit)
        return not (yield from answered(self._client, query))

    def _try(self, lease: Lease, tubes: list[str], until: float, limit: float) -> Steps[Job | AsyncJob | None]:
        """Send one `reserve` request, and return the job, or None if the caller must try again.

        The request is identified by its ticket, a number that is unique within the lease.  If no job is ready, wait for
        one until the time `until`, and then raise NoJob.  `limit` is the timeout of each proposal.
        """
        client, ticket, since = self._client, next(lease.tickets), clock(self._client)
        holder, waits = {"lease": lease.id, "ticket": ticket}, since < until
        # This process may die while it waits, and then be assigned a job that it never runs.  With `lazy`, the queue
        # counts a reservation towards the job's attempt limit only once we confirm it with a `start` request.
        lazy = {"lazy": True} if waits else {}
        try:
            request = {"op": "reserve", **holder, "tubes": tubes, "wait": waits, **lazy}
            jobs = yield from proposed(client, request, limit)
            self._was_empty, query = jobs == [], {"op": "granted", **holder, **lazy}
            if jobs == [] and waits:
                while (left := until - clock(self._client)) > 0:
                    if (jobs := (yield client.wait_async(query, min(left, WAIT_S)))) is not None:
                        break
                else:
                    raise NoJob("no job became ready in time")
                if (
                    jobs and clock(self._client) - since > jobs[0][2] / SECOND / 3
                    # Much of the job's time to run may have passed, so restart it.
                ):
                    since = clock(self._client)
                    if (yield client.propose_async({"op": "touch", "lease": lease.id, "tickets": [ticket]}, limit)):
                        return None
            must_start = jobs and lazy and jobs[0].pop()
            if must_start and not (yield client.propose_async({"op": "start", "id": jobs[0][0], **holder}, limit)):
                return None
            if jobs:
                return self._job(client, Grant(lease, ticket, since, jobs[0]), self._timeout, self._retry_delay_us)
        except BaseException as error:
            try:
                cancelled = insist(client, cancel(lease.id, [ticket]), _TRY_S)
            # A signal may interrupt the cancellation.  Send it again, or the `reserve` request would stay in the queue,
            # waiting for a job, until the lease ends.
            except BaseException:
                insist(client, cancel(lease.id, [ticket]), _TRY_S)
                raise
            # Wait for the cancellation, since the process may be about to exit.
            if not isinstance(error, ClusterError | GeneratorExit):
                with suppress(ClusterError):
                    yield cancelled
            raise
        if jobs == [] and not waits:
            raise NoJob("no job is ready")
        return None

    def _peek(self, which: int | Literal["ready", "delayed", "buried"] = "ready") -> Steps[JobInfo | None]:
        """Return a job without reserving it, or None if there is no such job.

        Args:
            which: a job id, or a state to get the tube's next job in that state.
        """
        query = (
            self._read("first", tube=self.tube, state=which) if isinstance(which, str) else self._read("job", id=which)
        )
        answer = yield from query
        return job_info(answer) if answer else None

    def _stats(self) -> Steps[TubeStats]:
        """Return the statistics of this tube."""
        answer = yield from self._read("tube", tube=self.tube)
        return tube_stats(answer) if answer else TubeStats(self.tube)

    def _tubes(self) -> Steps[list[TubeStats]]:
        """Return the statistics of all tubes, except temporary ones."""
        return list(map(tube_stats, (yield from self._read("tubes"))))

    def _usage(self) -> Steps[dict[str, tuple[int, int]]]:
        """Return the quota usage, as a dict that maps each kind of data to its count and its size in bytes.

        The kinds are "jobs", "temporary" (messages in temporary queues), "results" and "bindings".
        """
        rows = yield from self._read("usage")
        return {kind: (count, size) for kind, count, size in rows}

    def _delete(self, id: int) -> Steps[bool]:
        """Delete a job by its id.  Returns False if the job is reserved or does not exist."""
        return bool((yield from self._propose("delete", id=id)))

    def _kick(self, count: int | None = None, *, delayed: bool = False) -> Steps[int]:
        """Make the tube's buried (set aside) jobs ready again, and return how many were changed.

        Args:
            count: kick only the first `count` jobs; None kicks all.
            delayed: kick delayed jobs instead of buried ones.
        """
        if count is not None and (type(count) is not int or count < 0):
            raise InvalidArgument("count must be a whole number, or None for all jobs")
        state = "delayed" if delayed else "buried"
        present = getattr((yield from self._stats()), state)
        return (
            yield from self._repeat({"op": "kick", "state": state}, present if count is None else min(count, present))
        )

    def _kick_job(self, id: int) -> Steps[bool]:
        """Make one buried or delayed job ready.  Returns False if no buried or delayed job has this id."""
        return bool((yield from self._propose("kick_job", id=id)))

    def _purge(self) -> Steps[int]:
        """Delete the tube's jobs, except reserved ones.  Returns the number of deleted jobs."""
        stats = yield from self._stats()
        return (yield from self._repeat({"op": "purge"}, stats.ready + stats.delayed + stats.buried))

    def _bindings(self) -> Steps[list[tuple[str, str, str, str]]]:
        """Return all AMQP-style bindings that Celery or kombu has made, as (tube, exchange, kind, pattern) tuples.

        Every declared tube also has a binding to the default exchange, "".
        """
        declared = yield from self._read("bindings", exchange="")
        others = yield from self._read("bindings")
        return sorted(map(tuple, declared + others))

    def _delete_tube(self) -> Steps[int]:
        """Delete the tube's bindings and its jobs, except reserved ones.  Returns the number of deleted jobs."""
        yield from self._propose("unbind_all", tube=self.tube)
        with may_take_effect("the tube's bindings were deleted"):
            return (yield from self._purge())

    def _repeat(self, request: Request, count: int) -> Steps[int]:
        """Repeat a kick or purge until it has changed `count` jobs or finds none, and return how many it changed."""
        done = 0
        try:
            while done < count and (step := (yield from self._propose(**request, tube=self.tube, count=count - done))):
                done += step
        except RaftplugError as error:
            if not done:
                raise
            raise unconfirmed(error, f"{done} jobs were changed before that") from None
        return done

    def _pause(self, duration: Seconds) -> Steps[None]:
        """Stop delivering the tube's jobs for `duration`.  A duration of 0 ends the current pause."""
        yield from self._propose("pause", tube=self.tube, delay=microseconds(duration, "duration"), keep=True)

    def _drain(self, on: bool = True) -> Steps[None]:
        """Refuse new jobs in all tubes.  With `on=False`, accept them again."""
        yield from self._propose("drain", on=on)


class Jobs(_Jobs):
    """A client for one tube (a named queue) of a group that runs the state machine `queue`.  Thread-safe.

    Args:
        client: a client of the group.
        tube: the tube's name.
        ttl: the lease TTL, in seconds.  If this process dies, its reserved jobs become ready again after this time.
        retry_delay: how long a job is delayed when its `with` block releases it after an exception.
        timeout: the timeout of each request, in seconds.
    """

    put, peek, stats, tubes = sync(_Jobs._put), sync(_Jobs._peek), sync(_Jobs._stats), sync(_Jobs._tubes)
    delete, kick, kick_job = sync(_Jobs._delete), sync(_Jobs._kick), sync(_Jobs._kick_job)
    purge, pause, drain = sync(_Jobs._purge), sync(_Jobs._pause), sync(_Jobs._drain)
    usage = sync(_Jobs._usage)
    bindings = sync(_Jobs._bindings)
    delete_tube = sync(_Jobs._delete_tube)
    _granted = sync(_Jobs._reserve)

    def reserve(self, timeout: Seconds | None = None, *, tubes: Iterable[str] | None = None) -> Job:
        """Reserve the most urgent ready job, waiting for one if necessary.

        Args:
            timeout: how long to wait for a job.  None waits indefinitely, even through an outage.
            tubes: the tubes to take the job from, instead of this tube.

        Raises:
            NoJob: no job became ready within the timeout.
            ClusterError: the group did not answer in time, or the client was closed.
        """
        return self._granted(timeout, tubes)  # type: ignore[no-any-return]


class Reserving(Coroutine[Any, Any, AsyncJob]):
    """The result of `AsyncJobs.reserve`: a coroutine that can also be used in `async with`."""

    def __init__(self, running: Coroutine[Any, Any, AsyncJob]) -> None:
        self._running = running

    def send(self, value: Any) -> Any:
        return self._running.send(value)

    def throw(self, *error: Any) -> Any:
        return self._running.throw(*error)

    def close(self) -> None:
        self._running.close()

    def __await__(self) -> Generator[Any, None, AsyncJob]:
        return self._running.__await__()

    async def __aenter__(self) -> AsyncJob:
        self._job = await self._running
        return await self._job.__aenter__()

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        await self._job.__aexit__(kind, error, traceback)

    __aexit__ = guarded(__aexit__, lambda self, *raised: lambda: next(self._job._exit(*raised), None))


class AsyncJobs(_Jobs):
    """`Jobs` for asyncio."""

    _job = AsyncJob

    put, peek = coroutine(_Jobs._put), coroutine(_Jobs._peek)
    stats, tubes = coroutine(_Jobs._stats), coroutine(_Jobs._tubes)
    delete, kick, kick_job = coroutine(_Jobs._delete), coroutine(_Jobs._kick), coroutine(_Jobs._kick_job)
    purge, pause, drain = coroutine(_Jobs._purge), coroutine(_Jobs._pause), coroutine(_Jobs._drain)
    usage = coroutine(_Jobs._usage)
    bindings = coroutine(_Jobs._bindings)
    delete_tube = coroutine(_Jobs._delete_tube)
    _granted = coroutine(_Jobs._reserve)

    def reserve(self, timeout: Seconds | None = None, *, tubes: Iterable[str] | None = None) -> Reserving:
        """Like `Jobs.reserve`.  Write `async with jobs.reserve() as job`, or `job = await jobs.reserve()`."""
        return Reserving(self._granted(timeout, tubes))
