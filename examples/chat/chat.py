"""A chat service on three servers, each of which holds every room.

Each message is stored under its own key, and the key's revision gives its position in the room.  A browser that loses
its server can therefore ask any other server for the messages after the last revision that it has seen.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from uuid import uuid4

import uvicorn
from raftplug_kv import AsyncKV, KeyValue
from raftplug_kv.client import compare, prefix_end, put
from starlette.applications import Starlette
from starlette.responses import FileResponse
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket

from raftplug import Client, Node
from raftplug.errors import ClusterError, RaftplugError

RETRY_S = 0.5


class Chat:
    """Serves the chat rooms on one server."""

    def __init__(self, kv: AsyncKV) -> None:
        self._kv = kv

    async def enter(self, socket: WebSocket) -> None:
        """Store the messages that a browser sends, while streaming the room's messages to that browser."""
        await socket.accept()
        room = f"rooms/{socket.path_params['room']}/".encode()
        listening = asyncio.create_task(self._listen(socket, room, int(socket.query_params.get("after", 0))))
        try:
            async for text in socket.iter_text():
                await self._store(socket, room + uuid4().bytes, text)
        finally:
            listening.cancel()

    async def _store(self, socket: WebSocket, key: bytes, text: str) -> None:
        """Store a message, however long the cluster is away.  Tell the browser if the cluster refuses it."""
        # An attempt that has timed out may have succeeded.  Writing the key again would show the message twice.
        is_new = compare(key, "VERSION", "EQUAL", 0)
        while True:
            try:
                await self._kv.txn([is_new], success=[put(key, text.encode())])
                return
            except ClusterError:
                await asyncio.sleep(RETRY_S)
            except RaftplugError as error:
                await socket.send_json({"text": text, "error": str(error)})
                return

    async def _listen(self, socket: WebSocket, room: bytes, after: int) -> None:
        """Send the room's messages after revision `after`: first the stored ones, then each new one as it arrives."""
        while True:
            try:
                now = await self._kv.revision()
                for message in sorted(await self._kv.prefix(room, revision=now), key=lambda each: each.mod_revision):
                    if message.mod_revision > after:
                        await self._send(socket, message)
                after = max(after, now)
                async for event in self._kv.watch(room, prefix_end(room), after + 1):
                    await self._send(socket, event.kv)
                    after = event.kv.mod_revision
            except RaftplugError:  # For example, Redis is down.
                await asyncio.sleep(RETRY_S)

    async def _send(self, socket: WebSocket, message: KeyValue) -> None:
        await socket.send_json({"revision": message.mod_revision, "text": message.value.decode()})


async def page(_: object) -> FileResponse:
    """Serve the chat page.  The path is the name of the room."""
    return FileResponse(Path(__file__).with_name("room.html"))


def main(id: str, port: str) -> None:
    """Run a web server that is also one of the three nodes that store the rooms."""
    url = os.environ["RAFTPLUG_REDIS"]
    directory = Path(f"chat-{id}")
    is_new = not directory.exists()
    peers = ("n1", "n2", "n3")
    with Node(id, peers=peers, url=url, machine="kv", data_dir=directory, bootstrap=is_new), Client(url) as client:
        routes = [WebSocketRoute("/rooms/{room}", Chat(AsyncKV(client)).enter), Route("/{room}", page)]
        uvicorn.run(Starlette(routes=routes), port=int(port), log_level="warning")


if __name__ == "__main__":
    main(*sys.argv[1:])
