"""`Renewals`: batches lease renewals.  Those that arrive during one commit are sent together in the next."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final

from raftplug import Future
from raftplug.errors import TransitionFailed
from raftplug_kv.lease import MAX_RENEWALS

Renewed = tuple[int, dict[int, int]]
"""The revision, and the TTL of each lease, which is 0 if it has ended."""
_ID_BYTES: Final = 10


class Renewals:
    """Merges concurrent lease renewals into few transitions, which renew each lease only once.

    Args:
        propose: proposes a transition to the group.
        transition_bytes: the maximum size of a transition.
    """

    def __init__(self, propose: Callable[[Any], Future], transition_bytes: int) -> None:
        self._propose, self._most = propose, max(1, min(MAX_RENEWALS, transition_bytes // _ID_BYTES - 10))
        self._ids: dict[int, None] = {}
        self._next: asyncio.Task[Renewed] | None = None
        self._turn = asyncio.Lock()

    def renew(self, ids: Iterable[int]) -> asyncio.Future[Renewed]:
        """Add leases to the next batch of renewals, and return the batch's future.

        Its result is the revision and a dict of TTLs by lease id, which also includes other callers' leases.
        """
        self._ids.update(dict.fromkeys(ids))
        if self._next is None:
            self._next = asyncio.create_task(self._send())
            self._next.add_done_callback(lambda done: done.cancelled() or done.exception())
        return asyncio.shield(self._next)

    async def _send(self) -> Renewed:
        async with self._turn:
            ids, self._ids, self._next = list(self._ids), {}, None
            parts = [ids[start : start + self._most] for start in range(0, len(ids), self._most)]
            results = await asyncio.gather(*map(self._part, parts))
            revision = max((revision for revision, _ in results), default=0)
            ttls = [ttl for _, found in results for ttl in found]
            return revision, dict(zip(ids, ttls, strict=True))

    async def _part(self, ids: list[int]) -> tuple[int, list[int]]:
        """Renew leases, in one transition if possible.  Return the revision, and each lease's TTL (0 if it ended)."""
        try:
            answer = await self._propose({"op": "lease_keepalive_all", "ids": ids})
        except TransitionFailed:
            # The group is still below state machine version 3, and the leases would expire while waiting for it.
            answers = [await each for each in [self._propose({"op": "lease_keepalive", "id": id}) for id in ids]]
            return answers[-1]["revision"], [each["ttl"] for each in answers]
        return answer["revision"], answer["ttls"]
