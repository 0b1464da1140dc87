"""`Watches`: the watches of one stream.

A watch is a cursor into the store's history, and has no queue: the next events are read when the client has taken the
last ones.  Cursors move, and responses are sent, only under the stream's lock.  With a sink, a watch that has caught up
leaves that to the service's `Fanout`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftplug.errors import QueryFailed, Unavailable
from raftplug_kv.errors import OutOfRange
from raftplug_kv.etcd.backend import Backend
from raftplug_kv.etcd.buffers import is_large
from raftplug_kv.etcd.fanout import Member, Sink
from raftplug_kv.etcd.requests import Json
from raftplug_kv.etcd.responses import code_of
from raftplug_kv.store import ALL


@dataclass
class _Watch:
    id: int
    options: Json
    query: Json  # Replaced when the cursor moves.
    is_idle: bool = True
    task: asyncio.Task[None] | None = None
    member: Member | None = None


class Watches:
    """Answers the requests of a stream.  With `requires_leader` it fails when the node is cut off; else it waits."""

    progress_s = 5.0

    def __init__(self, backend: Backend, *, requires_leader: bool, sink: Sink | None = None) -> None:
        self._backend, self._sink = backend, sink
        self._is_exclusive = False  # Whether the fragments of a revision are being sent.
        self._requires_leader = requires_leader
        self._watches: dict[int, _Watch] = {}
        self._next_id = 0
        self._lock = asyncio.Lock()
        self._out: asyncio.Queue[tuple[Json, bool] | Exception | None] = asyncio.Queue()
        self._ticker: asyncio.Task[None] | None = None

    async def responses(self, requests: AsyncIterator[Json]) -> AsyncGenerator[tuple[Json, bool]]:
        """Yield each response, and whether it is partial and must be joined with the next."""
        reader = self._start(partial(self._read, requests))
        try:
            while self._watches or not reader.done() or not self._out.empty():
                item = await self._out.get()
                if isinstance(item, Exception):
                    raise item
                if item is not None:
                    yield item
                    item[0].clear()
                self._out.task_done()
        finally:
            reader.cancel()
            if self._ticker is not None:
                self._ticker.cancel()
            for watch in list(self._watches.values()):
                self._remove(watch)

    def _start(self, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
        async def run() -> None:
            try:
                await work()
            except Exception as error:
                self._out.put_nowait(error)
            finally:
                self._out.put_nowait(None)

        return asyncio.create_task(run())

    async def _send(self, revision: int, id: int, is_part: bool = False, **fields: Any) -> None:
        self._out.put_nowait((await self._backend.response(revision, watch_id=id, **fields), is_part))
        del fields
        await self._out.join()

    async def _status(self) -> Any:
        return await self._backend.ask({"op": "status"}, is_stale=True)

    async def _read(self, requests: AsyncIterator[Json]) -> None:
        async for request in requests:
            if request["op"] == "create":
                await self._create(request)
                continue
            if request["op"] == "progress" and self._sink and self._watches:
                await self._backend.fanout.refresh()
            async with self._lock:
                if request["op"] == "progress":
                    await self._progress(list(self._watches.values()), -1)
                elif request["op"] == "cancel" and (watch := self._watches.get(request.get("watch_id", 0))):
                    self._leave(watch)
                    await self._send((await self._status())["revision"], watch.id, canceled=True)
                    self._remove(watch)

    def _refusal(self, id: int, key: bytes, end: bytes) -> str:
        if end not in (b"", ALL) and key >= end:
            return "mvcc: watcher range is empty"
        if id and id in self._watches:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        if self._backend.watches < self._backend.limits.watches:
            return ""
        self._backend.budget.turned_away(f"it has {self._backend.watches:,} watches, which watches= allows")
        return "etcdserver: too many requests"

    async def _create(self, options: Json) -> None:
        id, key, end = options.get("watch_id", 0), options.get("key") or ALL, options.get("range_end", b"")
        filters = options.get("filters", ())
        query = {"op": "watch", "key": key, "range_end": end, "cursor": max(0, options.get("start_revision", 0))}
        query |= {"no_put": "NOPUT" in filters, "no_delete": "NODELETE" in filters, "fragment": True}
        revision = (await self._patiently(self._backend.waits.first, {"op": "status"}))["revision"]
        async with self._lock:
            if reason := self._refusal(id, key, end):
                await self._send(revision, -1, created=True, canceled=True, cancel_reason=reason)
                return
            if not id:
                while self._next_id in self._watches:
                    self._next_id += 1
                id, self._next_id = self._next_id, self._next_id + 1
            watch = self._watches[id] = _Watch(id, options, {**query, "cursor": query["cursor"] or [revision + 1]})
            self._backend.watches += 1
            await self._send(revision, id, created=True)
            if self._sink and not query["cursor"]:
                self._join(watch, self._sink, revision)
            else:
                self._resume(watch)
        if options.get("progress_notify") and self._ticker is None:
            self._ticker = self._start(self._tick)

    def _remove(self, watch: _Watch) -> None:
        del self._watches[watch.id]
        self._backend.watches -= 1
        self._leave(watch)
        if watch.task is not None:
            watch.task.cancel()

    def _resume(self, watch: _Watch) -> None:
        """Let a watch read by itself."""
        watch.task = self._start(
            partial(self._catch_up, watch, self._sink) if self._sink else partial(self._follow, watch)
        )

    async def _catch_up(self, watch: _Watch, sink: Sink) -> None:
        revision = (await self._patiently(lambda _: self._status(), {}))["revision"]
        has_more = True
        while has_more:
            async with self._lock:
                has_more = await self._patiently(lambda _: self._deliver(watch, last=revision), {})
                if not has_more and self._watches.get(watch.id) is watch:
                    self._join(watch, sink, revision)

    def _join(self, watch: _Watch, sink: Sink, revision: int) -> None:
        """The watch has had all events up to this revision."""
        query, cursor = watch.query, watch.query["cursor"]

        def dismissed(first: int, error: Exception | None) -> None:
            self._moved(watch, first)
            if error is None or (isinstance(error, Unavailable) and not self._requires_leader):
                self._resume(watch)
            else:
                self._out.put_nowait(error)

        watch.task = None
        watch.member = Member(
            (query["key"], query["range_end"]),
            (not query["no_put"], not query["no_delete"], watch.options.get("prev_kv", False)),
            max(revision + 1, cursor if type(cursor) is int else cursor[0]),
            sink.encode({"watch_id": watch.id}),
            sink,
            lambda: not self._is_exclusive and sink.has_room(),
            dismissed,
            self._requires_leader,
        )
        self._backend.fanout.join(watch.member, revision)

    def _leave(self, watch: _Watch) -> None:
        if watch.member is not None:
            self._moved(watch, self._backend.fanout.leave(watch.member))

    def _moved(self, watch: _Watch, first: int) -> None:
        assert watch.member is not None
        watch.query, watch.is_idle = {**watch.query, "cursor": [first]}, watch.is_idle and watch.member.is_idle
        watch.member = None

    async def _patiently(self, ask: Callable[[Json], Awaitable[Any]], query: Json) -> Any:
        while True:
            try:
                return await ask(query)
            except Unavailable:
                if self._requires_leader:
                    raise
                await asyncio.sleep(0.1)

    async def _follow(self, watch: _Watch) -> None:
        while self._watches.get(watch.id) is watch:
            query, answer = watch.query, None
            try:
                if (answer := await self._patiently(self._backend.waits.ask, query)) is None:
                    continue
            except QueryFailed:
                pass  # `_deliver` meets the error again, unless the cursor has moved meanwhile.
            if self._lock.locked() and is_large(answer):
                answer = None  # Read again later, so that a stalled stream holds one large answer, not one per watch.
            async with self._lock:
                await self._deliver(watch, answer if watch.query is query else None)

    async def _deliver(self, watch: _Watch, answer: Any = None, last: int | None = None) -> bool:
        """Send the next whole revisions, none beyond `last`.  False if nothing is left to send."""
        backend, is_open, until = self._backend, False, last
        while True:
            try:
                answer = answer or await backend.ask(watch.query, is_stale=True)
            except QueryFailed as error:
                await self._cancel(watch, error)
                return False
            if answer is None:
                return False
            (cursor, found), answer = answer, None
            if until is not None and found["revision"] > until:
                cursor = [max(until + 1, watch.options.get("start_revision", 0))]
                found = {"revision": until, "events": [each for each in found["events"] if each[0][3] <= until]}
            watch.query = {**watch.query, "cursor": cursor}
            if found["events"] or is_open:
                await backend.budget.room_for(found)
                is_open, splits, watch.is_idle = "fragment" in found, watch.options.get("fragment"), False
                events = (backend.form.event(each, watch.options.get("prev_kv", False)) for each in found["events"])
                is_part = is_open and not splits
                self._is_exclusive = self._is_exclusive or (is_open and bool(splits))
                await self._send(found["revision"], watch.id, is_part, events=[*events], fragment=is_open and splits)
                self._is_exclusive &= is_open
            if not is_open:
                return last is None or cursor[0] <= last
            until = cursor[0]  # Else a backlog of large revisions would become one response.

    async def _cancel(self, watch: _Watch, error: QueryFailed) -> None:
        found, cursor = await self._status(), watch.query["cursor"]
        reason: Json = {"cancel_reason": error.message}
        if code_of(error) == OutOfRange.code:
            oldest = found["compacted"]
            if (cursor if type(cursor) is int else cursor[0]) >= oldest:  # It may have been lost in a restore.
                oldest = max(oldest, found.get("restored", 0))
            reason = {"compact_revision": oldest}
        await self._send(found["revision"], watch.id, canceled=True, **reason)
        self._is_exclusive = False
        self._remove(watch)

    async def _progress(self, watches: list[_Watch], id: int) -> None:
        """Announce a revision after all events up to it, and before any later one: clients resume from it."""
        if self._sink and watches:
            header, fanout = await self._backend.header(), self._backend.fanout
            if self._sink.has_room() and all(each.member and not each.member.is_new for each in watches):
                if all(each.member and each.member.first <= fanout.cursor for each in watches):
                    response = {"header": {**header, "revision": fanout.cursor - 1}, "watch_id": id}
                    self._sink.send(self._sink.encode(response), b"")
                return
        members = [each for each in watches if each.member]
        for watch in members:
            self._leave(watch)
            self._resume(watch)  # It waits for the lock.
        revision = (await self._status())["revision"]
        if any(each.options.get("start_revision", 0) > revision + 1 for each in watches):
            return
        for watch in watches:
            while await self._deliver(watch, last=revision):
                pass
        if id == -1 or id in self._watches:
            await self._send(revision, id)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(self._backend.limits.progress_s or self.progress_s)
            if self._sink and self._watches:
                await self._backend.fanout.refresh()
            for watch in list(self._watches.values()):
                async with self._lock:
                    if watch.member is not None:
                        watch.is_idle, watch.member.is_idle = watch.is_idle and watch.member.is_idle, True
                    if watch.is_idle and watch.options.get("progress_notify") and self._watches.get(watch.id) is watch:
                        await self._progress([watch], watch.id)
                    watch.is_idle = True
