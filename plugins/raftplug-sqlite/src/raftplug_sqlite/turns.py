"""The queue of the transactions that want to write.  It is part of the replicated state.

SQLite has one writer at a time.  So a client that begins a transaction gets a *ticket*, and waits until that is the
first in the queue: the *holder*, which has the *turn*.  A client may crash, so a ticket is a lease that it must renew.
All times are those of the log, in µs, so every replica ends a turn at the same entry.
"""

import time
from dataclasses import dataclass
from typing import Any

LEASE_US = 10_000_000
MAX_TICKETS = 10_000
FIRST_LOCAL = 3 << 61
"""Tickets from here on are views that one replica has opened without a log entry."""


@dataclass
class Ticket:
    """A transaction's place in the queue.  Snapshots store the fields in this order.

    Attributes:
        deadline: the end of its lease.
        single: whether it is for one call, and so has no open transaction that other calls would have to wait for.
        patience: after so many µs of its turn it gives way to a waiting ticket; 0 if it never does.  That is for a
            transaction that has only read so far.
    """

    deadline: int
    single: bool
    patience: int


class Turns:
    """The tickets of one replica.

    Attributes:
        tickets: by id, in the order of the queue.
        holder: the id of the first ticket; 0 if there is none.
        since: when its turn began.
    """

    def __init__(self) -> None:
        self.tickets: dict[int, Ticket] = {}
        self.holder = 0
        self.since = 0
        # These two serve only `described`, and are not replicated.
        self._owners: dict[int, str] = {}
        self._since_monotonic_s = 0.0

    def add(self, id: int, ticket: Ticket, now: int, owner: str = "") -> None:
        """Append a ticket to the queue.  `owner` describes its client to an operator."""
        self.tickets[id] = ticket
        self._owners[id] = owner
        if not self.holder:
            self._give_turn(id, now)

    def remove(self, id: int, now: int) -> None:
        """Remove a ticket.  If it had the turn, the next one gets it."""
        del self.tickets[id]
        del self._owners[id]
        if id == self.holder:
            self._give_turn(next(iter(self.tickets), 0), now)

    def _give_turn(self, id: int, now: int) -> None:
        self._since_monotonic_s = time.monotonic()  # First, so that no other thread sees the previous holder's time.
        self.holder = id
        self.since = now

    def described(self, id: int) -> dict[str, Any]:
        """Describe a ticket for an operator.  Any thread may call this."""
        seconds = round(time.monotonic() - self._since_monotonic_s, 1) if id == self.holder else None
        state = "open" if id == self.holder else "waiting"
        return {"id": id, "state": state, "seconds": seconds, "owner": self._owners.get(id) or None}

    def renew(self, id: int, now: int) -> bool:
        """Extend the lease of a ticket.  Return False if the ticket is gone."""
        if id in self.tickets:
            self.tickets[id].deadline = now + LEASE_US
        return id in self.tickets

    def is_free(self) -> bool:
        """Return whether a call without a ticket may run now, because no transaction is open."""
        return not self.holder or self.tickets[self.holder].single

    def may_commit(self, transition: Any) -> bool:
        """Return whether a transition that is not applied yet may change the committed state.

        A read need not wait for one that cannot.  Any thread may call this.
        """
        match transition:
            case {"op": "renew" | "rollback" | "stage"} | {"op": "execute", "begin": True}:
                return False
            case {"op": "begin"}:
                return bool(transition.get("single"))  # Its call may follow.
            case {"op": "execute", "ticket": int(id)} if id:
                ticket = self.tickets.get(id)
                return ticket is not None and ticket.single  # Otherwise the call stays in the open transaction.
        return True

    def due(self) -> int | None:
        """Return when the holder's turn ends.  A waiting ticket that has expired is removed when its turn comes."""
        if not self.holder:
            return None
        ticket = self.tickets[self.holder]
        if ticket.patience and len(self.tickets) > 1:
            return min(ticket.deadline, self.since + ticket.patience)
        return ticket.deadline
