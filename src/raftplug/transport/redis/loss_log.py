"""Logs lost Redis connections.

A node also logs the transport's problems, but it polls for them, and so misses a connection that is quickly replaced.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

from raftplug.base.ids import Id, is_client
from raftplug.transport.redis.errors import at_server

_logger = logging.getLogger("raftplug")

_REPEAT_S: Final = 10.0  # The same loss is not logged again within this time.
_MAX_LINES: Final = 10  # The maximum number of different losses logged within that time.


class LossLog:
    """Logs why a connection to a server was lost, and when that server is connected again.  Event loop only.

    A process has two connections to a server, which usually fail together.  Repeats are left out, so such a failure
    gets one line, and a server that closes every connection cannot flood the log.

    Args:
        own_id: the id of this node or client.
    """

    def __init__(self, own_id: Id) -> None:
        self._own_id = own_id
        # A server may close an idle client's connection, and a client reports real failures to its caller.
        self._level = logging.INFO if is_client(own_id) else logging.WARNING
        self._logged_at: dict[tuple[str, str], float] = {}  # The recent losses, by address and reason.
        self._down_since: dict[str, float] = {}  # By address, for each logged loss that is not repaired yet.

    def lost(self, address: str, peer: str, reason: str, now: float) -> None:
        """Log a lost connection.  `peer` is the server's IP address and port; empty if `address` says it all."""
        self._logged_at = {loss: at for loss, at in self._logged_at.items() if now - at < _REPEAT_S}
        if (address, reason) in self._logged_at or len(self._logged_at) >= _MAX_LINES:
            return
        self._logged_at[address, reason] = now
        self._down_since.setdefault(address, now)
        self._log(self._level, address, f"lost the connection{peer and f' to {peer}'}: {reason}")

    def connected(self, address: str, peer: str, now: float) -> None:
        """Log a new connection if it replaces one whose loss was logged.  The arguments are as for `lost`."""
        if (since := self._down_since.pop(address, None)) is not None:
            self._log(logging.INFO, address, f"reconnected{peer and f' to {peer}'} after {now - since:.1f} s")

    def _log(self, level: int, address: str, text: str) -> None:
        with suppress(Exception):  # A program's log handler may raise, and would do so on all nodes at once.
            _logger.log(level, "%s: %s", self._own_id, at_server(address, text))
