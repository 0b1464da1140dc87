"""`OwnWrites`: lets a node's serializable ranges see the writes that the node has acknowledged.

A member of etcd applies a write before it responds.  A follower here passes on the leader's response, and may apply the
write only later.  Delaying that response would slow down every write, so the next serializable range waits instead.
"""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from typing import Final
from weakref import WeakValueDictionary

from raftplug import Node
from raftplug.errors import RaftplugError
from raftplug.kit.batching import counted_as, nothing

_TIMEOUT_S: Final = 1.0


class _Acknowledged:
    """The highest revision that any service of one node has sent for one group.  Services run in separate threads."""

    revision = 0


_lock: Final = threading.Lock()
_acknowledged: Final[WeakValueDictionary[tuple[int, str], _Acknowledged]] = WeakValueDictionary()


class OwnWrites:
    """Records acknowledged revisions, and waits until the node has applied them.  Use it from one event loop."""

    def __init__(self, node: Node, group: str) -> None:
        self._node = node
        self._group = group
        with _lock:
            self._acknowledged = _acknowledged.setdefault((id(node), group), _Acknowledged())
        self._awaited = 0  # The revision for which `_wait` was started.
        self._wait: asyncio.Task[None] | None = None

    def note(self, revision: int) -> None:
        """Record a revision before it is sent to a client."""
        with _lock:
            self._acknowledged.revision = max(self._acknowledged.revision, revision)

    def pending(self) -> asyncio.Task[None] | None:
        """Return a task that ends once the node has applied the acknowledged writes; None if there is no need to wait.

        The task also ends after a second, so that a node that is cut off still answers.  It is not repeated until the
        node acknowledges another write.
        """
        revision = self._acknowledged.revision
        if revision > self._awaited:
            self._awaited = revision
            self._wait = asyncio.create_task(self._catch_up(revision))
        return None if self._wait is None or self._wait.done() else self._wait

    async def _catch_up(self, revision: int) -> None:
        with suppress(RaftplugError):
            with counted_as(0):
                status = self._node.read_async({"op": "status"}, group=self._group, consistency="stale")
            if (await status)["revision"] < revision:
                # A linearizable read asks the leader for the commit index, and waits until this node has applied it.
                await self._node.read_async(nothing, group=self._group, timeout=_TIMEOUT_S)
