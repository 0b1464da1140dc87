"""Passes the turn on from a transaction that has only read, without waiting for the Raft log.

The client tells the leader directly that the transaction has ended.  The next one in the queue can then read at once,
since no commit can come between the two (see `Turns.reader`).  The rollback must still be logged, but only a write has
to wait for that.  So it is postponed briefly, in order to share a commit with the client's next request for a ticket.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from raftplug import Client, Future
from raftplug.errors import RaftplugError
from raftplug.kit.closing import finish_before_close
from raftplug_sqlite.client.leases import LEASE_S
from raftplug_sqlite.results import AHEAD_S

_POSTPONE_S: Final = 0.001
# The tickets whose rollbacks wait, with their futures.  Only the client's thread uses its list.
_postponed: WeakKeyDictionary[Client, list[tuple[int, Future[Any]]]] = WeakKeyDictionary()


def hand_over(client: Client, ticket: int) -> Future[Any]:
    """End a ticket's transaction, and return the future of its rollback."""

    def start(_: object) -> None:
        _postponed.setdefault(client, []).append((ticket, rolled_back))
        if (leader := client._known_leader()) is not None:
            with suppress(RaftplugError):
                client.read_async({"op": "leave", "ticket": ticket}, AHEAD_S, consistency="stale", at=leader)
        client.sleep_async(_POSTPONE_S, then=lambda _: send_rollbacks(client))

    rolled_back: Future[Any] = Future()
    client.sleep_async(0, then=start)
    return finish_before_close(client, rolled_back)


def send_rollbacks(client: Client) -> None:
    """Propose the postponed rollbacks now.  Client's thread only."""
    for ticket, rolled_back in _postponed.pop(client, ()):
        try:
            client.propose_async({"op": "rollback", "ticket": ticket}, LEASE_S).when_done(partial(pass_on, rolled_back))
        except RaftplugError as error:
            rolled_back.set_exception(error)


def pass_on(outcome: Future[Any], done: Future[Any]) -> None:
    """Give `outcome` the result or error of the completed future `done`."""
    if (error := done.exception(0)) is None:
        outcome.set_result(done.result(0))
    else:
        outcome.set_exception(error)
