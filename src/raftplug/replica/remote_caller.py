"""A request of another process, and where its reply goes."""

from __future__ import annotations

from typing import Any

from raftplug.constants import LIMIT, OK, REPLY
from raftplug.core import pack
from raftplug.ids import Id
from raftplug.replica.environment import Send


class RemoteCaller:
    """Waits for one reply.

    Args:
        send: queues an item for another process.
        source: the process that asks.
        nonce: of that process.
        counter: of the request.
    """

    __slots__ = ("_send", "counter", "nonce", "source")

    def __init__(self, send: Send, source: Id, nonce: int, counter: int) -> None:
        self._send = send
        self.source = source
        self.nonce = nonce
        self.counter = counter

    def reply(self, code: int, value: Any) -> None:
        """Send the reply: OK or another code of a REPLY, and its value."""
        self._send(self.source, REPLY, pack([self.nonce, self.counter, code, value]))

    def report_progress(self) -> None:
        """Tell the caller not to retry yet.  Release 892cfac ignores it, since it knows no such counter."""
        if 0 < self.counter < LIMIT:
            self._send(self.source, REPLY, pack([self.nonce, -self.counter, OK, None]))

    def key(self) -> tuple[Id, int, int]:
        """Identifies the request."""
        return self.source, self.nonce, self.counter
