"""`Paging`: a client's position in a range of keys that it reads with several requests."""

from __future__ import annotations

from typing import Any

from raftplug_kv.requests import Request


class Paging:
    """Builds the queries that read [key, range_end) page by page, all at one revision.

    It sends nothing itself, so that blocking code, generators and asyncio can share it::

        paging = Paging(key, range_end)
        while paging.has_more:
            rows = paging.advance(ask(paging.query()))

    Attributes:
        revision: the revision to read.  If it is 0 or negative, the first response's revision replaces it.
        has_more: whether another page must be read.
    """

    def __init__(self, key: bytes, range_end: bytes, revision: int = 0) -> None:
        self._key, self._range_end = key, range_end
        self.revision = revision
        self.has_more = True

    def query(self, op: str = "page", **fields: Any) -> Request:
        """Return the query for the next keys.  The op "page" limits its response by size, and "range" by count."""
        return {"op": op, "key": self._key, "range_end": self._range_end, "revision": self.revision, **fields}

    def advance(self, response: Request) -> list[Any]:
        """Move past the keys in the response to `query`, and return their rows."""
        rows: list[Any] = response["kvs"]
        if self.revision <= 0:
            self.revision = response["revision"]
        self.has_more = response["more"]
        if self.has_more:
            self._key = rows[-1][0] + b"\0"
        return rows
