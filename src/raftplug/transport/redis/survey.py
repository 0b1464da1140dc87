"""Notices that DNS or the sentinels name another server, although the old one still answers.

After such a failover no error ends the old connections.  Processes that kept them would exchange no frames with those
that have connected since.  So the transport periodically asks which servers there are now, which is called a *survey*.
"""

from __future__ import annotations

import contextlib
from collections import deque

from raftplug._util import threads
from raftplug.errors import Unavailable
from raftplug.transport.redis.link import Link
from raftplug.transport.redis.routes import Endpoint, Route


class Survey:
    """Runs `Route.survey` periodically.  That blocks, so it runs in a short-lived thread, one at a time."""

    def __init__(self, route: Route) -> None:
        self._route = route
        self._results: deque[set[Endpoint]] = deque()  # From the thread.
        self._began_at = float("-inf")
        self._is_running = False

    def outdated(self, links: list[Link], now: float) -> list[Link]:
        """Return the links whose server is no longer named, and start the next survey if it is due."""
        if not self._results:
            self._start_if_due(links, now)
            return []
        self._is_running = False
        self._route.apply_survey(self._results.popleft())
        # A connection that was opened during the survey may reflect a newer state than the result does.
        older = (link for link in links if link.opened_at <= self._began_at)
        return [link for link in older if link.wire is not None and self._route.is_outdated(link.wire.peer)]

    def _start_if_due(self, links: list[Link], now: float) -> None:
        period_s = self._route.survey_s
        is_due = period_s and not self._is_running and now - self._began_at >= period_s
        if is_due and any(link.wire for link in links):
            self._began_at = now
            with contextlib.suppress(Unavailable):  # Without a thread, this survey is skipped.
                threads.start("raftplug-connect-survey", self._run)
                self._is_running = True

    def _run(self) -> None:
        try:
            self._results.append(self._route.survey())
        except Exception:  # Without an answer the present connections stay.
            self._results.append(set())
