"""Takes the ticket for a DB-API transaction that starts by reading.

Such a transaction prefers the turn to write, since it may write later.  But it can also do with a view, so it never
waits long for other transactions or for the Raft log.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftplug import Client
from raftplug.errors import QueryFailed, RaftplugError, Unavailable
from raftplug.facade import Steps
from raftplug.outcomes import executed_as
from raftplug_sqlite.client.pages import Pages
from raftplug_sqlite.client.requests import Requests
from raftplug_sqlite.client.tickets import Tickets, owner
from raftplug_sqlite.errors import exception_of
from raftplug_sqlite.results import FIRST_LOCAL, Result, failure

_READER_WAITS_S = 5.0
_LOG_WAITS_S = 0.05


@dataclass
class FirstQuery:
    """A transaction's first query, and its result if the node has answered it in place of a poll for the turn."""

    query: Result
    result: Result | None = None


class ReadTickets:
    """Takes the turn or a view for the reading transactions of one connection."""

    def __init__(self, client: Client, requests: Requests, tickets: Tickets, pages: Pages) -> None:
        self._client, self._requests, self._tickets, self._pages = client, requests, tickets, pages
        # The last request for a transaction id that was so slow in the Raft log that the connection stopped waiting,
        # and opened a view on a single replica instead.
        self._overtaken: Any = None

    def take(self, is_view: bool, patience_s: float, first: FirstQuery | None) -> Steps[tuple[int, bool]]:
        """Register a transaction that starts by reading.  Return its id, and whether it got a view instead of the turn.

        If `is_view` is set, ask for a view.  Otherwise ask for the turn to write, and fall back to a view if the turn
        does not come soon.  The transaction keeps the turn for `patience_s` seconds if another one is waiting.
        """
        if self._client.is_read_only:
            if ticket := (yield self._requests.read({"op": "view", "always": True}, "linearizable"))["ticket"]:
                return ticket, True
            raise exception_of(failure("Busy", "database is locked: too many transactions are open"))
        if not (is_view or self._tickets.is_behind_own_writer()):
            with suppress(sqlite3.OperationalError):
                ticket = yield from self._take_turn(patience_s, first)
                return ticket, ticket >= FIRST_LOCAL
        elif self._overtaken is not None and not self._overtaken.done() and (local := (yield from self._local_view())):
            return local["ticket"], True
        begin = {"op": "begin", "view": True}
        answer = yield from self._tickets.take(begin, wait=partial(self._await_ticket, _LOG_WAITS_S))
        yield from self._tickets.renew_if_due(answer["ticket"], self._requests.deadline(_READER_WAITS_S))
        return answer["ticket"], True

    def _take_turn(self, patience_s: float, first: FirstQuery | None) -> Steps[int]:
        """Queue for the turn, and return the ticket.  If the transaction must wait, `first` is sent ahead."""
        deadline = self._requests.deadline(_READER_WAITS_S)
        begin = {"op": "begin", "patience": int(patience_s * 1e6), "owner": owner()}
        # A failure here counts as not executed: a ticket stores no data, and expires if the response is lost.
        with executed_as(False):
            answer = yield from self._tickets.take(begin, wait=partial(self._await_ticket, _READER_WAITS_S))
            if first and not answer["ready"]:
                answer["ready"] = yield from self._send_ahead(first, answer["ticket"])
            return (yield from self._tickets.await_turn(answer, deadline, is_writer=False))

    def _send_ahead(self, first: FirstQuery, ticket: int) -> Steps[bool]:
        """Send a query that the leader holds until `ticket` has the turn.  Return whether its result has come soon.

        The request names its node.  Otherwise it would count as a read in flight, for which the client holds back
        further reads, including those of the transaction that has the turn.
        """
        if (leader := self._client._known_leader()) is None:
            return False
        with suppress(RaftplugError):  # The caller then polls for the turn, and sends the query again.
            first.result = yield from self._pages.ask_without_quorum(first.query | {"ticket": ticket}, leader)
        return first.result is not None

    def _await_ticket(self, seconds: float, future: Any) -> Steps[Result]:
        """Wait for `future`, the response to a transition that begins a transaction, and return the response.

        The transition can be stuck in the Raft log behind a long-running statement.  A transaction that starts by
        reading need not wait for that.  After `seconds`, it asks a single replica for a view, which needs no log entry.
        If it gets that view first, it gives up the original request.
        """
        while not future.done():
            if (yield from self._requests.ends_within(future, seconds)):
                break
            if answer := (yield from self._local_view()):
                if future.done():
                    self._tickets.abandon(answer["ticket"])
                    break
                self._tickets.forgo(future)
                self._overtaken = future
                return answer
            seconds *= 2
        return (yield future)  # type: ignore[no-any-return]

    def _local_view(self) -> Steps[Result | None]:
        """Ask one replica to open a view without a log entry.  Return its response, or None if it opens no view.

        A replica declines unless it is busy with a statement.  None is also returned if the request fails, as during an
        outage.  The caller then keeps waiting to begin its transaction through the Raft log.
        """
        with suppress(QueryFailed, Unavailable):
            answer: Result = yield self._requests.read({"op": "view"}, "linearizable")
            return answer if answer["ticket"] else None
        return None
