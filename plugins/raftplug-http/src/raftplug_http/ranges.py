"""`Ranges`: a range of any size, read in pages at one revision and encoded as the client takes it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from raftplug_kv.errors import KVError, ResponseTooLarge

from raftplug import Node
from raftplug_http.answers import Json, Pieces, encoded
from raftplug_http.buffers import Buffers, is_large
from raftplug_http.etcd_json import REVISIONS

FIRST_KEYS: Final = 256
"""A range with more keys is read in pages."""


def has_pages(request: Json) -> bool:
    """Whether a range request wants consecutive keys in ascending order."""
    return (
        bool(request.get("range_end"))
        and request.get("sort_order") != "DESCEND"
        and request.get("sort_target", "KEY") == "KEY"
        and not any(map(request.get, ("count_only", *REVISIONS)))
    )


def small_answer(request: Json, machine: Any) -> Json | KVError | None:
    """The outcome of a range; None if it is large.  It runs in the machine's thread, so large ones never queue up."""
    is_cut = has_pages(request) and not 0 < request.get("limit", 0) <= FIRST_KEYS
    try:
        found = machine.query({**request, "limit": FIRST_KEYS} if is_cut else request)
    except KVError as error:
        return None if isinstance(error, ResponseTooLarge) else error
    return None if type(found) is not dict or (is_cut and found["more"]) or is_large(found) else found


class Ranges:
    """Reads from one group of a node."""

    def __init__(self, node: Node, group: str, buffers: Buffers) -> None:
        self._node = node
        self._group = group
        self._buffers = buffers

    async def read(self, query: Json, consistency: str = "stale") -> Json:
        """Ask this node, whose state is at least as new as in any of its earlier answers."""
        found: Json = await self._node.read_async(query, group=self._group, consistency=consistency)
        return found

    async def pieces(
        self, request: Json, head: Callable[[Json], Json], field: str, row: Callable[[Any], Json], consistency: str
    ) -> Pieces:
        """A JSON object: `head` of the range's answer without keys, and in `field` the `row` of each key."""
        found = await self.read({**request, "count_only": True}, consistency)
        left = 0 if request.get("count_only") else found["count"]
        if request.get("limit", 0) > 0:
            left = min(left, request["limit"])
        revision = max(0, request.get("revision", 0)) or found["revision"]
        query = {"op": "page", "key": request["key"], "range_end": request["range_end"], "revision": revision}
        before = encoded({**head({**found, "more": left < found["count"]}), field: []}).removesuffix(b"]}")
        while left:
            async with self._buffers.turn():
                kvs = (await self.read(query))["kvs"][:left]
            left -= len(kvs)
            query = {**query, "key": kvs[-1][0] + b"\0"}
            if request.get("keys_only"):
                kvs = [[key, b"", *others] for key, _, *others in kvs]
            piece = before + encoded(list(map(row, kvs)))[1:-1]
            del kvs
            yield piece
            before, piece = b"," if left else b"", b""
        yield before + b"]}"
