"""grpcio's server: each call's right, its limits, and its errors."""

from __future__ import annotations

import logging
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, aclosing
from functools import partial
from typing import Any, Final, NamedTuple

import grpc
from aetcd.rpc import rpc_pb2
from google.protobuf.message import DecodeError
from raftplug_kv.errors import InvalidRequest, KVError
from raftplug_kv.etcd import SMALL_BYTES, Budget, TooManyRequests, status_of

from raftplug import Node
from raftplug.errors import RaftplugError
from raftplug.kit.listener import Connection, Listener, Right, token_of
from raftplug_grpc.calls import Calls
from raftplug_grpc.relay import Relay

_logger = logging.getLogger("raftplug.grpc")
_CODES: Final = {each.value[0]: each for each in grpc.StatusCode}
_OPTIONS: Final = {
    "grpc.max_receive_message_length": 2 << 20,
    "grpc.keepalive_permit_without_calls": 1,
    "grpc.http2.min_ping_interval_without_data_ms": 1_000,  # By default etcd's clients are dropped for their pings.
    "grpc.http2.bdp_probe": 0,  # Keeps the window of a stream that is not read small.
    "grpc.enable_channelz": 0,
}
_INSTEAD: Final = {
    "MemberAdd": "`raftplug members add`",
    "MemberRemove": "`raftplug members remove`",
    "MemberPromote": "`raftplug members promote`",
    "MemberUpdate": "`raftplug node --serve` with advertise=URL",
    "MoveLeader": "`raftplug members transfer`",
    "Snapshot": "`raftplug backup`",
    "Defragment": "`raftplug snapshot`",
    "Downgrade": "`raftplug restore` with a backup of the earlier release",
    "etcdserverpb.Auth": "`raftplug node --serve` with tokens=FILE",
    "v3lockpb.Lock": "`etcdctl lock`, or /v3/lock of `raftplug node --serve http://HOST`",
    "v3electionpb.Election": "`etcdctl elect`, or /v3/election of `raftplug node --serve http://HOST`",
}


class _Method(NamedTuple):
    right: Right
    call: Callable[..., Any]
    request: Any
    response: Any

    def decoded(self, data: bytes) -> Any:
        try:
            return self.request.FromString(data)
        except DecodeError:
            raise InvalidRequest(f"the message is not a valid {self.request.__name__}") from None

    def encoded(self, response: Any) -> bytes:
        return response if type(response) is bytes else self.response(**response).SerializeToString()


class _Handlers(grpc.GenericRpcHandler):  # type: ignore[misc]
    def __init__(self, node: Node, group: str, listener: Listener, relay: Relay) -> None:
        self._tokens, self._relay, self._budget = listener.tokens, relay, Budget()
        self._calls = Calls(node, group, listener, self._budget)
        self._free = {name: listener.options[name] for name in ("requests", "streams")}
        self._most_requests, self._bursts = self._free["requests"], relay.bursts
        self._handlers: dict[str, tuple[Right, Any]] = {}
        for service in rpc_pb2.DESCRIPTOR.services_by_name.values():
            for each in service.methods:
                if each.name in self._calls.methods:
                    types = getattr(rpc_pb2, each.input_type.name), getattr(rpc_pb2, each.output_type.name)
                    method = _Method(*self._calls.methods[each.name], *types)
                    if each.client_streaming:
                        handler = grpc.stream_stream_rpc_method_handler(partial(self._stream, method))
                    else:
                        handler = grpc.unary_unary_rpc_method_handler(partial(self._unary, method))
                    self._handlers[f"/{service.full_name}/{each.name}"] = method.right, handler

    def service(self, details: Any) -> Any:
        """Choose by the headers, so that the message of a refused call is never read."""
        right, handler = self._handlers.get(details.method, (Right.READ, None))
        metadata = dict(details.invocation_metadata)
        if self._tokens:
            token = metadata.get("token") or metadata.get("authorization", "")
            granted = self._tokens.right(token_of(token.encode()))
            if Right.NONE < granted < right:
                return _refusal("etcdserver: permission denied", 7)
            if granted < right:
                return _refusal(
                    *(("etcdserver: invalid auth token", 16) if token else ("etcdserver: user name is empty", 3))
                )
        if handler is None:
            service, _, name = details.method[1:200].partition("/")
            instead = _INSTEAD.get(name) or _INSTEAD.get(service)
            return _refusal(f"raftplug does not implement {name}" + (f": use {instead}" if instead else ""), 12)
        if metadata.get("hasleader") == "true" and not self._calls.has_leader():
            return _refusal("etcdserver: no leader", 14)
        return handler

    def _enter(self, kind: str, connection: Connection | None, size: int = 0) -> None:
        """Count a call; `_leave` must follow even if it is refused."""
        self._free[kind] -= 1
        self._budget.received += size
        if connection is not None:
            connection.begin()
        if self._free[kind] < 0 or (size > SMALL_BYTES and self._budget.received > self._budget.most_bytes):
            raise TooManyRequests("etcdserver: too many requests")

    def _leave(self, kind: str, connection: Connection | None, size: int = 0) -> None:
        self._free[kind] += 1
        self._budget.received -= size
        if connection is not None:
            connection.end()

    async def _unary(self, method: _Method, data: bytes, context: Any) -> bytes:
        connection = self._relay.connection(context.peer()) if method.right else None
        try:
            self._enter("requests", connection, len(data))
            if self._bursts.take() and self._free["requests"] < self._most_requests - 1:  # A lone call never waits.
                await self._bursts.end()
            response = method.encoded(await method.call(method.decoded(data)))
        except (KVError, RaftplugError) as error:
            _fail(context, *status_of(error))
            return b""
        finally:
            self._leave("requests", connection, len(data))
        if len(response) > SMALL_BYTES:
            unsent = ExitStack()
            unsent.enter_context(self._budget.sending(connection, len(response)))
            context.add_done_callback(lambda _: unsent.close())
        return response

    async def _stream(self, method: _Method, requests: AsyncIterator[bytes], context: Any) -> None:
        connection = self._relay.connection(context.peer())
        requires_leader = dict(context.invocation_metadata()).get("hasleader") == "true"
        try:
            self._enter("streams", connection)
            self._bursts.take()
            messages = (method.decoded(each) async for each in requests)
            async with aclosing(method.call(messages, requires_leader)) as responses:
                async for response in responses:
                    data = method.encoded(response)
                    with self._budget.sending(connection, len(data)) if len(data) > SMALL_BYTES else ExitStack():
                        await context.write(data)
                    del response, data
        except (KVError, RaftplugError) as error:
            _fail(context, *status_of(error))
        finally:
            self._leave("streams", connection)


def _fail(context: Any, text: str, code: int) -> None:
    context.set_code(_CODES[code])
    context.set_details(text)


def _refusal(text: str, code: int) -> Any:
    async def refuse(requests: Any, context: Any) -> None:
        _fail(context, text, code)

    return grpc.stream_stream_rpc_method_handler(refuse)


async def serve(node: Node, group: str, listener: Listener) -> None:
    """Serve until cancelled."""
    most = listener.options["requests"] + listener.options["streams"] + 100  # Ours refuse first, with etcd's text.
    options = {
        **_OPTIONS,
        "grpc.server.max_pending_requests": most,
        "grpc.server.max_pending_requests_hard_limit": most,
    }
    with tempfile.TemporaryDirectory(prefix="raftplug-") as directory:
        relay = Relay(directory)
        handlers = [_Handlers(node, group, listener, relay)]
        server = grpc.aio.server(handlers=handlers, options=[*options.items()], maximum_concurrent_rpcs=most)
        server.add_insecure_port(f"unix:{relay.path}")
        try:
            await server.start()
            _logger.info("serves etcd://%s:%d", listener.host, listener.port)
            await listener.serve(relay.talk, connections=most)
        finally:
            await server.stop(None)
