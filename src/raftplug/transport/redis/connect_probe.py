"""Checks whether the server still accepts new connections, so that a node can report that clients are locked out.

A server refuses new connections when it reaches its client limit, or when the password has changed.  A node's existing
connections keep working, so without this probe it would look healthy while no new client can reach it.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import Final

from raftplug.errors import Unavailable
from raftplug.problems import Problem
from raftplug.runtime import threads
from raftplug.transport.redis.errors import Lost, at_server, is_denied
from raftplug.transport.redis.routes import Route

_INTERVAL_S: Final = 15.0
_RETRY_S: Final = 2.0  # Retry sooner after a refusal, so that the problem clears soon after it is fixed.


class ConnectProbe:
    """Periodically opens and closes a test connection.  Connecting blocks, so it runs in a background thread."""

    def __init__(self, route: Route) -> None:
        self._route = route
        self._problems: list[str] = []  # The thread replaces this list instead of mutating it.
        self._thread: threading.Thread | None = None
        self._probe_at = time.monotonic() + _INTERVAL_S
        self._closed = False

    def problems(self, address: str) -> list[str]:
        """Return why the last probe failed, if it did, and start the next one if it is due.  It does not block."""
        is_probing = self._thread is not None and self._thread.is_alive()
        if time.monotonic() >= self._probe_at and not is_probing:
            self._probe_at = time.monotonic() + _INTERVAL_S
            with suppress(Unavailable):  # Skip this probe if no thread can be started.
                self._thread = threads.start("raftplug-entrance", self._probe_until_admitted, address)
        return list(self._problems)

    def close(self) -> None:
        """Make the thread exit after its current attempt."""
        self._closed = True

    def _probe_until_admitted(self, address: str) -> None:
        while not self._closed:
            reason = self._refusal(address)
            if reason is None:
                self._problems = []
                return
            self._problems = [Problem("connections_refused", at_server(address, f"for new clients, {reason}"))]
            time.sleep(_RETRY_S)

    def _refusal(self, address: str) -> str | None:
        """Try to connect.  Returns the reason for the failure, or None if the server accepts the connection."""
        try:
            self._route.ping(address)
        except Lost as error:
            if not is_denied(str(error)):  # If the ACL merely forbids PING, the connection was accepted.
                return str(error)
        return None
