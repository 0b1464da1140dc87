"""`Ranges`: a range of any size, read in pages at one revision and encoded as the client takes it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftplug_kv.etcd import Pages

from raftplug import Consistency
from raftplug_http.answers import Json, Pieces, encoded


class Ranges(Pages):
    """Reads from one group of a node."""

    async def pieces(
        self,
        request: Json,
        head: Callable[[Json], Json],
        field: str,
        row: Callable[[Any], Json],
        consistency: Consistency,
        *,
        decode: bool = False,
    ) -> Pieces:
        """A JSON object: `head` of the range's answer without keys, and in `field` the `row` of each key."""
        pages = self.pages(request, consistency)
        start = head(await anext(pages))
        before, end = encoded({**start, field: []}).removesuffix(b"]}"), encoded(start)
        async for page in pages:
            if "kvs" in page:
                if decode:
                    page["kvs"] = await self.shown(page["kvs"])
                yield before + encoded(list(map(row, page.pop("kvs"))))[1:-1]
            before, end = b",", b'],"more":true}' if "more" in page else b"]}"
        yield end
