"""Delays *notices*: appends whose only purpose is to tell a follower the new commit index.

Like raft.py, this file is written in Cython's pure-Python mode, and is part of both cores.
"""

from collections.abc import Callable
from typing import Any, Final

from raftplug.base.constants import NEVER
from raftplug.core import _cy as cython
from raftplug.core import error_texts as refusals

if not cython.compiled:
    from raftplug.core.log import Message

_A_HEARTBEAT: Final = 20


@cython.final
@cython.cclass
class Notices:
    """Briefly holds back commit index notices, since the next append would carry the commit index anyway.

    The delay affects only stale reads on followers.  A linearizable read on a follower starts a heartbeat round, which
    delivers the commit index.  It can also *defer* an append that no quorum needs, until the next one for that peer.
    Event loop thread only.

    Args:
        heartbeat_us: the heartbeat interval.  A notice is held for at most a twentieth of it.
        send: queues an item for another process.

    Attributes:
        waiting: the held notices, by peer.
        due_at: the time at which to send them, in µs.
    """

    due_at: cython.longlong = cython.declare(cython.longlong, visibility="readonly")
    _wait_us: cython.longlong
    _send: Any
    _deferred: dict[Any, Any]
    waiting: dict[Any, Any] = cython.declare(dict, visibility="readonly")

    def __init__(self, heartbeat_us: cython.longlong, send: Callable[[Any, int, bytes], None]) -> None:
        self.due_at = NEVER
        self._wait_us = heartbeat_us // _A_HEARTBEAT
        self._send = send
        self.waiting = {}
        self._deferred = {}

    def __reduce__(self) -> Any:
        raise refusals.copied(self)

    @cython.ccall
    def hold(self, message: Message, now: cython.longlong) -> None:
        """Hold back a notice, replacing any earlier notice for the same peer.  `now` is in µs."""
        self.waiting[message.peer] = message
        self.due_at = min(self.due_at, now + self._wait_us)

    @cython.ccall
    def defer(self, message: Message, now: cython.longlong) -> None:
        """Hold back an append with entries, which is sent ahead of the peer's next APPEND.  Call `overtake` first."""
        self._deferred[message.peer] = message
        self.due_at = min(self.due_at, now + self._wait_us)

    @cython.ccall
    def overtake(self, peer: object) -> None:
        """Before another APPEND goes to `peer`, send its deferred append, and drop its notice, which is redundant."""
        if self.due_at == NEVER:
            return
        self.waiting.pop(peer, None)
        message = self._deferred.pop(peer, None)
        if message is not None:
            self._send(peer, message.kind, message.encode())
        if not (self.waiting or self._deferred):
            self.due_at = NEVER

    def send(self) -> None:
        """Send all deferred appends and held notices."""
        for held in (self._deferred, self.waiting):
            for peer, message in held.items():
                self._send(peer, message.kind, message.encode())
            held.clear()
        self.due_at = NEVER
