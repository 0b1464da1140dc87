"""Notices that DNS or the sentinels name another server, although the old one still answers."""

from __future__ import annotations

import contextlib
from collections import deque

from raftplug._util import threads
from raftplug.errors import Unavailable
from raftplug.transport.redis.connection import Place, Route
from raftplug.transport.redis.link import Link


class Survey:
    """Runs `Route.survey` periodically in a short thread, one at a time."""

    def __init__(self, route: Route) -> None:
        self._route = route
        self._results: deque[set[Place]] = deque()
        self._began_at = float("-inf")
        self._is_running = False

    def outdated(self, links: list[Link], now: float) -> list[Link]:
        """Return the links whose server is no longer named, and start the next survey if it is due."""
        route = self._route
        if self._results:
            self._is_running = False
            route.learn(self._results.popleft())
            older = (link for link in links if link.opened_at <= self._began_at)
            return [link for link in older if link.wire is not None and route.is_outdated(link.wire.peer)]
        is_due = route.survey_s and not self._is_running and now - self._began_at >= route.survey_s
        if is_due and any(link.wire for link in links):
            self._began_at = now
            with contextlib.suppress(Unavailable):
                threads.start("raftplug-connect-survey", self._run)
                self._is_running = True
        return []

    def _run(self) -> None:
        try:
            self._results.append(self._route.survey())
        except Exception:  # Without an answer the present connections stay.
            self._results.append(set())
