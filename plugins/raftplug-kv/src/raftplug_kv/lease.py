"""`Lease`: the client-side handle of a lease, and its automatic renewal."""

from __future__ import annotations

from typing import Final
from weakref import WeakSet

from raftplug import Client, Future
from raftplug.errors import TooLarge, TransitionFailed
from raftplug.facade import Steps
from raftplug.kit.keepalive import Hold, Keepalive, clock, keepalive

MAX_RENEWALS: Final = 200
"""The most leases that one transition renews.  Thousands would trigger the warning about a slow state machine."""


class Lease:
    """A lease on keys.

    The client renews the lease until it is stopped, revoked or lost, even if this object is discarded.

    Attributes:
        id: the lease id.
        ttl: the time to live, in seconds.
        lost: a future that completes if the lease is lost while it is being renewed: another client revoked it, no
            renewal succeeded for 90 % of its TTL, or its client was closed.  Renewal then stops; grant a new lease.
    """

    def __init__(self, id: int, ttl: int) -> None:
        self.id = id
        self.ttl = ttl
        self._hold = Hold(id, ttl)
        self._keepalive: Keepalive | None = None
        self._clients: WeakSet[Client] = WeakSet()
        self.lost: Future[None] = self._hold.lost

    def __repr__(self) -> str:
        state = "lost" if self.lost.done() else "not renewed" if self._keepalive is None else "renewed"
        return f"<Lease {self.id}, ttl {self.ttl} s, {state}>"

    def used_with(self, client: Client) -> None:
        """Check that a client may act on this lease.

        Raises:
            InvalidArgument: a forked child inherited both the lease and the client, and would revoke or renew its
                parent's lease.
        """
        if client in self._clients:
            self._hold.require_own("this lease")
        elif not self._hold.is_inherited():
            self._clients.add(client)

    def keep(self, client: Client, sent: float | None = None) -> None:
        """Start renewing the lease automatically.

        `sent` is the time, on the client's clock, just before the last renewal was sent.  If it is None, a renewal is
        due immediately.
        """
        self.used_with(client)
        self.stop()
        if not self.lost.done():
            self._keepalive = keepalive(client, _renew)
            self._keepalive.keep(self._hold, clock(client) - self.ttl / 3 if sent is None else sent)

    def stop(self) -> None:
        """Stop renewing the lease, so that it expires after its TTL."""
        if (kept := self._keepalive) is not None:
            kept.remove(self._hold)
        self._keepalive = None

    def renew(self, client: Client) -> None:
        """Send an extra renewal without waiting for it, unless the lease is stopped or lost."""
        self.used_with(client)
        if self._keepalive is not None and not self.lost.done():
            next(_renew_singly(client, [self.id], self.ttl / 3))


def stop_renewing(client: Client, id: int) -> None:
    """Stop renewing the lease with this id, if the client is renewing it."""
    kept = keepalive(client, _renew)
    if type(id) is int and (hold := kept.find(id)):
        kept.remove(hold)


def _renew(client: Client, ids: list[int], timeout: float) -> Steps[list[int]]:
    """Renew leases, and return the ids of those that have expired.

    Renewals are combined into few log entries, so that they do not delay other writers.
    """
    if len(ids) == 1:
        return (yield from _renew_singly(client, ids, timeout))
    parts = [ids[start : start + MAX_RENEWALS] for start in range(0, len(ids), MAX_RENEWALS)]
    renewals = [client.propose_async({"op": "lease_keepalive_all", "ids": part}, timeout) for part in parts]
    expired = []
    for part, renewal in zip(parts, renewals, strict=True):
        yield _end_of(renewal)
        try:
            expired += [id for id, ttl in zip(part, renewal.result(0)["ttls"], strict=True) if not ttl]
        # A small max_transition_bytes may not fit the request.  Or the group is still below state machine version 3,
        # and the leases would expire while waiting for it to advance.
        except (TransitionFailed, TooLarge):
            expired += yield from _renew_singly(client, part, timeout)
    return expired


def _end_of(future: Future) -> Future[None]:
    """Return a future that succeeds when `future` completes, even if `future` fails.

    The lease renewer (`Keepalive`) does not resume a generator after a future that the generator yielded has failed.  A
    generator that wants to handle the error itself therefore yields this future instead.
    """
    ended: Future[None] = Future()
    future.when_done(lambda _: ended.set_result(None))
    return ended


def _renew_singly(client: Client, ids: list[int], timeout: float) -> Steps[list[int]]:
    expired = []
    for future in [client.propose_async({"op": "lease_keepalive", "id": id}, timeout) for id in ids]:
        answer = yield future
        if not answer["ttl"]:
            expired.append(answer["id"])
    return expired
