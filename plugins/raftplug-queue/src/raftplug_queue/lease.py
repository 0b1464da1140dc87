"""The lease under which a client reserves jobs.  If the client stops renewing it, the jobs return to the queue."""

from __future__ import annotations

import itertools
from weakref import WeakKeyDictionary

from raftplug import Client
from raftplug.facade import Steps
from raftplug.kit.keepalive import Hold, Keepalive, clock, keepalive
from raftplug_queue.calls import chunks, new_lease_id, proposed
from raftplug_queue.machine.requests import SECOND


class Lease(Hold):
    """A client's lease, which is renewed until the group reports that it has expired.

    The client does not give up at a local deadline: logged time stops during an outage, so the lease can survive a
    long one.

    Attributes:
        tickets: yields the tickets, which are the numbers that identify this lease's `reserve` requests.
        touches: periodically restarts the time to run of reserved jobs.  The id of each `Hold` in it is a ticket.
        is_refused: whether a request was refused because the lease had expired.
    """

    def __init__(self, client: Client, ttl: float) -> None:
        super().__init__(new_lease_id(), ttl)
        self.tickets = itertools.count(1)
        self.touches = Keepalive(client, self._touch)
        self.is_refused = False

    def has_ended(self) -> bool:
        """Return whether the lease is known to have expired, or was inherited from a parent process by a fork."""
        return self.is_refused or self.lost.done() or self.is_inherited()

    def _touch(self, client: Client, tickets: list[int], timeout: float) -> Steps[list[int]]:
        requests = [{"op": "touch", "lease": self.id, "tickets": part} for part in chunks(tickets)]
        ended = []
        for future in [client.propose_async(request, timeout) for request in requests]:
            ended += yield future
        return ended


def _renew(client: Client, ids: list[int], timeout: float) -> Steps[list[int]]:
    ended = []
    for id in ids:
        if not (yield client.propose_async({"op": "renew", "lease": id}, timeout)):
            ended.append(id)
    return ended


_leases: WeakKeyDictionary[Client, dict[int, Lease]] = WeakKeyDictionary()


def lease_of(client: Client, ttl_us: int, timeout: float | None) -> Steps[Lease]:
    """Return the client's lease with this TTL.  If it has none, or the lease has ended, request a new one."""
    known = _leases.setdefault(client, {})
    if ttl_us not in known or known[ttl_us].has_ended():
        lease, sent = Lease(client, ttl_us / SECOND), clock(client)
        yield from proposed(client, {"op": "grant", "lease": lease.id, "ttl": ttl_us}, timeout)
        # If a concurrent call has stored a lease in the meantime, use that lease and let ours expire.
        if ttl_us not in known or known[ttl_us].has_ended():
            try:
                keepalive(client, _renew).add(lease, sent)
                known[ttl_us] = lease
            except BaseException:
                keepalive(client, _renew).remove(lease)
                raise
    return known[ttl_us]
