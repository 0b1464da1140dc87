"""Asks every node of a group for its status."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from raftplug.base.ids import Id
from raftplug.base.operations import ShowStatus
from raftplug.client.status.groups import is_pending
from raftplug.client.status.merge import is_heard, members_in, merge_status
from raftplug.core import Future, Requester
from raftplug.core.error_texts import unanswered
from raftplug.errors import PermissionDenied, RaftplugError, Unavailable


class StatusRequest:
    """A status request in progress: asks every node once per election timeout, and merges the responses.

    The request ends when every node has responded, or at the deadline.  If no node hears from the nodes that have not
    responded, it ends two election timeouts after the last new response.  A node with many groups is asked again
    immediately, until its group summary is ready.

    Args:
        group: the group's name.
        future: gets the merged status report, or Unavailable.
        deadline: the time on the event loop's clock at which the request ends, in microseconds.
        timeout_us: the election timeout, in microseconds.
        empty: returns the nodes that run on a new data directory, and so cannot respond.
    """

    def __init__(
        self, group: str, future: Future, deadline: int, timeout_us: int, empty: Callable[[], set[Id]] = set
    ) -> None:
        """Set up the request; the class docstring describes the arguments.  Nothing is sent until `step`."""
        self.future = future
        self._empty = empty
        self._group = group
        self._deadline = deadline
        self._timeout_us = timeout_us
        self._rows: dict[Id, dict[str, Any]] = {}
        self._silent: set[Id] = set()  # The nodes that were asked and have not answered.
        self._asked_at: dict[Id, int] = {}
        # The nodes to ask again immediately, because they had not finished summarizing their groups.
        self._unfinished: set[Id] = set()
        self._heard = False
        self._give_up_at = deadline
        # When to tell the nodes that a response is late; 0 once that time has passed.  Idle nodes exchange few
        # heartbeats, so without this prompt they would keep reporting an unresponsive peer as reachable.
        self._late_at: int | None = None

    def due(self) -> int:
        """Return the time, in microseconds, when `step` must next be called."""
        if self._unfinished:
            return 0
        again = min(self._asked_at.values(), default=self._deadline) + self._timeout_us
        return min(
            self._late_at or self._deadline,
            self._deadline,
            again,
            self._deadline if self._has_hope() else self._give_up_at,
        )

    def step(
        self,
        now: int,
        nodes: Sequence[Id],
        requester: Requester,
        explain: Callable[[], str],
        ages_ms: Callable[[], Mapping[Id, float]],
        problems: Callable[[], list[str]],
    ) -> None:
        """Send the requests that are due, and complete the future once there is no response left to wait for.

        Args:
            now: the current time, in microseconds.
            nodes: the ids of the nodes that have a discovery record.
            requester: sends the requests.
            explain: returns why no node was found.
            ages_ms: returns the age of each node's discovery record.
            problems: returns the problems of the client's transport.
        """
        if self.future.done():
            return
        voters = [id for row in self._rows.values() for id in members_in(row, "voters")]
        wanted = dict.fromkeys([*nodes, *voters])
        self._asked_at = {id: at for id, at in self._asked_at.items() if id in wanted}
        for id in wanted:
            if id not in self._rows:
                self._silent.add(id)
            if id in self._unfinished or now - self._asked_at.get(id, now - self._timeout_us) >= self._timeout_us:
                # Nodes that have responded are asked again too, since they may by now have heard from a node that has
                # not responded.
                self._asked_at[id] = now
                self._ask(id, requester)
        self._unfinished.clear()
        if self._late_at is None and self._silent:
            self._late_at = now + self._timeout_us // 5
        elif self._late_at and now >= self._late_at:
            self._late_at = 0
            if self._has_hope() and requester.on_late is not None:
                requester.on_late()
        if self._heard:
            self._heard = False
            self._give_up_at = min(self._deadline, now + 2 * self._timeout_us)
        if self._is_over(now):
            if self._rows or self._silent:
                merged = merge_status(self._group, self._rows, self._silent, ages_ms(), problems(), self._empty())
                self.future.set_result(merged)
            else:
                reason = explain()
                self.future.set_exception(unanswered(Unavailable(reason), reason))

    def abandon(self, error: RaftplugError) -> None:
        """Fail the request with `error`, unless it has already completed."""
        if not self.future.done():
            self.future.set_exception(error)

    def _is_over(self, now: int) -> bool:
        if now >= self._deadline:
            return True
        return bool(self._rows) and (not self._silent or now >= self._give_up_at) and not self._has_hope()

    def _has_hope(self) -> bool:
        """Return whether waiting longer may improve the report.

        That is so if a node has not responded yet, but is alive because another node hears from it.  It is also so if a
        node has responded, but had not finished summarizing its groups.
        """
        awaited = self._silent - self._empty()
        return any(is_heard(self._rows, id) for id in awaited) or any(map(is_pending, self._rows.values()))

    def _ask(self, id: Id, requester: Requester) -> None:
        """Send a status request to the node `id`, and store its response when it arrives.

        If the node has not finished summarizing its groups ("overview"), its previous summary is used.  If there is
        none, the node is asked again.  A PermissionDenied response fails the whole status request.
        """
        answer = Future()

        def heard(_: Future) -> None:
            if isinstance(error := answer.exception(0), PermissionDenied):
                self.abandon(error)
            elif error is None:
                row = answer.result(0)
                if isinstance(row, dict) and row.get("id") == id and isinstance(row.get("leader"), int | str | None):
                    self._heard = self._heard or id not in self._rows
                    if is_pending(row):
                        row["overview"] = self._rows.get(id, {}).get("overview")  # Fall back to an earlier summary.
                    if is_pending(row):
                        self._unfinished.add(id)
                    self._rows[id] = row
                    self._silent.discard(id)

        answer.when_done(heard)
        requester.ask(ShowStatus(), answer, self._deadline, to=id)
