"""Notices of the commit index, sent to followers unless an append carries it first.

Like the rules this is written in Cython's pure-Python mode, and both cores have it.
"""

from collections.abc import Callable
from typing import Any, Final

from raftplug._base.constants import NEVER
from raftplug.core import _cy as cython
from raftplug.core import error_texts as refusals

if not cython.compiled:
    from raftplug.core.log import Message

_A_HEARTBEAT: Final = 20


@cython.final
@cython.cclass
class Notices:
    """Holds back notices, since the next append carries the commit index, too.  The loop's thread calls all of it.

    Only a follower's stale reads wait for them: a linearizable read there brings a round of its own.

    Args:
        heartbeat_us: a notice waits for a twentieth of it.
        send: queues an item for another process.

    Attributes:
        waiting: the notices, by peer.
        due_at: when they are sent, µs.
    """

    due_at: cython.longlong = cython.declare(cython.longlong, visibility="readonly")
    _wait_us: cython.longlong
    _send: Any
    waiting: dict[Any, Any] = cython.declare(dict, visibility="readonly")

    def __init__(self, heartbeat_us: cython.longlong, send: Callable[[Any, int, bytes], None]) -> None:
        self.due_at = NEVER
        self._wait_us = heartbeat_us // _A_HEARTBEAT
        self._send = send
        self.waiting = {}

    def __reduce__(self) -> Any:
        raise refusals.copied(self)

    @cython.ccall
    def hold(self, message: Message, now: cython.longlong) -> None:
        """Hold an APPEND that is a notice; the newest one for each peer counts.  `now` is in µs."""
        self.waiting[message.peer] = message
        self.due_at = min(self.due_at, now + self._wait_us)

    @cython.ccall
    def overtake(self, peer: object) -> None:
        """Drop the notice for a peer that is sent another APPEND."""
        if self.waiting and self.waiting.pop(peer, None) is not None and not self.waiting:
            self.due_at = NEVER

    def send(self) -> None:
        """Send those that wait."""
        for peer, message in self.waiting.items():
            self._send(peer, message.kind, message.encode())
        self.waiting.clear()
        self.due_at = NEVER
