"""Lets a process's connections to one group share a `Client`, since every client has its own thread and sockets."""

from __future__ import annotations

import os
import sys
import threading
import weakref
from collections import deque
from collections.abc import Hashable
from contextlib import suppress
from typing import Any, Final

from raftplug import Client, Node
from raftplug.errors import InvalidArgument, Unavailable
from raftplug.kit import forks
from raftplug.kit.closing import finish_before_close

LINGER_S: Final = 5.0
_MAX_LINGERING: Final = 16


class Shared:
    """A `Client` that several connections share.  It is closed when its last user releases it.

    In a process that reconnects repeatedly, for example for each web request, the client *lingers* instead: it is
    closed only after it has been unused for a whole period of `LINGER_S` seconds.
    """

    def __init__(self, client: Client, key: Hashable) -> None:
        self.client, self._key = client, key
        self.users: weakref.WeakSet[object] = weakref.WeakSet()
        self._may_linger, self._was_used = hash(key) in _closed, False

    def retire(self) -> None:
        """Stop sharing this client, so that later connections get a new one.

        Called when the client is closing or has failed, for example because a restore replaced its cluster.
        """
        if sys.is_finalizing():  # At interpreter shutdown, a frozen daemon thread may hold the mutex.
            return
        forks.notice()
        with _mutex:
            if _shared.get(self._key) is self:
                del _shared[self._key]

    def release(self, user: object, last_request: Any) -> None:
        """Remove a connection, `user`.  If it was the last user, close the client, unless it is kept open for reuse.

        `last_request` is a future that the client waits for before it closes, or None.
        """
        if sys.is_finalizing():  # The client has already stopped, and a frozen daemon thread may hold the mutex.
            return
        forks.notice()
        if last_request is not None:
            with suppress(InvalidArgument):  # The request belongs to the parent process of a fork.
                finish_before_close(self.client, last_request)
        with _mutex:
            self.users.discard(user)
            self._was_used = True
            if self.users or self._linger():
                return
            self.retire()
        self._close()

    def _linger(self) -> bool:
        """Try to keep this unused client open for another `LINGER_S` seconds, and return whether it stays open.

        This avoids reopening the client in a process that reconnects repeatedly, for example for each web request.  It
        applies only if an earlier client with the same arguments was closed recently.
        """
        if not self._may_linger or _shared.get(self._key) is not self:
            return False
        if self not in _lingering and len(_lingering) < _MAX_LINGERING and threading.main_thread().is_alive():
            timer = threading.Timer(LINGER_S, self.end_period)
            timer.name, timer.daemon, self._was_used = "raftplug-sqlite-linger", True, False
            with suppress(RuntimeError):  # No thread can be started.
                timer.start()
                _lingering[self] = timer
        return self in _lingering

    def end_period(self) -> None:
        """Timer callback for a client that was kept open for reuse: close it, unless it has been used meanwhile."""
        with _mutex:
            if timer := _lingering.pop(self, None):
                timer.cancel()
            if self.users or (self._was_used and self._linger()):
                return
            self.retire()
        self._close()

    def _close(self) -> None:
        _closed.append(hash(self._key))
        self.client.close()


_shared: weakref.WeakValueDictionary[Hashable, Shared] = weakref.WeakValueDictionary()
_lingering: dict[Shared, threading.Timer] = {}
_closed: deque[int] = deque(maxlen=64)  # The key hashes of recently closed clients.
_mutex = threading.RLock()  # Reentrant, because a finalizer may close a connection at any moment.


def _forked() -> None:
    global _mutex
    _mutex = threading.RLock()
    _shared.clear()
    _lingering.clear()
    _closed.clear()


forks.on_fork(_forked)


def share(user: object, url: str | list[str] | Node | None, group: str, options: dict[str, Any]) -> Shared:
    """Return the shared client for these `connect` arguments, creating it if necessary, and register `user` on it."""
    if sys.is_finalizing():  # At interpreter shutdown, a frozen daemon thread may hold the mutex.
        raise Unavailable("the process is exiting")
    variables = sorted((name, os.environ[name]) for name in os.environ if name.startswith("RAFTPLUG_"))
    given = {**url.client_options(), **options} if isinstance(url, Node) else {"url": url, **options}
    # A node's cluster key changes with each key rotation, so include the current one in the lookup key.
    cluster_key = _frozen(given.get("key"))
    # Without a URL, omitting `group` selects the group from the configuration.  The default value that stands for this
    # equals an ordinary group name, and differs only in its type.  So include the type in the lookup key.
    place = type(group) if url is None else _frozen(url)
    key: Hashable = (place, group, cluster_key, _frozen([*sorted(options.items()), *variables]))
    try:
        hash(key)
    except TypeError:
        key = object()
    forks.notice()
    with _mutex:
        if (shared := _shared.get(key)) is None:
            shared = _shared[key] = Shared(Client(**{**given, "group": group}), key)
        shared.users.add(user)
        return shared


def _frozen(value: Any) -> Any:
    return tuple(map(_frozen, value)) if isinstance(value, list | tuple) else value
