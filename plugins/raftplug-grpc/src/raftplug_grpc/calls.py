"""`Calls`: etcd's methods.  Requests are protobuf messages; responses are dicts, or bytes if they were joined."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

from aetcd.rpc import rpc_pb2
from raftplug_kv.errors import ResponseTooLarge
from raftplug_kv.etcd import (
    Backend,
    Budget,
    Json,
    Pages,
    Responses,
    Watches,
    checked,
    has_pages,
    read,
    read_watch,
    small_answer,
)

from raftplug import Client, Node
from raftplug.errors import RaftplugError
from raftplug.kit.listener import Listener, Right

RESPONSE_BYTES: Final = 256 << 20
_RENEWALS: Final = 256  # In flight for one stream.
_MEMBERS_S: Final = 2.0
_FORM: Final = Responses(lambda value: value)
_SCALARS: Final = frozenset((bytes, int, bool, str))


def plain(message: Any) -> Json:
    """The fields of a message that are set."""
    return {field.name: each if type(each) in _SCALARS else _nested(each) for field, each in message.ListFields()}


def _nested(value: Any) -> Any:
    if hasattr(value, "ListFields"):
        return plain(value)
    return [each if type(each) in _SCALARS else plain(each) for each in value]


class Calls:
    """`methods` has the right and the handler of each method, by its name."""

    def __init__(self, node: Node, group: str, listener: Listener, budget: Budget) -> None:
        self._node, self._group, self._listener = node, group, listener
        self._backend = backend = Backend(node, group, _FORM, budget)
        self._pages = Pages(node, group, budget)
        self._joining, self._listing = asyncio.Semaphore(2), asyncio.Lock()
        self._urls: dict[Any, str] = {}
        self._listed_at = -math.inf
        self.methods: dict[str, tuple[Right, Callable[..., Any]]] = {
            "Range": (Right.READ, self._range),
            "Put": (Right.WRITE, partial(self._ask, "put")),
            "DeleteRange": (Right.WRITE, partial(self._ask, "delete_range")),
            "Txn": (Right.WRITE, partial(self._ask, "txn")),
            "Compact": (Right.WRITE, partial(self._ask, "compact")),
            "Watch": (Right.READ, self._watch),
            "LeaseGrant": (Right.WRITE, partial(self._ask, "lease_grant")),
            "LeaseRevoke": (Right.WRITE, partial(self._ask, "lease_revoke")),
            "LeaseKeepAlive": (Right.WRITE, self._keepalive),
            "LeaseTimeToLive": (Right.READ, partial(self._ask, "lease")),
            "LeaseLeases": (Right.READ, partial(self._ask, "leases")),
            "MemberList": (Right.READ, self._members),
            "Status": (Right.READ, lambda _: backend.status()),
            "Alarm": (Right.READ, lambda message: backend.alarm(read("alarm", plain(message)))),
            "Hash": (Right.READ, lambda _: backend.hash()),
            "HashKV": (Right.READ, lambda message: backend.hash(message.revision)),
            "Authenticate": (Right.NONE, lambda message: backend.authenticate(message.password, listener.tokens)),
        }

    def has_leader(self) -> bool:
        """Whether this node knows a leader."""
        return self._node.leaders().get(self._group) is not None

    async def _ask(self, op: str, message: Any) -> Json:
        found = await self._backend.outcome(op, read(op, plain(message)), message.ByteSize())
        return _FORM.write(op, checked(found), await self._backend.header())

    async def _range(self, message: Any) -> Json | bytes:
        backend, request = self._backend, read("range", plain(message))
        query = partial(small_answer, request) if "range_end" in request or backend.budget.is_tight() else request
        found = checked(await backend.outcome("range", query, 0, message.serializable))
        header = await backend.header()
        if found is not None:
            return _FORM.write("range", found, header)
        if not has_pages(request):
            async with backend.budget.turn():
                return await asyncio.to_thread(_FORM.write, "range", await self._pages.read(request), header)
        async with self._joining:
            pages, joined = self._pages.pages(request), bytearray()
            _join(joined, rpc_pb2.RangeResponse(**_FORM.write("range", await anext(pages), header)))
            async for page in pages:
                _join(joined, rpc_pb2.RangeResponse(kvs=[*map(_FORM.kv, page.get("kvs", ()))], more="more" in page))
            return bytes(joined)

    async def _watch(self, messages: AsyncIterator[Any], requires_leader: bool) -> AsyncGenerator[bytes]:
        watches, joined = Watches(self._backend, requires_leader=requires_leader), bytearray()
        requests = (read_watch(plain(each)) async for each in messages)
        async with aclosing(watches.responses(requests)) as responses, AsyncExitStack() as joining:
            async for response, is_part in responses:
                if is_part and not joined:
                    await joining.enter_async_context(self._joining)
                if "canceled" in response:
                    joined.clear()
                _join(joined, rpc_pb2.WatchResponse(**response))
                if not is_part:
                    await joining.aclose()
                    yield bytes(joined)
                    joined.clear()

    async def _keepalive(self, messages: AsyncIterator[Any], requires_leader: bool) -> AsyncGenerator[Json]:
        """Renewals do not wait for each other, as a client sends those of all its leases on one stream."""
        pending: asyncio.Queue[Any] = asyncio.Queue(_RENEWALS)
        op = "lease_keepalive"

        async def submit() -> None:
            try:
                async for each in messages:
                    await pending.put(self._backend.outcome(op, read(op, plain(each))))
                await pending.put(None)
            except Exception as error:
                await pending.put(error)

        reader = asyncio.create_task(submit())
        try:
            while (renewal := checked(await pending.get())) is not None:
                yield _FORM.write(op, checked(await renewal), await self._backend.header())
        finally:
            reader.cancel()

    async def _members(self, message: Any) -> Json:
        async with self._listing:
            if time.monotonic() - self._listed_at > _MEMBERS_S:
                self._urls |= await asyncio.to_thread(self._addresses)
                self._listed_at = time.monotonic()
        return await self._backend.members(self._urls)

    def _addresses(self) -> dict[Any, str]:
        rows = [self._node.status(self._group)]
        with suppress(RaftplugError), Client(group=self._group, **self._node.client_options()) as client:
            rows += client.status(_MEMBERS_S)["nodes"]
        urls = ((row["id"], urlsplit(str(each.get("url")))) for row in rows for each in row.get("services", ()))
        return {
            id: f"{'https' if self._listener.tls else 'http'}://{url.netloc}{'' if url.port else ':2379'}"
            for id, url in urls
            if url.scheme == "etcd" and url.hostname not in (None, "0.0.0.0", "::")
        }


def _join(joined: bytearray, message: Any) -> None:
    """Concatenated protobuf messages read as one, with the elements of all their lists."""
    joined += message.SerializeToString()
    if len(joined) > RESPONSE_BYTES:
        raise ResponseTooLarge(f"the response would exceed {RESPONSE_BYTES >> 20} MiB: use a limit, or fragments")
