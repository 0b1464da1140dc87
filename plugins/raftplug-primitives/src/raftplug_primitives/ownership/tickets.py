"""The client-side state of a ticket: one acquisition of a lock or other resource, with a lease that must be renewed."""

from __future__ import annotations

import os
from typing import Any, Final

from raftplug import Client
from raftplug.facade import Steps
from raftplug.kit.keepalive import Hold
from raftplug_primitives.ownership.callers import Owner, caller

_ID_BYTES: Final = 9  # The encoded size of a ticket id.


def new_ticket() -> int:
    """Return a random ticket id.  The client chooses it, so it can withdraw a ticket whose request got no reply."""
    return int.from_bytes(os.urandom(8)) >> 1


class Ticket(Hold):
    """One acquisition of a resource: a place in its wait queue.

    Attributes:
        item: the queue item that the ticket holds, if any.
        may_expire: whether expiry is intended: the ticket is not renewed, and no `with` block or job relies on it.
        owner: the task that executed the request, or for a blocking object the thread.
        principal: the thread or task that asked for the ticket.
        is_abandoned: whether the ticket was lost, and its `principal` has ended or has called `acquire` again.
        is_for_block: whether a `with` block has requested the ticket, and will release it.
    """

    __slots__ = ("is_abandoned", "is_for_block", "item", "may_expire", "owner", "principal")

    def __init__(self, ttl: float, owner: Owner) -> None:
        super().__init__(new_ticket(), ttl)
        self.item: Any = None
        self.may_expire = False
        self.owner = owner
        self.principal = caller()
        self.is_abandoned = False
        self.is_for_block = False

    def report_loss(self) -> None:
        """Log a warning that the ticket's lease is lost, unless it was meant to expire (`renew=False`) and has."""
        if not (self.may_expire and self._clock() >= self.deadline):
            super().report_loss()


def first_to_end(tickets: list[Ticket]) -> Ticket | None:
    """Return the ticket that a caller without a part in any of `tickets` ends: the oldest, lost ones first.

    The tickets of `with` blocks come last, because a release from outside is meant for a ticket that was handed on.
    """
    own = [each for each in tickets if not each.is_inherited()]
    return min(own, key=lambda each: (each.is_for_block, each.is_held(), each.token), default=None)


def renew_tickets(client: Client, ids: list[int], timeout: float) -> Steps[list[int]]:
    """Renew tickets, batched into few transitions.  Returns the ids of the tickets that have ended."""
    step = max(1, client.settings.max_transition_bytes // 2 // _ID_BYTES)
    parts = [ids[start : start + step] for start in range(0, len(ids), step)]
    ended: list[int] = []
    for renewal in [client.propose_async({"op": "renew", "tickets": part}, timeout) for part in parts]:
        ended += yield renewal
    return ended
