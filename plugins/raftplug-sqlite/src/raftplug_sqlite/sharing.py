"""Lets a process's connections to one group share a `Client`, which has a thread and connections of its own."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Hashable
from contextlib import suppress
from typing import Any

from raftplug import Client, Node
from raftplug_sqlite.leases import EXIT_S


class Shared:
    """A client, which is closed with its last user."""

    def __init__(self, client: Client, key: Hashable) -> None:
        self.client, self._key = client, key
        self.users: weakref.WeakSet[object] = weakref.WeakSet()

    def retire(self) -> None:
        """Give later connections a new client: this one has failed, perhaps since a restore replaced its cluster."""
        with _mutex:
            if _shared.get(self._key) is self:
                del _shared[self._key]

    def release(self, user: object, last_request: Any) -> None:
        """`last_request` is a future that a closing client first waits for, or None."""
        with _mutex:
            self.users.discard(user)
            if self.users:
                return
            self.retire()
        if last_request is not None:
            with suppress(Exception):
                last_request.exception(EXIT_S)
        self.client.close()


_shared: weakref.WeakValueDictionary[Hashable, Shared] = weakref.WeakValueDictionary()
_mutex = threading.RLock()  # A finalizer may close a connection.


def _forked() -> None:
    global _mutex
    _mutex = threading.RLock()
    _shared.clear()


os.register_at_fork(after_in_child=_forked)


def share(user: object, url: str | list[str] | Node, group: str, options: dict[str, Any]) -> Shared:
    """The client for these arguments of `connect`."""
    variables = sorted((name, os.environ[name]) for name in os.environ if name.startswith("RAFTPLUG_"))
    key: Hashable = (_frozen(url), group, _frozen([*sorted(options.items()), *variables]))
    try:
        hash(key)
    except TypeError:
        key = object()
    with _mutex:
        if (shared := _shared.get(key)) is None:
            given = {**url.client_options(), **options} if isinstance(url, Node) else {"url": url, **options}
            shared = _shared[key] = Shared(Client(**{**given, "group": group}), key)
        shared.users.add(user)
        return shared


def _frozen(value: Any) -> Any:
    return tuple(map(_frozen, value)) if isinstance(value, list | tuple) else value
