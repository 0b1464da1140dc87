"""etcd's gRPC API for the state machine "kv": `raftplug node --machine kv --serve etcd://127.0.0.1:2379`.

server.py   grpcio's server, with rights, limits and errors
calls.py    etcd's methods, on raftplug_kv.etcd
bursts.py   holds concurrent calls, so that they form one batch
relay.py    carries the listener's connections to grpcio
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from raftplug import hookimpl
from raftplug.errors import InvalidArgument

if TYPE_CHECKING:
    from raftplug import Node
    from raftplug.kit.listener import Listener

__all__ = ["raftplug_services"]


def _check(url: str) -> Listener:
    from raftplug.kit.listener import Listener

    limits = {"requests": 2_000, "streams": 10_000}
    listener = Listener(url, port=2379, options=limits, alpn="h2")
    for name in limits:
        if not 1 <= listener.options[name] <= 1_000_000:
            raise InvalidArgument(f"etcd option {name} must be from 1 to 1,000,000")
    return listener


async def _serve(node: Node, group: str, url: str) -> None:
    from raftplug_grpc.server import serve  # Only nodes with this service load grpcio.

    await serve(node, group, _check(url))


@hookimpl
def raftplug_services() -> dict[str, Callable[[Node, str, str], Awaitable[None]]]:
    from raftplug_kv import KV, Machine

    vars(_serve).update(check=_check, machines=("kv", Machine, KV))
    return {"etcd": _serve}
