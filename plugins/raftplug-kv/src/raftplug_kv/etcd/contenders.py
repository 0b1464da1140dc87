"""`Contender`: the calls of one service that wait for a lock with the same key, and what they leave behind.

The key is deleted once all of them have given up, unless a caller may have been told that it holds the lock.  A caller
elsewhere is told only after a write of its own, so the deletion requires that the last write is one from here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from raftplug.errors import ClusterError, OutcomeUnknown
from raftplug_kv.client import compare, delete, get
from raftplug_kv.etcd.backend import Backend, checked
from raftplug_kv.etcd.requests import Json

_ANSWER_S: Final = 10.0
_AGAIN_S: Final = 0.5
_ATTEMPTS: Final = 10_000


class Place(NamedTuple):
    """The key after a write: its revisions, its version, and whether it is the oldest of the lock."""

    created: int
    modified: int
    version: int
    is_first: bool


class Contender:
    """Each call is a `with` block.

    Args:
        oldest: the query for the oldest key of the lock.
        forget: called once no call and no write is left.

    Attributes:
        last: the place after the last write from here.
        held: the revision that created a key which a caller may hold.
    """

    def __init__(self, backend: Backend, key: bytes, oldest: Json, forget: Callable[[], object]) -> None:
        self._backend, self._key, self._oldest, self._forget = backend, key, oldest, forget
        self._users = self.held = 0
        self.last = Place(0, 0, 0, False)

    def __enter__(self) -> None:
        self._users += 1

    def __exit__(self, *_: object) -> None:
        self._users -= 1
        if not self._users:
            self._forget()
            if self.last.created != self.held:
                self._withdraw()

    async def write(self, change: Json, *conditions: Json) -> Place | None:
        """Put the key if the conditions hold.  The outcome is noted even if the call has ended by then."""

        def note(done: asyncio.Future[Any]) -> None:
            if not isinstance(found := done.result(), BaseException) and (place := _place_in(found)):
                follows = (place.created, place.version - 1) == (self.last.created, self.last.version)
                if place.is_first and place.version > 1 and not follows:
                    self.held = max(self.held, place.created)
                self.last = max(self.last, place)
            self.__exit__()

        self.__enter__()
        txn = {"op": "txn", "compare": [*conditions], "success": [change, get(self._key), self._oldest]}
        (outcome := self._backend.insist(txn)).add_done_callback(note)
        if not (await asyncio.wait([outcome], timeout=_ANSWER_S))[0]:
            raise OutcomeUnknown("the key of the lock was not written in time")
        return _place_in(checked(outcome.result()))

    def _withdraw(self, attempts: int = _ATTEMPTS) -> None:
        def ended(done: asyncio.Future[Any]) -> None:
            if isinstance(done.result(), ClusterError) and attempts:
                asyncio.get_running_loop().call_later(_AGAIN_S, self._withdraw, attempts - 1)

        unused = compare(self._key, "MOD", "EQUAL", self.last.modified)
        txn = {"op": "txn", "compare": [unused], "success": [delete(self._key)]}
        self._backend.insist(txn).add_done_callback(ended)


def _place_in(found: Json) -> Place | None:
    if not found["succeeded"]:
        return None
    own, oldest = (each["kvs"][0] for each in found["responses"][1:])
    return Place(own[2], own[3], own[4], own[2] == oldest[2])
