"""etcd's gRPC API for the "kv" state machine: `raftplug node --machine kv --serve etcd://127.0.0.1:2379`.

frames.py       HTTP/2 frame formats and error codes
http2.py        an HTTP/2 connection, with flow control and resource limits
rpc.py          gRPC on top of HTTP/2 streams: messages, statuses and deadlines
messages.py     the protobuf message types that aetcd lacks
maintenance.py  backups and snapshots
calls.py        etcd's gRPC methods, implemented with raftplug_kv.etcd
probes.py       /version and /health
server.py       the service, which decides whether to admit each call
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from raftplug import hookimpl, reading
from raftplug.errors import InvalidArgument

if TYPE_CHECKING:
    from raftplug import Node
    from raftplug.kit.listener import Listener

__all__ = ["raftplug_services"]


def _check(url: str) -> Listener:
    from raftplug_kv.etcd import OPTIONS, limits_of

    from raftplug.kit.listener import Listener

    options = {"requests": 2_000, "streams": 10_000, "response_bytes": "256MiB", **OPTIONS}
    listener = Listener(url, port=2379, options=options, alpn="h2")
    for name in ("requests", "streams"):
        if listener.options[name] < 1:
            raise InvalidArgument(f"etcd option {name} must be at least 1")
    if not 0 < reading.size(listener.options["response_bytes"]) < 1 << 32:
        raise InvalidArgument("etcd option response_bytes must be above 0, and below 4GiB")
    limits_of(listener.options)
    return listener


async def _serve(node: Node, group: str, url: str) -> None:
    from raftplug_grpc.server import serve  # Imported here, so that only nodes with this service load protobuf.

    await serve(node, group, _check(url))


@hookimpl
def raftplug_services() -> dict[str, Callable[[Node, str, str], Awaitable[None]]]:
    from raftplug_kv import Machine

    vars(_serve).update(check=_check, machines=("kv", Machine))
    return {"etcd": _serve}
