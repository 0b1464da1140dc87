"""`Fanout`: one reader of the store's events for all watches that have caught up.

Such a watch costs no task and no query.  It gets each response as bytes that were encoded once, for as long as its
client keeps up; then it is dismissed with its cursor, reads the history by itself, and joins again.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

from raftplug.errors import QueryFailed, RaftplugError, Unavailable
from raftplug_kv.etcd.requests import Json
from raftplug_kv.store import ALL, covers, prefix_end
from raftplug_kv.traces import common_prefix

if TYPE_CHECKING:
    from raftplug_kv.etcd.backend import Backend

_PAUSE_S: Final = 0.005  # After events that nobody wanted, so that a stream of those costs little.
_RETRY_S: Final = 0.1
_Range = tuple[bytes, bytes]


class Sink(Protocol):
    """A stream whose messages can be concatenated, as protobuf's."""

    def has_room(self) -> bool:
        """Whether the client keeps up."""

    def encode(self, response: Json) -> bytes:
        """Some fields of a response."""

    def send(self, response: bytes, id: bytes) -> None:
        """Send a response that consists of these two parts."""


@dataclass(eq=False, slots=True)
class Member:
    """A watch.

    Attributes:
        form: whether it wants puts, deletions, and the previous values.
        first: it has had, or does not want, the revisions below this one.
        id: the encoded field.
        is_ready: whether it may be sent something now.
        dismissed: is called with its next revision, and perhaps the error that its stream ends with.
    """

    range: _Range
    form: tuple[bool, bool, bool]
    first: int
    id: bytes
    sink: Sink
    is_ready: Callable[[], bool]
    dismissed: Callable[[int, Exception | None], None]
    requires_leader: bool
    is_new: bool = True
    is_idle: bool = True


class Fanout:
    """Attributes:
    cursor: the members have had all revisions below it.
    """

    def __init__(self, backend: Backend) -> None:
        self.cursor = 0
        self._backend = backend
        self._position: list[int] = []  # Within that revision, if it is too large for one answer.
        self._members: dict[_Range, dict[Member, None]] = {}
        self._ranges: dict[bytes, dict[_Range, None]] = {}  # By the prefix that all their keys have.
        self._lengths: Counter[int] = Counter()  # Of those prefixes.
        self._prefix: bytes | None = None  # Of all keys that are read.
        self._joining: dict[Member, int] = {}
        self._refreshed: list[asyncio.Future[None]] = []
        self._wanted = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def join(self, member: Member, revision: int) -> None:
        """Add a watch that has had all it wants up to a revision that exists."""
        self._joining[member] = revision + 1
        self._wake()

    def leave(self, member: Member) -> int:
        """Remove a watch.  Returns its next revision."""
        if self._joining.pop(member, None) is None:
            del self._members[member.range][member]
            if not self._members[member.range]:
                self._forget(member.range)
        return member.first if member.is_new else max(member.first, self.cursor)

    async def refresh(self) -> None:
        """Wait until the members have had what this node has applied by now."""
        self._refreshed.append(waiter := asyncio.get_running_loop().create_future())
        self._wake()
        await waiter

    def _wake(self) -> None:
        self._wanted.set()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())

    def _add(self, member: Member) -> None:
        key, end = member.range
        prefix = _prefix_of(member.range)
        if member.range not in self._members and end:
            self._ranges.setdefault(prefix, {})[key, end] = None
            self._lengths[len(prefix)] += 1
        self._members.setdefault(member.range, {})[member] = None
        self._prefix = prefix if self._prefix is None else common_prefix(prefix, self._prefix)

    def _forget(self, keys: _Range) -> None:
        del self._members[keys]
        if keys[1]:
            del self._ranges[prefix := _prefix_of(keys)][keys]
            if not self._ranges[prefix]:
                del self._ranges[prefix]
            self._lengths -= Counter([len(prefix)])
        if not self._members:
            self._wanted.set()

    def _dismiss(self, members: list[Member], error: Exception | None = None) -> None:
        for member in members:
            if member in self._members.get(member.range, ()):
                member.dismissed(self.leave(member), error)

    def _everyone(self) -> list[Member]:
        return [member for members in self._members.values() for member in members]

    async def _run(self) -> None:
        while self._members or self._joining or self._refreshed:
            self._wanted.clear()
            if not self._members:
                self._prefix, self._position, self.cursor = None, [], min(self._joining.values(), default=0)
            joining, waiters, self._joining, self._refreshed = self._joining, self._refreshed, {}, []
            for member in joining:
                self._add(member)
            try:
                if self._members:
                    await self._step(joining, bool(waiters))
            except Exception as error:  # The watches meet it again by themselves, unless it is over.
                is_cut_off = isinstance(error, Unavailable)
                members = [each for each in self._everyone() if not is_cut_off or each.requires_leader or each.is_new]
                self._dismiss(members, None if isinstance(error, QueryFailed) else error)
                if isinstance(error, RaftplugError) and not isinstance(error, QueryFailed):
                    await asyncio.sleep(_RETRY_S)
            finally:
                for waiter in waiters:
                    if not waiter.done():
                        waiter.set_result(None)

    def _query(self, cursor: int | list[int]) -> Json:
        prefix = self._prefix or b""
        return {
            "op": "watch",
            "key": prefix or ALL,
            "range_end": prefix_end(prefix),
            "cursor": cursor,
            "fragment": True,
        }

    async def _step(self, joining: dict[Member, int], must_catch_up: bool) -> None:
        backend = self._backend
        if joining:
            cursor, found = await backend.ask(self._query(min(self.cursor, *joining.values())), is_stale=True)
            if cursor[0] >= self.cursor:
                await self._dispatch(cursor, found)
                for member in joining:
                    member.is_new = False
            else:  # They are too far behind.
                self._dismiss(list(joining))
        if must_catch_up:
            last = (await backend.ask({"op": "status"}, is_stale=True))["revision"]
            while self.cursor <= last and self._members:
                cursor = [self.cursor, *self._position] if self._position else self.cursor
                await self._dispatch(*await backend.ask(self._query(cursor), is_stale=True))
        elif not joining:
            answer = asyncio.ensure_future(backend.waits.ask(self._query([self.cursor, *self._position])))
            wanted = asyncio.ensure_future(self._wanted.wait())
            try:
                await asyncio.wait((answer, wanted), return_when=asyncio.FIRST_COMPLETED)
                if answer.done() and answer.result() and not await self._dispatch(*answer.result()):
                    await asyncio.sleep(_PAUSE_S)
            finally:
                answer.cancel()
                wanted.cancel()

    def _matching(self, events: list[Any]) -> dict[_Range, list[Any]]:
        found: dict[_Range, list[Any]] = {}
        for event in events:
            key = event[0][0]
            if (key, b"") in self._members:
                found.setdefault((key, b""), []).append(event)
            for length in self._lengths:
                for keys in self._ranges.get(key[:length], ()) if length <= len(key) else ():
                    if covers(*keys, key):
                        found.setdefault(keys, []).append(event)
        return found

    async def _dispatch(self, cursor: list[int], found: Json) -> bool:
        """Send the events, and move on.  Returns False if there is no hurry to read more."""
        backend = self._backend
        header = await backend.response(found["revision"] - (len(cursor) > 1))
        matching, behind = self._matching(found["events"]), list[Member]()
        for keys, events in matching.items():
            first, last = events[0][0][3], events[-1][0][3]
            # A revision that is read in parts is left to the watches that it concerns.
            if (len(cursor) > 1 and last == cursor[0]) or (self._position and first == self.cursor):
                behind += self._members[keys]
                continue
            responses: dict[Any, bytes] = {}
            for member in self._members[keys]:
                since = max(first, member.first, 0 if member.is_new else self.cursor)
                if (response := responses.get((since, member.form))) is None:
                    puts, deletions, has_before = member.form
                    wanted = (each for each in events if each[0][3] >= since and (puts if each[0][4] else deletions))
                    chosen = [backend.form.event(each, has_before) for each in wanted]
                    response = member.sink.encode({**header, "events": chosen}) if chosen else b""
                    responses[since, member.form] = response
                if response and member.is_ready():
                    member.sink.send(response, member.id)
                    member.is_idle = False
                elif response:
                    behind.append(member)
        self._dismiss(behind)
        self.cursor, self._position = cursor[0], cursor[1:]
        return bool(matching or self._position)


def _prefix_of(keys: _Range) -> bytes:
    key, end = keys
    return b"" if end == ALL else key if end in (b"", prefix_end(key)) else common_prefix(key, end)
