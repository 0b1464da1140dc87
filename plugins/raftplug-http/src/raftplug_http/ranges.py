"""`Ranges`: reads a key range of any size in pages, at one revision, and encodes it as fast as the client reads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftplug_kv.etcd import Pages

from raftplug import Consistency
from raftplug_http.answers import Json, Pieces, encoded


class Ranges(Pages):
    """Reads key ranges from one group of a node, and streams them as JSON."""

    async def pieces(
        self,
        request: Json,
        head: Callable[[Json], Json],
        field: str,
        row: Callable[[Any], Json],
        consistency: Consistency,
        *,
        decode: bool = False,
        after: int = 0,
    ) -> Pieces:
        """Read a range, and yield the response as chunks of one JSON object.

        Args:
            request: the range request.
            head: builds the JSON object from the range response's metadata, such as its revision and count.
            field: the name of the field in that object that gets the list of key-value pairs.
            row: converts one key-value pair to an item of that list.
            consistency: the consistency level of the read.
            decode: whether to convert the values to the text that `raftplug kv range` prints.
            after: values that have not changed after this revision are left empty, which saves decoding them.
        """
        pages = self.pages(request, consistency)
        start = head(await anext(pages))
        before, end = encoded({**start, field: []}).removesuffix(b"]}"), encoded(start)
        async for page in pages:
            if "kvs" in page:
                if after:
                    page["kvs"] = [kv if kv[3] > after else (kv[0], b"", *kv[2:]) for kv in page["kvs"]]
                if decode:
                    page["kvs"] = await self.shown(page["kvs"])
                yield before + encoded(list(map(row, page.pop("kvs"))))[1:-1]
            before, end = b",", b'],"more":true}' if "more" in page else b"]}"
        yield end
