"""The queue of transactions: the first ticket has the database."""

import time
from dataclasses import dataclass
from typing import Any

LEASE_US = 10_000_000
MAX_TICKETS = 10_000
FIRST_LOCAL = 3 << 61
"""Tickets from here on are views that one replica has opened without a log entry."""


@dataclass
class Ticket:
    """Attributes:
    deadline: the end of its lease.
    single: it is for one call, so other such calls need not wait for it.
    patience: after so many µs of its turn it gives way to a waiting ticket; 0 if it never does.
    """

    deadline: int
    single: bool
    patience: int


class Turns:
    def __init__(self) -> None:
        self.tickets: dict[int, Ticket] = {}
        self.holder = self.since = 0
        self._owners: dict[int, str] = {}  # These two are not replicated.
        self._seen_at = 0.0

    def add(self, id: int, ticket: Ticket, now: int, owner: str = "") -> None:
        self.tickets[id], self._owners[id] = ticket, owner
        if not self.holder:
            self.holder, self.since, self._seen_at = id, now, time.monotonic()

    def remove(self, id: int, now: int) -> None:
        del self.tickets[id], self._owners[id]
        if id == self.holder:
            self.holder, self.since, self._seen_at = next(iter(self.tickets), 0), now, time.monotonic()

    def described(self, id: int) -> dict[str, Any]:
        """A ticket, for people.  Any thread may ask."""
        seconds = round(time.monotonic() - self._seen_at, 1) if id == self.holder else None
        state = "open" if id == self.holder else "waiting"
        return {"id": id, "state": state, "seconds": seconds, "owner": self._owners.get(id) or None}

    def renew(self, id: int, now: int) -> bool:
        if id in self.tickets:
            self.tickets[id].deadline = now + LEASE_US
        return id in self.tickets

    def is_free(self) -> bool:
        return not self.holder or self.tickets[self.holder].single

    def may_commit(self, transition: Any) -> bool:
        """Whether a transition that is not applied yet may change the committed state.  Any thread may ask."""
        match transition:
            case {"op": "renew" | "rollback" | "stage"} | {"op": "execute", "begin": True}:
                return False
            case {"op": "begin"}:
                return bool(transition.get("single"))  # Its call may follow.
            case {"op": "execute", "ticket": int(id)} if id:
                return (ticket := self.tickets.get(id)) is not None and ticket.single
        return True

    def due(self) -> int | None:
        """When the holder's turn ends.  A waiting ticket that has expired is removed when its turn comes."""
        if not self.holder:
            return None
        ticket = self.tickets[self.holder]
        if ticket.patience and len(self.tickets) > 1:
            return min(ticket.deadline, self.since + ticket.patience)
        return ticket.deadline
