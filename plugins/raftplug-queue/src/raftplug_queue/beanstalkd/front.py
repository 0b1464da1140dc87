"""`Front`: what the beanstalkd connections of a node share."""

from __future__ import annotations

import asyncio
import itertools
import secrets
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftplug import Node
from raftplug.errors import ClusterError, RaftplugError, TransitionFailed
from raftplug.kit import batching
from raftplug_queue import calls
from raftplug_queue.calls import Request
from raftplug_queue.machine.requests import MAX_BATCH, SECOND

_REQUEST_BYTES: Final = 100
_REVOKE_S: Final = 2.0


class Front:
    """Sends the connections' requests in batches, under one lease, which exists only while it is needed.

    The lease pins the tubes that connections use or watch.  Changes of those travel with the next request, so `use`
    and `watch` cost no commit.

    Attributes:
        counts: commands, connections, producers and workers, for `stats`.
        using, watching: the connections of each tube.
        body_bytes: of the large bodies that are being received.
    """

    def __init__(self, node: Node, group: str, max_job: int, attempts: int, ttl_us: int) -> None:
        self.max_job, self.attempts, self._ttl_us = max_job, attempts, ttl_us
        self.id, self.started = secrets.token_hex(8), time.monotonic()
        self.counts, self.using, self.watching = Counter[str](), Counter[str](), Counter[str]()
        self.body_bytes = 0
        self.tickets = itertools.count(1)
        self.waits = batching.Waits(node, group)
        self._propose = partial(node.propose, group=group)
        self._writes = batching.Batcher(self._propose, calls.batch, calls.outcome, max_requests=MAX_BATCH)
        self._reads = batching.reads(node, group)
        self._lease = 0
        self._added: set[str] = set()
        self._dropped: set[str] = set()
        self._background: asyncio.Future[None] | None = None

    def lease(self) -> int:
        """The present lease.  The grant of a new one precedes the caller's request."""
        if not self._lease:
            self._lease = calls.new_lease_id()
            self._added, self._dropped = {*self.using, *self.watching} - {"default"}, set()
            self.insist({"op": "grant", "lease": self._lease, "ttl": self._ttl_us})
        return self._lease

    def forget(self, lease: int) -> None:
        """Stop using a lease."""
        if lease == self._lease:
            self._lease = 0

    def refer(self, users: Counter[str], tube: str, change: int) -> None:
        """Count a connection that starts (1) or stops (-1) using or watching a tube."""
        users[tube] += change
        if not users[tube]:
            del users[tube]
        total = self.using[tube] + self.watching[tube]
        if tube == "default":
            return
        if total == change:
            self._added.add(tube)
        elif not total and tube in self._added:
            self._added.remove(tube)
        elif not total:
            self._dropped.add(tube)

    def _send_pins(self) -> None:
        if self._added or self._dropped:
            lease = self.lease()
            for field, tubes in (("drop", self._dropped), ("add", self._added)):
                for part in calls.chunks(list(tubes)):
                    self.insist({"op": "pin", "lease": lease, field: part})
                tubes.clear()

    def submit(self, request: Request, ended: batching.Ended, size: int = 0) -> None:
        """Propose a transition; `ended` gets its result or error."""
        self._send_pins()
        self._writes.submit(request, partial(_translate, ended), _REQUEST_BYTES + size)

    async def write(self, request: Request) -> Any:
        """The result of a transition."""
        self._send_pins()
        return await self._writes.ask(request)

    async def read(self, op: str, **fields: Any) -> Any:
        """The answer to a query.  It shows the effects of earlier `use` commands and closed connections."""
        self._send_pins()
        if self._background is not None:
            await asyncio.shield(self._background)
        return await self._reads.ask({"op": op, **fields})

    def insist(self, request: Request) -> None:
        """Repeat an idempotent transition until it is answered, or its lease is no longer used."""
        if request["lease"] != self._lease:
            return
        loop = asyncio.get_running_loop()
        attempt = self._background = loop.create_future()

        def ended(outcome: Any) -> None:
            attempt.set_result(None)
            if isinstance(outcome, ClusterError):
                loop.call_later(calls.PAUSE_S, self.insist, request)

        self._writes.submit(request, ended, len(repr(request)))

    async def keep_lease(self) -> None:
        """Renew the lease until cancelled."""
        period = pause = self._ttl_us / SECOND / 3
        while True:
            await asyncio.sleep(pause)
            self._send_pins()
            lease, pause = self._lease, period
            if lease and not self.counts["connections"]:
                await self.revoke()
            elif lease:
                try:
                    if not await self._propose({"op": "renew", "lease": lease}, timeout=period):
                        self.forget(lease)
                except RaftplugError:
                    pause = calls.PAUSE_S

    async def revoke(self) -> None:
        """End the lease, which returns all its jobs."""
        lease, self._lease = self._lease, 0
        if lease:
            with suppress(RaftplugError):
                await self._propose({"op": "revoke", "lease": lease}, timeout=_REVOKE_S)


def _translate(ended: batching.Ended, outcome: Any) -> None:
    ended(calls.translated(outcome) if type(outcome) is TransitionFailed else outcome)
