"""`Session`: what each command of a beanstalkd connection does."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine
from functools import partial
from time import monotonic
from typing import Any, Final, NamedTuple

from raftplug import was_executed
from raftplug.errors import ClusterError, Overloaded, QuotaExceeded, RaftplugError, TooLarge
from raftplug_queue import calls
from raftplug_queue.beanstalkd import reports
from raftplug_queue.beanstalkd.front import Front
from raftplug_queue.calls import Request
from raftplug_queue.errors import Draining, LeaseExpired
from raftplug_queue.machine.requests import MAX_U32, MAX_WATCHED, SECOND

_logger = logging.getLogger("raftplug.queue")
Reply = bytes | Coroutine[Any, Any, bytes | None] | None
"""A command's reply without the final CR LF, or a coroutine that returns it.  None means that a callback will reply."""
_NOT_FOUND: Final = b"NOT_FOUND"
_FULL: Final = b"OUT_OF_MEMORY"
_ERRORS: Final = {QuotaExceeded: _FULL, Overloaded: _FULL, Draining: b"DRAINING", TooLarge: b"JOB_TOO_BIG"}
_MARGIN_S: Final = 1.0  # A `reserve` gets DEADLINE_SOON this long before one of the connection's reservations ends.
_MAX_HELD: Final = 100_000
_MAX_TICKETS: Final = 20  # One `reserve` command gives up after this many unusable tickets in a row.


class _Held(NamedTuple):
    lease: int
    ticket: int
    ttr: float
    deadline: float  # Only an estimate: the state machine decides when the reservation ends.


class Session:
    """The state of one beanstalkd connection.  It runs one command at a time, and passes each reply to `send`."""

    def __init__(self, front: Front, send: Callable[[bytes], None]) -> None:
        self.held: dict[int, _Held] = {}
        self._front, self._send = front, send
        self._used, self._watched = "default", ["default"]
        self._roles = {"connections"}
        self._was_empty = True
        self._asking: Request | None = None  # The `reserve` request that is in progress, if any.
        self._task: asyncio.Task[None] | None = None
        self._limit: asyncio.Timeout | None = None
        self._may_wait = True
        front.counts.update(("connections", "accepted"))
        front.refer(front.using, "default", 1)
        front.refer(front.watching, "default", 1)

    def stop_waiting(self) -> None:
        """Make the current and any later `reserve` time out immediately.  Called when the client closes its side."""
        self._may_wait = False
        if self._limit is not None and not self._limit.expired():
            self._limit.reschedule(0)

    def close(self) -> None:
        """Release the connection's reserved jobs, and stop counting it as a user of its tubes."""
        front = self._front
        if self._task is not None:
            self._task.cancel()
        self._withdraw()
        for lease in {each.lease for each in self.held.values()}:
            for tickets in calls.chunks([each.ticket for each in self.held.values() if each.lease == lease]):
                front.insist(calls.cancel(lease, tickets, unused=False))
        front.counts.subtract(self._roles)
        front.refer(front.using, self._used, -1)
        for tube in self._watched:
            front.refer(front.watching, tube, -1)

    def act_as(self, role: str) -> None:
        """Count the connection under `role` ("producers" or "workers") in the statistics, once."""
        if role not in self._roles:
            self._roles.add(role)
            self._front.counts[role] += 1

    def run(self, command: str, arguments: list[Any]) -> None:
        """Start a command."""
        self._reply(getattr(self, "_on_" + command)(*arguments))

    def _reply(self, reply: Reply) -> None:
        """Send a command's reply.  A coroutine is run in a task to get the reply; None means a callback will reply."""
        if isinstance(reply, bytes):
            self._send(reply)
        elif reply is not None:
            self._task = asyncio.create_task(self._finish(reply))
            # Close the coroutine explicitly, since the task may be cancelled before it has started the coroutine.
            self._task.add_done_callback(lambda _: reply.close())

    async def _finish(self, running: Coroutine[Any, Any, bytes | None]) -> None:
        try:
            self._reply(await running)
        except RaftplugError as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._withdraw()
        refusal = _ERRORS.get(type(error)) if was_executed(error) is False else None
        if refusal is None:
            _logger.log(logging.DEBUG if isinstance(error, ClusterError) else logging.ERROR, "beanstalkd: %s", error)
        self._send(refusal or b"INTERNAL_ERROR")

    def _write(self, request: Request, reply: Callable[[Any], bytes], size: int = 0) -> None:
        def ended(outcome: Any) -> None:
            if isinstance(outcome, Exception):
                self._fail(outcome)
            else:
                self._send(reply(outcome))

        self._front.submit(request, ended, size)

    # -- tubes -----------------------------------------------------------------------------------------------------

    def _on_use(self, tube: str) -> Reply:
        self._front.refer(self._front.using, tube, 1)
        self._front.refer(self._front.using, self._used, -1)
        self._used = tube
        return self._on_list_tube_used()

    def _on_watch(self, tube: str) -> Reply:
        if tube not in self._watched:
            if len(self._watched) == MAX_WATCHED:
                return _FULL
            self._watched.append(tube)
            self._front.refer(self._front.watching, tube, 1)
        return b"WATCHING %d" % len(self._watched)

    def _on_ignore(self, tube: str) -> Reply:
        """Handle `ignore`: stop watching a tube, unless it is the only watched one."""
        if self._watched == [tube]:
            return b"NOT_IGNORED"
        if tube in self._watched:
            # Move the last tube into the gap, so that the list has the same order as in beanstalkd.
            self._watched[self._watched.index(tube)] = self._watched[-1]
            self._watched.pop()
            self._front.refer(self._front.watching, tube, -1)
        return b"WATCHING %d" % len(self._watched)

    def _on_pause_tube(self, tube: str, delay: int) -> None:
        self._write({"op": "pause", "tube": tube, "delay": delay * SECOND}, partial(_if_found, b"PAUSED"))

    # -- reserving -------------------------------------------------------------------------------------------------

    def _on_reserve(self) -> Reply:
        return self._on_reserve_with_timeout(-1)

    def _on_reserve_with_timeout(self, seconds: int) -> Reply:
        self.act_as("workers")
        request = {"op": "reserve", "tubes": self._watched, "wait": seconds != 0}
        if not seconds and self._was_empty:
            return self._look(request)
        return self._ask(request, monotonic() + seconds if 0 <= seconds <= MAX_U32 else math.inf)

    async def _look(self, request: Request) -> bytes | None:
        """Send `reserve` only if a read shows a ready job, so that a poll that finds nothing costs no commit."""
        if await self._front.read("is_ready", tubes=self._watched):
            return self._ask(request, 0)
        return _without_job(self._soon(), monotonic())

    def _on_reserve_job(self, id: int) -> Reply:
        return self._ask({"op": "reserve_job", "id": id}, 0)

    def _ask(self, request: Request, until: float, tries: int = 0) -> bytes | None:
        """Propose a request that reserves a job, under a new ticket.

        Return None if it was sent, in which case the callback `_asked` replies to the client.  Return an error reply if
        the connection holds too many jobs, or the request was retried too often.

        Args:
            request: a `reserve` or `reserve_job` request.  Its lease and ticket are filled in here.
            until: the monotonic time at which to stop waiting for a job.
            tries: how many tickets have already proved unusable for this command.
        """
        if len(self.held) >= _MAX_HELD:
            now = monotonic()
            self.held = {id: each for id, each in self.held.items() if each.deadline > now}
        if len(self.held) >= _MAX_HELD or tries == _MAX_TICKETS:
            self._asking = None
            return _FULL
        request["lease"], request["ticket"] = self._front.lease(), next(self._front.tickets)
        self._asking = request
        self._front.submit(request, partial(self._asked, request, until, tries), sum(map(len, self._watched)))
        return None

    def _asked(self, request: Request, until: float, tries: int, outcome: Any) -> None:
        if self._asking is not request:
            return
        if isinstance(outcome, LeaseExpired):
            self._front.forget(request["lease"])
            outcome = None
        self._was_empty = outcome == []
        if outcome is None:
            self._reply(self._ask(request, until, tries + 1))
        elif isinstance(outcome, Exception):
            self._fail(outcome)
        elif outcome:
            self._send(self._reserved(request, *outcome[0]))
        elif request.get("wait"):
            self._reply(self._wait(request, until))
        else:
            self._asking = None
            self._send(_NOT_FOUND if "id" in request else _without_job(self._soon(), monotonic()))

    def _soon(self) -> float:
        """Return the time from which a `reserve` gets the reply DEADLINE_SOON instead of waiting for a job.

        That is shortly before the first of this connection's reservations times out, or infinity if it has none.
        """
        now = monotonic()
        return min((each.deadline for each in self.held.values() if each.deadline > now), default=math.inf) - _MARGIN_S

    async def _wait(self, request: Request, until: float) -> bytes | None:
        query, jobs, soon = (
            {"op": "granted", "lease": request["lease"], "ticket": request["ticket"]},
            None,
            self._soon(),
        )
        left = min(soon, until) - monotonic() if self._may_wait else 0
        try:
            async with asyncio.timeout(None if left == math.inf else left) as self._limit:
                while jobs is None:
                    jobs = await self._front.waits.ask(query)
        except TimeoutError:
            self._withdraw()
            return _without_job(soon, until if self._may_wait else monotonic())
        finally:
            self._limit = None
        return self._reserved(request, *jobs[0]) if jobs else self._ask(request, until)

    def _withdraw(self) -> None:
        if self._asking is not None:
            self._front.insist(calls.cancel(self._asking["lease"], [self._asking["ticket"]]))
            self._asking = None

    def _reserved(self, request: Request, id: int, body: bytes, ttr: int, *_: object) -> bytes:
        self._asking = None
        self.act_as("workers")
        self.held[id] = _Held(request["lease"], request["ticket"], ttr / SECOND, monotonic() + ttr / SECOND)
        return b"RESERVED %d %d\r\n%b" % (id, len(body), body)

    # -- changing jobs ---------------------------------------------------------------------------------------------

    def _on_put(self, priority: int, delay: int, ttr: int, body: bytes) -> None:
        request = {"op": "put", "tube": self._used, "body": body, "priority": priority, "ttr": (ttr or 1) * SECOND}
        if delay or self._front.attempts:
            request.update(delay=delay * SECOND, attempts=self._front.attempts)
        self._write(request, lambda id: b"INSERTED %d" % id, len(body))

    def _settle(self, request: Request, word: bytes) -> None:
        def reply(result: Any) -> bytes:
            self.held.pop(request["id"], None)
            return b"BURIED" if result == "buried" else _if_found(word, result)

        request["lease"], request["ticket"] = self.held.get(request["id"], (0, 0))[:2]
        self._write(request, reply)

    def _on_delete(self, id: int) -> None:
        self._settle({"op": "delete", "id": id}, b"DELETED")

    def _on_release(self, id: int, priority: int, delay: int) -> None:
        self._settle({"op": "release", "id": id, "priority": priority, "delay": delay * SECOND}, b"RELEASED")

    def _on_bury(self, id: int, priority: int) -> None:
        self._settle({"op": "bury", "id": id, "priority": priority}, b"BURIED")

    async def _on_touch(self, id: int) -> bytes:
        held = self.held.get(id)
        if held is None or await self._front.write({"op": "touch", "lease": held.lease, "tickets": [held.ticket]}):
            self.held.pop(id, None)
            return _NOT_FOUND
        self.held[id] = held._replace(deadline=monotonic() + held.ttr)
        return b"TOUCHED"

    async def _on_kick(self, bound: int) -> bytes:
        tube, done = await self._front.read("tube", tube=self._used) or {}, 0
        state = "buried" if tube.get("buried") else "delayed"
        request, bound = {"op": "kick", "tube": self._used, "state": state}, min(bound, tube.get(state, 0))
        while done < bound and (step := await self._front.write({**request, "count": bound - done})):
            done += step
        return b"KICKED %d" % done

    def _on_kick_job(self, id: int) -> None:
        self._write({"op": "kick_job", "id": id}, partial(_if_found, b"KICKED"))

    # -- reading ---------------------------------------------------------------------------------------------------

    async def _show(self, reply: Callable[[Any], bytes], op: str, **fields: Any) -> bytes:
        answer = await self._front.read(op, **fields)
        return _NOT_FOUND if answer is None else reply(answer)

    def _on_peek(self, id: int) -> Reply:
        return self._show(_found, "job", id=id)

    def _on_peek_ready(self) -> Reply:
        return self._show(_found, "first", tube=self._used, state="ready")

    def _on_peek_delayed(self) -> Reply:
        return self._show(_found, "first", tube=self._used, state="delayed")

    def _on_peek_buried(self) -> Reply:
        return self._show(_found, "first", tube=self._used, state="buried")

    def _on_stats_job(self, id: int) -> Reply:
        return self._show(reports.job, "job", id=id)

    def _on_stats_tube(self, tube: str) -> Reply:
        return self._show(partial(reports.tube, self._front), "tube", tube=tube)

    def _on_stats(self) -> Reply:
        return self._show(partial(reports.server, self._front), "totals")

    def _on_list_tubes(self) -> Reply:
        return self._show(reports.names, "names")

    def _on_list_tubes_watched(self) -> Reply:
        return reports.names(self._watched)

    def _on_list_tube_used(self) -> Reply:
        return b"USING " + self._used.encode()


def _if_found(word: bytes, result: Any) -> bytes:
    return word if result else _NOT_FOUND


def _found(job: dict[str, Any]) -> bytes:
    return b"FOUND %d %d\r\n%b" % (job["id"], len(job["body"]), job["body"])


def _without_job(soon: float, until: float) -> bytes:
    return b"DEADLINE_SOON" if soon <= until else b"TIMED_OUT"
