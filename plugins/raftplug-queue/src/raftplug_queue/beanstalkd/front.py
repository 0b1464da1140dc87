"""`Front`: a node's link between its beanstalkd connections and the replicated queue.

In beanstalkd, a reservation lasts only as long as its connection, and an empty tube exists only while
a connection uses it.  The state machine knows nothing of connections.  It has leases instead, which expire unless
they are renewed.  So the node holds one lease for all its connections.  It reserves their jobs under that lease, and
pins their tubes to the lease so that the tubes exist even while they are empty.  If the node dies, the lease expires,
and the jobs return to their tubes.
"""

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

_REQUEST_BYTES: Final = 100  # An estimate of a request's size without a job's body.
_REVOKE_S: Final = 2.0  # The timeout for revoking the lease.  After it, the lease is left to expire.
_RENEWALS_PER_TTL: Final = 3
_DEFAULT_TUBE: Final = "default"  # This tube always exists, so it needs no pin.


class Front:
    """Sends the requests of a node's beanstalkd connections in batches, under one shared lease.

    The lease exists only while it is needed.  It pins the tubes that connections use or watch, which keeps them in
    existence while they are empty.  Pin changes are sent with the next request, so `use` and `watch` cost no commit.

    Args:
        node: a running node.
        group: the group that runs the queue.
        max_job: the maximum size of a job's body, in bytes.
        attempts: the maximum number of reservations of each new job; 0 means no limit.
        ttl_us: the TTL of the lease.

    Attributes:
        id, started, counts: reported by `stats`.  `counts` counts commands, connections, producers and workers.
        using, watching: for each tube, how many connections put into it, and how many reserve from it.
        body_bytes: the total size of the large job bodies that are being received.
        tickets: numbers the `reserve` requests.  All connections share the lease, so only the ticket tells their
            reservations apart.
        waits: runs the queries with which connections wait for a job.
    """

    def __init__(self, node: Node, group: str, max_job: int, attempts: int, ttl_us: int) -> None:
        self.max_job = max_job
        self.attempts = attempts
        self.id = secrets.token_hex(8)
        self.started = time.monotonic()
        self.counts: Counter[str] = Counter()
        self.using: Counter[str] = Counter()
        self.watching: Counter[str] = Counter()
        self.body_bytes = 0
        self.tickets = itertools.count(1)
        self.waits = batching.Waits(node, group)
        self._propose = partial(node.propose, group=group)
        self._writes = batching.Batcher(self._propose, calls.batch, calls.outcome, max_requests=MAX_BATCH)
        self._reads = batching.reads(node, group)
        self._ttl_us = ttl_us
        self._lease = 0  # The id of the lease; 0 while there is none.
        # The tubes to pin to the lease, and to unpin, with the next request.  A pinned tube exists even while empty.
        self._to_pin: set[str] = set()
        self._to_unpin: set[str] = set()
        # `insist` proposes a transition and retries it in the background.  This future is done once the most recently
        # sent of those attempts has ended.
        self._last_insisted: asyncio.Future[None] | None = None

    def lease(self) -> int:
        """Return the id of the node's lease, requesting a new lease if there is none.

        The caller can use the id immediately: transitions are proposed in order, so the `grant` request that creates
        the lease comes before the caller's request.
        """
        if not self._lease:
            self._lease = calls.new_lease_id()
            self._to_pin = {*self.using, *self.watching} - {_DEFAULT_TUBE}
            self._to_unpin = set()
            self.insist({"op": "grant", "lease": self._lease, "ttl": self._ttl_us})
        return self._lease

    def forget(self, lease: int) -> None:
        """Stop using a lease that has expired.  The next request that needs a lease gets a new one."""
        if lease == self._lease:
            self._lease = 0

    def refer(self, users: Counter[str], tube: str, change: int) -> None:
        """Record that a connection starts (`change` is 1) or stops (-1) using or watching a tube.

        `users` is the counter to update: `self.using` or `self.watching`.  A tube must exist, even if it is empty,
        while any connection refers to it.  So the first reference schedules a request that pins the tube to the lease,
        and the removal of the last reference schedules one that unpins it.
        """
        users[tube] += change
        if not users[tube]:
            del users[tube]
        if tube == _DEFAULT_TUBE:
            return
        references = self.using[tube] + self.watching[tube]
        is_first = references == change
        if is_first:
            self._to_pin.add(tube)
        elif not references and tube in self._to_pin:
            self._to_pin.remove(tube)  # The pin was never sent.
        elif not references:
            self._to_unpin.add(tube)

    def _send_pins(self) -> None:
        """Tell the queue which tubes to pin (keep in existence even while empty) under the lease, and which to unpin.

        Unpinning comes first.  A tube is in both sets if its last connection left and another then used it, and such a
        tube must end up pinned.
        """
        if self._to_pin or self._to_unpin:
            lease = self.lease()
            for field, tubes in (("drop", self._to_unpin), ("add", self._to_pin)):
                for part in calls.chunks(list(tubes)):
                    self.insist({"op": "pin", "lease": lease, field: part})
                tubes.clear()

    def submit(self, request: Request, ended: batching.Ended, size: int = 0) -> None:
        """Propose a transition, and call `ended` with its result or error.  `size` is its variable payload in bytes."""
        self._send_pins()
        self._writes.submit(request, partial(_translate, ended), _REQUEST_BYTES + size)

    async def write(self, request: Request) -> Any:
        """Propose a transition, and return its result."""
        self._send_pins()
        return await self._writes.ask(request)

    async def read(self, op: str, **fields: Any) -> Any:
        """Run a query and return its result.

        First wait for the requests that were sent in the background, so that the result reflects earlier `use` commands
        and the cleanup after closed connections.
        """
        self._send_pins()
        if self._last_insisted is not None:
            await asyncio.shield(self._last_insisted)  # Shielded, since other reads may await the same future.
        return await self._reads.ask({"op": op, **fields})

    def insist(self, request: Request) -> None:
        """Propose an idempotent transition in the background.

        It is retried until it is answered, or until the node no longer uses the request's lease.
        """
        if request["lease"] != self._lease:
            return
        loop = asyncio.get_running_loop()
        attempt = loop.create_future()
        self._last_insisted = attempt

        def ended(outcome: Any) -> None:
            attempt.set_result(None)
            if isinstance(outcome, ClusterError):
                loop.call_later(calls.PAUSE_S, self.insist, request)

        self._writes.submit(request, ended, len(repr(request)))

    async def keep_lease(self) -> None:
        """Renew the lease while the node has connections, and revoke it when it has none.  Runs until cancelled."""
        period_s = self._ttl_us / SECOND / _RENEWALS_PER_TTL
        pause_s = period_s
        while True:
            await asyncio.sleep(pause_s)
            pause_s = period_s
            self._send_pins()
            lease = self._lease
            if lease and not self.counts["connections"]:
                await self.revoke()
            elif lease:
                try:
                    is_renewed = await self._propose({"op": "renew", "lease": lease}, timeout=period_s)
                    if not is_renewed:
                        self.forget(lease)
                except RaftplugError:
                    pause_s = calls.PAUSE_S  # Try again soon, before the lease expires.

    async def revoke(self) -> None:
        """Revoke the lease, which releases all jobs reserved under it."""
        lease = self._lease
        self._lease = 0
        if lease:
            with suppress(RaftplugError):
                await self._propose({"op": "revoke", "lease": lease}, timeout=_REVOKE_S)


def _translate(ended: batching.Ended, outcome: Any) -> None:
    """Pass a result or error to `ended`, converting a TransitionFailed into the matching queue exception."""
    ended(calls.translated(outcome) if type(outcome) is TransitionFailed else outcome)
