"""Routes that treat keys and values as text: hraftd's API, and key changes as server-sent events.

These routes operate on the same keys as the etcd routes.  Bytes that are not valid UTF-8 are escaped, as in `\\xff`.
With `decode=yes`, /keys and /watch return values as `raftplug kv range` prints them.
"""

from __future__ import annotations

import asyncio
import json
from typing import Any, Final, cast
from urllib.parse import unquote_to_bytes

from raftplug_kv.client import ALL, prefix_end
from raftplug_kv.errors import InvalidRequest, OutOfRange
from raftplug_kv.etcd import code_of, is_large
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from raftplug import Client, Consistency, Node
from raftplug.errors import QueryFailed, RaftplugError
from raftplug.kit.batching import Waits
from raftplug.kit.listener import Right
from raftplug_http.answers import Pieces, Streamed, body_of, failure, refusal, started
from raftplug_http.buffers import Buffers
from raftplug_http.ranges import Ranges
from raftplug_http.routes import Endpoint

Json = dict[str, Any]
_LISTED: Final = 100
STREAM: Final = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
"""Response headers for a stream, which stop proxies from caching or buffering it."""


class Keys:
    """Serves the text key-value routes from one group of a node.

    Args:
        node: a running node.
        group: the name of a group that runs the "kv" state machine.
        buffers: the memory budget for large responses.
    """

    def __init__(self, node: Node, group: str, buffers: Buffers | None = None) -> None:
        self._buffers = buffers or Buffers()
        self._ranges = Ranges(node, group, self._buffers)
        self._node = node
        self._group = group
        self._waits = Waits(node, group)

    def routes(self) -> list[Endpoint]:
        """Return the routes /key, /keys, /watch and /join."""
        return [
            Endpoint("POST", "/key", self._put, Right.WRITE, needs_kv=True),
            Endpoint("GET", "/key", self._get, Right.READ, needs_kv=True),
            Endpoint("DELETE", "/key", self._delete, Right.WRITE, needs_kv=True),
            Endpoint("GET", "/key/{key:path}", self._get, Right.READ, needs_kv=True),
            Endpoint("DELETE", "/key/{key:path}", self._delete, Right.WRITE, needs_kv=True),
            Endpoint("GET", "/keys", self._list, Right.READ, needs_kv=True),
            Endpoint("GET", "/watch", self._watch, Right.READ, needs_kv=True, is_stream=True),
            Endpoint("POST", "/join", self._join, Right.ADMIN),
        ]

    async def _put(self, request: Request) -> Response:
        """Store all key-value pairs of the request body in one transaction."""
        pairs = _texts(await body_of(request.receive))
        puts = [{"op": "put", "key": key.encode(), "value": value.encode()} for key, value in pairs.items()]
        if puts:
            await self._node.propose({"op": "txn", "success": puts}, group=self._group)
        return Response()

    async def _get(self, request: Request) -> Response:
        """Respond with `{key: value}` for the key in the URL path.  The value of a missing key is an empty string."""
        key = _key(request)
        query = {"op": "range", "key": key.encode()}
        found = await self._ranges.read(query, _level(request))
        if is_large(found):
            # Large responses are built one at a time, within a memory budget.  Drop the value while waiting, and read
            # it again afterwards.
            del found
            async with self._buffers.turn():
                found = await self._ranges.read(query)
        return JSONResponse({key: _text(found["kvs"][0][1]) if found["kvs"] else ""})

    async def _list(self, request: Request) -> Response:
        """List the first `limit` keys that begin with `prefix`, along with the total number of matching keys.

        A key that has not changed after the revision `after` is listed without its value.
        """
        after = _number(request.query_params.get("after", "0"), "after")
        limit = _number(request.query_params.get("limit", str(_LISTED)), "limit")
        pieces = self._ranges.pieces(
            {"op": "range", **_prefix(request), "limit": limit, "count_only": not limit},
            lambda found: {"revision": found["revision"], "count": found["count"], "keys": []},
            "keys",
            lambda kv: {"key": _text(kv[0]), **({"value": _text(kv[1])} if kv[3] > after else {}), "revision": kv[3]},
            _level(request),
            decode=_wants_decoded(request),
            after=after,
        )
        return Streamed(await started(pieces))

    async def _delete(self, request: Request) -> Response:
        await self._node.propose({"op": "delete_range", "key": _key(request).encode()}, group=self._group)
        return Response()

    async def _join(self, request: Request) -> Response:
        """Add the node named by the body's `id` to the group.

        hraftd's API also has the field `addr`.  It is ignored, because nodes find each other through the transport.
        """
        given = _texts(await body_of(request.receive))
        if given.keys() != {"id", "addr"}:
            raise InvalidRequest('the body must be a JSON object with the fields "id" and "addr"')

        def join() -> None:
            with Client(group=self._group, **self._node.client_options()) as client:
                client.change_members("add", given["id"])

        await asyncio.to_thread(join)
        return Response()

    async def _watch(self, request: Request) -> Response:
        """Stream key changes as server-sent events, one event per revision."""
        after = request.headers.get("last-event-id") or request.query_params.get("after")
        cursor = 0 if after is None else _number(after, "after") + 1
        watch = {"op": "watch", "fragment": True, **_prefix(request)}
        try:
            first = await self._waits.first({**watch, "cursor": cursor})
        except QueryFailed as error:
            gone = code_of(error) == OutOfRange.code
            return refusal(error.message, code_of(error), 410 if gone else None)
        return Streamed(
            self._events(watch, first, _wants_decoded(request)), media_type="text/event-stream", headers=STREAM
        )

    async def _events(self, watch: Json, answer: Any, decode: bool) -> Pieces:
        """Yield key changes as server-sent events.  A failure yields an `error` event and ends the stream.

        Args:
            watch: the watch query, without its cursor (the position from which to continue).
            answer: the result of the first query, as `(next cursor, changes)`.
            decode: whether to convert the values to the text that `raftplug kv range` prints.
        """
        cursor, found = answer
        unfinished = None
        if not found["events"] and not found.get("fragment"):
            yield event(_no_change(found["revision"]), found["revision"]).encode()
        while True:
            if found["events"] or unfinished:
                await self._buffers.room_for(found)
                try:
                    found = await self._decoded(found) if decode else found
                except RaftplugError as error:
                    yield _error_event(error)
                    return
                yield _changes(found, unfinished)
                unfinished = found["revision"] if found.get("fragment") else None
            answer = found = None
            while answer is None:
                try:
                    answer = await self._waits.ask({**watch, "cursor": cursor})
                except RaftplugError as error:
                    yield _error_event(error)
                    return
                if answer is None:
                    yield b":\n\n"
            cursor, found = answer

    async def _decoded(self, found: Json) -> Json:
        kvs = await self._ranges.shown([kv for kv, _ in found["events"]])
        return {**found, "events": [(kv, None) for kv in kvs]}


def _error_event(error: RaftplugError) -> bytes:
    return f"event: error\ndata: {json.dumps(failure(error)[1])}\n\n".encode()


def _wants_decoded(request: Request) -> bool:
    return request.query_params.get("decode") == "yes"


def _no_change(revision: int) -> Json:
    return {"revision": revision, "set": {}, "deleted": []}


def _changes(found: Json, unfinished: int | None) -> bytes:
    """Encode the watch result `found` as one server-sent event per revision.

    A large revision is split over several watch results.  An event that does not complete its revision is marked as a
    `fragment` and has no event id, so a client that reconnects receives that revision again.  `unfinished` is the
    revision that the previous result left incomplete, if any.  It gets an event even if it has no more changes.
    """
    changes = {unfinished: _no_change(unfinished)} if unfinished else {}
    for (key, value, _, revision, version, _), _ in found["events"]:
        change = changes.setdefault(revision, _no_change(revision))
        if version:
            change["set"][_text(key)] = _text(value)
        else:
            change["deleted"].append(_text(key))
    if found.get("fragment"):
        changes.setdefault(found["revision"], _no_change(found["revision"]))["fragment"] = True
    return "".join(event(each, None if "fragment" in each else id) for id, each in changes.items()).encode()


def event(data: Json, id: int | None) -> str:
    """Format `data` as a server-sent event."""
    head = "" if id is None else f"id: {id}\n"
    return f"{head}data: {json.dumps(data, ensure_ascii=False, separators=(',', ':'))}\n\n"


def _level(request: Request) -> Consistency:
    return cast("Consistency", request.query_params.get("level", "linearizable"))  # The node validates it.


def _key(request: Request) -> str:
    """Return the key in the request's URL path.  Raises InvalidRequest if it is missing or is not valid UTF-8."""
    key: str = request.path_params.get("key", "")
    if not key:
        raise InvalidRequest("etcdserver: key is not provided")
    try:
        unquote_to_bytes(request.scope.get("raw_path") or b"").decode()
    except UnicodeDecodeError:  # URL decoding has replaced the invalid bytes, so `key` names a different key.
        raise InvalidRequest("the key is not valid UTF-8: use the /v3/kv routes for binary keys") from None
    return key


def _prefix(request: Request) -> Json:
    """Return the key range for the query parameter `prefix`."""
    prefix = request.query_params.get("prefix", "").encode()
    return {"key": prefix or ALL, "range_end": prefix_end(prefix)}


def _number(text: str, name: str) -> int:
    if not (text.isascii() and text.isdecimal() and len(text) < 19):
        raise InvalidRequest(f"{name} must be a whole number")
    return int(text)


def _texts(body: Any) -> dict[str, str]:
    if type(body) is not dict or not all(type(value) is str for value in body.values()):
        raise InvalidRequest("the body must be a JSON object whose values are strings")
    try:
        "".join([*body, *body.values()]).encode()
    except UnicodeEncodeError:
        raise InvalidRequest("a string in the body is not valid Unicode: it has a lone surrogate") from None
    return body


def _text(data: bytes) -> str:
    return data.decode(errors="backslashreplace")
