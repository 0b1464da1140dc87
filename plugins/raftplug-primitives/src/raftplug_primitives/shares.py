"""Keeps a `Lease` object from relying on a lease that another object in the process has shortened or released."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from raftplug import Client
from raftplug.kit.forks import on_fork


@dataclass(eq=False)
class Claim:
    """What one call to obtain or release a lease knows about the lease's expiry.  Times are `clock` readings.

    Attributes:
        client: the client that makes the call.
        lease: identifies the lease by group name and ticket id.
        end: the time until which the lease lasts if this call is the last to be executed.
        deadline: the time until which the lease lasts no matter which of this process's calls is executed last.
        is_pending: whether the call is still in progress.
    """

    client: Client
    lease: tuple[str, int]
    end: float
    deadline: float
    is_pending: bool = True


# There is no mutex, because a signal handler or a forked child may use a lease.  Each change is one atomic operation.
_buckets: dict[int, set[weakref.ref[Claim]]] = {}
_BUCKETS: Final = 1024  # A fixed number of buckets never needs cleanup, unlike one set per lease.
on_fork(_buckets.clear)


def _in_different_clusters(first: Client, second: Client) -> bool:
    """Whether two clients are known to use different clusters.

    When in doubt, return False, so that their leases of the same name and holder are treated as one lease.  That is
    safe, because it can only make a `Lease` object assume an earlier expiry.
    """
    ids = {first.cluster_id, second.cluster_id}
    return len(ids) == 2 and None not in ids


@contextmanager
def changing(client: Client, ticket: int, end: float) -> Iterator[Claim]:
    """Wrap a request that obtains, renews or releases a lease, and yield a `Claim` on the lease.

    The claim's `deadline` says how long the caller may rely on the lease.  Other `Lease` objects in this process may
    share the lease, and this request may shorten it.  So the deadlines of their claims are lowered to at most `end`.

    Args:
        client: the client that sends the request.
        ticket: the lease's id in the state machine.
        end: the clock time until which the lease lasts after this request; minus infinity for a release.
    """
    lease = (client.group, ticket)
    claim = Claim(client, lease, end, end)
    claims = _buckets.setdefault(hash(lease) % _BUCKETS, set())
    try:
        claims.add(weakref.ref(claim, claims.discard))
        for reference in claims.copy():
            other = reference()
            if other is None or other.lease != lease or _in_different_clusters(client, other.client):
                continue
            if other.deadline > end:
                other.deadline = end
            # If another request is in flight, the two may be executed in either order, so assume the earlier expiry.
            if other.is_pending and claim.deadline > other.end:
                claim.deadline = other.end
        yield claim
    finally:
        claim.is_pending = False
