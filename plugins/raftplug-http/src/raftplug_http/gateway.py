"""`Gateway`: the routes of etcd's JSON gateway, for the state machine "kv"."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import time
from collections.abc import AsyncIterator, Collection
from functools import partial
from hashlib import blake2b
from http import HTTPStatus
from typing import Any, Final
from zlib import crc32

from raftplug_kv.errors import OutOfRange
from raftplug_kv.machine import QUERIES
from raftplug_kv.together import outcome, several
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response

from raftplug import Node
from raftplug.errors import ClusterError, QueryFailed, RaftplugError, TransitionFailed
from raftplug.kit.batching import Batcher, Ended, Waits, nothing, reads
from raftplug.kit.listener import Right
from raftplug_http import etcd_json
from raftplug_http.answers import (
    Answered,
    Pieces,
    Streamed,
    body_of,
    code_of,
    decoded,
    encoded,
    encoded_failure,
    failure,
    refusal,
    settle,
)
from raftplug_http.buffers import Buffers, is_large
from raftplug_http.cluster import Cluster
from raftplug_http.etcd_json import Json
from raftplug_http.ranges import Ranges, has_pages, small_answer
from raftplug_http.routes import DirectEndpoint, Endpoint

VERSION: Final = "3.4.0"
"""Of etcd: clients choose by it what they ask."""

_ROUTES: Final = {
    "kv/range": ("range", Right.READ),
    "kv/put": ("put", Right.WRITE),
    "kv/deleterange": ("delete_range", Right.WRITE),
    "kv/txn": ("txn", Right.WRITE),
    "kv/compaction": ("compact", Right.WRITE),
    "lease/grant": ("lease_grant", Right.WRITE),
    "lease/revoke": ("lease_revoke", Right.WRITE),
    "lease/timetolive": ("lease", Right.READ),
    "lease/leases": ("leases", Right.READ),
    "kv/lease/revoke": ("lease_revoke", Right.WRITE),
    "kv/lease/timetolive": ("lease", Right.READ),
    "kv/lease/leases": ("leases", Right.READ),
}
_PREFIXES: Final = ("/v3", "/v3beta")
_UNFINISHED: Final = b'],"fragment":true}}\n'  # Ends a line whose revision cannot be completed.
_STATUS_S: Final = 1.0
_NUMBER: Final = (1 << 63) - 1


class Gateway:
    """Answers etcd's requests by one group of a node.

    Args:
        node: runs.
        group: its name; its state machine is "kv".
        cluster: knows the URLs of the other nodes.
        tokens: that clients get for a password that equals one.
        buffers: the budget of large answers.
    """

    def __init__(
        self, node: Node, group: str, cluster: Cluster, tokens: Collection[str] = (), buffers: Buffers | None = None
    ) -> None:
        self._buffers = buffers or Buffers()
        self._ranges = Ranges(node, group, self._buffers)
        self._cluster = cluster
        self._tokens = tokens
        self._node = node
        self._group = group
        self._reads = reads(node, group)
        self._changes = Batcher(partial(node.propose, group=group), several, partial(outcome, TransitionFailed))
        self._waits = Waits(node, group)
        self._status: Json = {}
        self._own: Json = {}  # What each answer has beside its revision.
        self._looked_at = -math.inf
        self._look: asyncio.Task[None] | None = None
        self._catching_up: asyncio.Task[None] | None = None
        self._has_caught_up = False

    def routes(self) -> list[Endpoint]:
        """The routes, under /v3 and /v3beta."""
        found: list[Endpoint] = []
        for v3 in _PREFIXES:
            for path, (op, right) in _ROUTES.items():
                found.append(DirectEndpoint(f"{v3}/{path}", partial(self._begin, op), right))
            found += [
                Endpoint("POST", f"{v3}/watch", self._watch, Right.READ, needs_kv=True, is_stream=True),
                Endpoint("POST", f"{v3}/lease/keepalive", self._keepalive, Right.WRITE, needs_kv=True),
                Endpoint("POST", f"{v3}/cluster/member/list", self._members, Right.READ),
                Endpoint("POST", f"{v3}/maintenance/status", self._maintenance, Right.READ, needs_kv=True),
                Endpoint("POST", f"{v3}/maintenance/hash", self._hash, Right.READ, needs_kv=True),
                Endpoint("POST", f"{v3}/auth/authenticate", self._authenticate, Right.NONE),
            ]
        return [
            *found,
            Endpoint("GET", "/version", self._version, Right.NONE),
            Endpoint("GET", "/health", self._health, Right.NONE),
        ]

    # -- answers ---------------------------------------------------------------------------------------------------

    def _begin(self, op: str, data: bytes, answered: Answered) -> None:
        try:
            query: Any
            body = decoded(data)
            request = etcd_json.read(op, body)
            is_stale = op == "range" and body.get("serializable") is True
            if op == "range" and (request.get("range_end") or self._buffers.is_busy()):
                query, ended = partial(small_answer, request), partial(self._end_range, request, answered)
            else:
                query, ended = request, partial(self._end, request, answered)
            self._ask_for(op, query, ended, size=len(data), is_stale=is_stale)
        except Exception as error:
            answered(*encoded_failure(error))

    def _end_range(self, request: Json, answered: Answered, found: Any) -> None:
        if found is not None:
            self._end(request, answered, found)
        else:
            answered(200, self._paged(request) if has_pages(request) else self._large(request, None))

    async def _paged(self, request: Json) -> Pieces:
        head = partial(etcd_json.write, "range", header=await self._header())
        async for piece in self._ranges.pieces(request, head, "kvs", etcd_json.kv, "stale"):
            yield piece
            del piece

    def _end(self, request: Json, answered: Answered, found: Any) -> None:
        """Answer with what the state machine returned, or with an error."""
        look = self._begin_to_look()
        if look is None:
            self._write(request, answered, found)
        else:
            look.add_done_callback(lambda look: self._write(request, answered, look.exception() or found))

    def _write(self, request: Json, answered: Answered, found: Any) -> None:
        try:
            if isinstance(found, BaseException):
                raise found
            answer = 200, self._large(request, found) if is_large(found) else self._encoded(request, found)
        except Exception as error:
            answer = encoded_failure(error)
        answered(*answer)

    def _encoded(self, request: Json, found: Json) -> bytes:
        return encoded(etcd_json.write(request["op"], found, self._own))

    async def _large(self, request: Json, found: Json | None) -> Pieces:
        """An answer that has no pages.  A query that must wait is asked again, so that it waits without its answer."""
        if request["op"] in QUERIES and self._buffers.is_busy():
            found = None
        await self._header()
        async with self._buffers.turn():
            body = await asyncio.to_thread(self._encoded, request, found or await self._ranges.read(request))
        del found
        yield body

    def _ask_for(self, op: str, request: Any, ended: Ended, *, size: int = 0, is_stale: bool = False) -> None:
        """Call `ended` with the answer of the state machine, or with an error."""
        if op in QUERIES and not is_stale:
            self._reads.submit(request, ended, size)
        elif op in QUERIES:
            self._reads.follow(self._node.read_async(request, group=self._group, consistency="stale"), ended)
        elif _has_small_answer(request):
            self._changes.submit(request, ended, size)
        else:
            self._changes.follow(self._node.propose(request, group=self._group), ended)

    async def _ask(self, op: str, request: Json) -> Json:
        answered: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._ask_for(op, request, partial(settle, answered))
        found = await answered
        if isinstance(found, BaseException):
            raise found
        return found  # type: ignore[no-any-return]

    async def _header(self) -> Json:
        """What each answer has beside its revision: the group, the node, and the term a moment ago."""
        look = self._begin_to_look()
        if look is not None:
            await asyncio.shield(look)
        return self._own

    def _begin_to_look(self) -> asyncio.Task[None] | None:
        """Look at the term again, once a second.  Returns the task if a request must wait for it."""
        age_s = time.monotonic() - self._looked_at
        if age_s <= _STATUS_S:
            return None
        if self._look is None or self._look.done():
            self._look = asyncio.create_task(self._refresh())
        return self._look if age_s > 2 * _STATUS_S else None

    async def _catch_up(self) -> None:
        with contextlib.suppress(RaftplugError):
            await self._node.read_async(nothing, group=self._group)
            self._has_caught_up = True

    async def _refresh(self) -> None:
        # A node that has just started may not have applied the entry with the epoch, so its status is not cached yet.
        may_cache = self._has_caught_up
        if not may_cache and (self._catching_up is None or self._catching_up.done()):
            self._catching_up = asyncio.create_task(self._catch_up())
        try:
            status = await asyncio.to_thread(self._node.status, self._group)
        except ClusterError:
            if self._own:
                return
            raise
        self._status, self._looked_at = status, time.monotonic() if may_cache else -math.inf
        # Clients such as Patroni shun a node whose term is below one they have seen, and a restore sets terms back.
        epoch = status.get("epoch") or 0
        self._own = {
            "cluster_id": str(_number(f"{self._group}/{epoch}" if epoch else self._group)),
            "member_id": str(_number(self._node.id)),
            "raft_term": str(epoch + status["term"]),
        }

    async def _members(self, request: Request) -> Response:
        """The members, with the URLs of their gateways."""
        header, own = await self._header(), f"{request.url.scheme}://{request.url.netloc}"
        urls = {self._node.id: own, **await self._cluster.addresses()}
        members = [
            {"ID": str(_number(id)), "name": str(id), "peerURLs": [], "clientURLs": [urls[id]] if id in urls else []}
            for id in self._status["voters"]
        ]
        return JSONResponse({"header": header, "members": members})

    async def _authenticate(self, request: Request) -> Response:
        """etcd's clients send a name and a password, and get the token for the requests that follow."""
        given = await body_of(request.receive)
        password = given.get("password") if type(given) is dict else None
        if not self._tokens:
            return refusal("etcdserver: authentication is not enabled", 9)
        if type(password) is not str or password not in self._tokens:
            return refusal("etcdserver: authentication failed, invalid user ID or password", 3)
        return JSONResponse({"header": await self._header(), "token": password})

    async def _maintenance(self, request: Request) -> Response:
        header, found = await self._header(), await self._ask("status", {"op": "status"})
        status = self._status
        answer = {
            "header": {**header, "revision": str(found["revision"])},
            "version": VERSION,
            "leader": str(_number(status["leader"])) if status["leader"] is not None else "0",
            "raftIndex": str(status["commit"]),
            "raftTerm": self._own["raft_term"],
            "raftAppliedIndex": str(status["applied"]),
        }
        return JSONResponse(answer)

    async def _hash(self, request: Request) -> Response:
        """A number that is the same on all nodes that have applied the same."""
        digest, found = await self._node.read_async(
            lambda machine: [machine.digest(), machine.query({"op": "status"})], group=self._group
        )
        header = {**await self._header(), "revision": str(found["revision"])}
        return JSONResponse({"header": header, "hash": crc32(digest)})

    async def _version(self, request: Request) -> Response:
        return JSONResponse({"etcdserver": VERSION, "etcdcluster": VERSION})

    async def _health(self, request: Request) -> Response:
        try:
            await self._node.read_async(nothing, group=self._group)
        except ClusterError as error:
            return JSONResponse({"health": "false", "reason": str(error)}, 503)
        return JSONResponse({"health": "true"})

    # -- streams ---------------------------------------------------------------------------------------------------

    async def _keepalive(self, request: Request) -> Response:
        found = await self._ask("lease_keepalive", etcd_json.read("lease_keepalive", await body_of(request.receive)))
        answer = etcd_json.write("lease_keepalive", found, await self._header())
        return PlainTextResponse(json.dumps({"result": answer}) + "\n", media_type="application/json")

    async def _watch(self, request: Request) -> Response:
        """Each line of the answer is an object; it ends with the connection, or with an error."""
        watch, options = etcd_json.read_watch(await body_of(request.receive))
        try:
            results = self._results(watch, options.get("prev_kv", False), await self._waits.first(watch))
        except QueryFailed as error:
            results = self._refused(error, watch["cursor"])
        return Streamed(self._lines(results, joins=not options.get("fragment")))

    async def _lines(self, results: AsyncIterator[tuple[int, Json]], *, joins: bool) -> Pieces:
        """A line for each result of a watch, which comes with its revision; an error is the last line.

        With `joins`, the fragments of a revision are sent one by one as parts of the same line.
        """
        is_open = False
        try:
            async for revision, result in results:
                # Patroni leaves a node whose watch has an older term than the other answers.
                header = {**await self._header(), "revision": str(revision)}
                if is_open and "events" not in result:
                    yield _UNFINISHED
                    is_open = False
                if is_open or (joins and "fragment" in result):
                    if result["events"]:
                        yield (b"," if is_open else b'{"result":{"events":[') + encoded(result.pop("events"))[1:-1]
                        is_open = True
                    if "fragment" not in result:
                        yield b'],"header":%b}}\n' % encoded(header)
                        is_open = False
                else:
                    yield json.dumps({"result": {"header": header, **result}}).encode() + b"\n"
                result.clear()
        except RaftplugError as error:
            if is_open:
                yield _UNFINISHED
            status, found = failure(error)
            codes = {"grpc_code": found["code"], "http_code": status, "http_status": HTTPStatus(status).phrase}
            yield json.dumps({"error": {**codes, "message": found["message"]}}).encode() + b"\n"

    async def _results(self, watch: Json, has_before: bool, answer: Any) -> AsyncIterator[tuple[int, Json]]:
        cursor, found = answer
        yield found["revision"], {"created": True}
        is_open = False
        while True:
            if answer is not None:
                cursor, found = answer
                if found["events"] or is_open:
                    await self._buffers.room_for(found)
                    is_open = found.get("fragment", False)
                    events = (etcd_json.event(each, has_before) for each in found["events"])
                    yield found["revision"], {"events": list(events), **({"fragment": True} if is_open else {})}
                answer = found = None
            try:
                answer = await self._waits.ask({**watch, "cursor": cursor})
            except QueryFailed as error:
                yield await self._cancellation(error, cursor[0])
                return

    async def _refused(self, error: QueryFailed, start: int) -> AsyncIterator[tuple[int, Json]]:
        """As in etcd, `canceled` has its own line: some clients skip every line with `created`."""
        revision, result = await self._cancellation(error, start)
        yield revision, {"created": True}
        yield revision, result

    async def _cancellation(self, error: QueryFailed, start: int) -> tuple[int, Json]:
        found = await self._ask("status", {"op": "status"})
        if code_of(error) == OutOfRange.code:
            oldest = found["compacted"]
            if start >= oldest:  # The revision may have been lost in a restore.
                oldest = max(oldest, found.get("restored", 0))
            return found["revision"], {"canceled": True, "compact_revision": str(oldest)}
        return found["revision"], {"canceled": True, "cancel_reason": error.message}


def _number(name: Any) -> int:
    """An id as etcd has it: a number of 63 bits."""
    return int.from_bytes(blake2b(str(name).encode(), digest_size=8).digest()) & _NUMBER


def _has_small_answer(transition: Json) -> bool:
    """Whether a transition can be one of several."""
    changes = [transition]
    if transition["op"] == "txn":
        changes = [*transition.get("success", ()), *transition.get("failure", ())]
    return all(each["op"] in ("put", "delete_range") and not each.get("prev_kv") for each in changes)
