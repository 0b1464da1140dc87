"""`Waits` runs the waiting queries behind watches, and fails them when the node is cut off from the quorum."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from raftplug.base.metering import nothing as nothing
from raftplug.errors import ClusterError, Overloaded, RaftplugError, Unavailable
from raftplug.kit.probes import is_at_rest

if TYPE_CHECKING:
    from raftplug import Node

# The longest time that one query waits.  The service can then send a heartbeat: it may notice that a client has
# disconnected only when it next writes to that client.
_BEAT_S: Final = 15.0
_RETRY_S: Final = 1.0
_NO_LEADER: Final = "no leader"  # etcd's clients compare this text.


class Waits:
    """Runs blocking queries.  Identical queries, such as those of many watches of one key, share one wait.

    A node that is cut off applies no entries, which looks the same as an idle store.  So while any query is waiting, a
    periodic linearizable read checks that the node is still current.  The read is skipped if the group is quiesced.

    Args:
        node: a running node.
        group: the group's name.

    Attributes:
        probe_interval_s: the pause between those periodic reads, in seconds.
        probe_timeout_s: the timeout of each periodic read, and of the read in `first`, in seconds.
    """

    # The interval and the timeout of that periodic read, in seconds.
    probe_interval_s = 2.0
    probe_timeout_s = 8.0  # Long enough for several elections.

    def __init__(self, node: Node, group: str) -> None:
        self._node = node
        self._group = group
        self._shared: dict[str, asyncio.Task[Any]] = {}
        self._limits: set[asyncio.Timeout] = set()
        self._probing: asyncio.Task[None] | None = None

    async def first(self, query: Any) -> Any:
        """Return the initial answer of a watch, without waiting for a change.  Raises the errors of `Node.read`."""
        return await self._node.read_async(query, group=self._group, timeout=self.probe_timeout_s)

    async def ask(self, query: Any) -> Any:
        """Return the answer of `Node.wait_async`, or None if there is none within 15 s.

        Raises:
            Unavailable: the node is cut off.
            QueryFailed: the state machine refused the query.
        """
        key = repr(query)
        shared = self._shared.get(key)
        if shared is None:
            shared = self._shared[key] = asyncio.create_task(self._wait_while_current(query))
            shared.add_done_callback(lambda task: self._forget(key, task))
        return await asyncio.shield(shared)

    async def _wait_while_current(self, query: Any) -> Any:
        if self._probing is None or self._probing.done():
            self._probing = asyncio.create_task(self._probe())
        limit = asyncio.timeout(None)
        self._limits.add(limit)
        try:
            async with limit:
                return await self._wait(query)
        except TimeoutError:
            raise Unavailable(_NO_LEADER) from None
        finally:
            self._limits.discard(limit)

    async def _wait(self, query: Any) -> Any:
        try:
            return await self._node.wait_async(query, group=self._group, timeout=_BEAT_S)
        except ClusterError:
            await asyncio.sleep(_RETRY_S)
            return None

    async def _probe(self) -> None:
        while self._limits:
            await asyncio.sleep(self.probe_interval_s)
            try:
                if not is_at_rest(await self._node.status_async(self._group)):
                    await self._node.read_async(nothing, group=self._group, timeout=self.probe_timeout_s)
            except Overloaded:
                continue
            except RaftplugError:
                while self._limits:
                    self._limits.pop().reschedule(0)

    def _forget(self, key: str, task: asyncio.Task[Any]) -> None:
        del self._shared[key]
        if not task.cancelled():
            task.exception()  # Retrieve the exception, since all waiters may have been cancelled.
