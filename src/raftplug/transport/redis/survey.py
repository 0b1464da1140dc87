"""Detects that DNS or the sentinels now point to another server, even though the old server still answers.

After such a failover, no error closes the old connections.  Processes that kept them could not exchange frames with
processes that have connected since.  So the transport periodically looks up the current servers, which is called a
*survey*.
"""

from __future__ import annotations

import contextlib
from collections import deque

from raftplug.errors import Unavailable
from raftplug.runtime import threads
from raftplug.transport.redis.link import Link
from raftplug.transport.redis.routes import Endpoint, Route


class Survey:
    """Periodically looks up the current servers with `Route.survey`.

    The lookup blocks, so it runs in a short-lived thread.  Only one lookup runs at a time.
    """

    def __init__(self, route: Route) -> None:
        self._route = route
        self._results: deque[set[Endpoint]] = deque()  # The lookup thread appends its result here.
        self._began_at = float("-inf")
        self._is_running = False

    def outdated(self, links: list[Link], now: float) -> list[Link]:
        """Return the links to servers that the latest lookup no longer lists, or start the next lookup if it is due."""
        if not self._results:
            self._start_if_due(links, now)
            return []
        self._is_running = False
        self._route.apply_survey(self._results.popleft())
        # Skip connections opened after the lookup began, since they may be more current than its result.
        older = (link for link in links if link.opened_at <= self._began_at)
        return [link for link in older if link.wire is not None and self._route.is_outdated(link.wire.peer)]

    def _start_if_due(self, links: list[Link], now: float) -> None:
        period_s = self._route.survey_s
        is_due = period_s and not self._is_running and now - self._began_at >= period_s
        if is_due and any(link.wire for link in links):
            self._began_at = now
            with contextlib.suppress(Unavailable):  # Skip this lookup if no thread can be started.
                threads.start("raftplug-connect-survey", self._run)
                self._is_running = True

    def _run(self) -> None:
        try:
            self._results.append(self._route.survey())
        except Exception:  # An empty result leaves the current connections in place.
            self._results.append(set())
