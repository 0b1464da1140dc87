"""Keeps the `Lease` objects of a process from relying on a lease that another of them has shortened or released."""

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
    """What one call knows of a lease.  Times are `clock` readings.

    Attributes:
        client: the client that makes the call.
        lease: the group and the ticket.
        end: until when the lease lasts if this call is the last to be executed.
        deadline: the same, whichever call of this process is the last.
        is_pending: whether the call is under way.
    """

    client: Client
    lease: tuple[str, int]
    end: float
    deadline: float
    is_pending: bool = True


# No mutex, because a signal handler or a forked child may use a lease: each change is one atomic operation.
_buckets: dict[int, set[weakref.ref[Claim]]] = {}
_BUCKETS: Final = 1024  # Unlike a set for each lease, these never have to be removed.
on_fork(_buckets.clear)


def _in_different_clusters(first: Client, second: Client) -> bool:
    """Whether that is certain.  In doubt the lease counts as shared, which can only shorten a claim."""
    ids = {getattr(client, "cluster_id", None) for client in (first, second)}  # A stand-in may have none.
    return len(ids) == 2 and None not in ids


@contextmanager
def changing(client: Client, ticket: int, end: float) -> Iterator[Claim]:
    """Enclose a call that lets a lease end at `end`.  No other claim on it lasts longer from now on."""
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
            if other.is_pending and claim.deadline > other.end:  # Either call may be executed first.
                claim.deadline = other.end
        yield claim
    finally:
        claim.is_pending = False
