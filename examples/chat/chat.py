"""A chat service on three servers, each of which holds every room.

Each message is stored under its own key, and the key's revision gives its position in the room.  A browser that loses
its server can therefore ask any other server for the messages after the last revision that it has seen.

The browser chooses the id in a message's key, and a key is written only once.  So the browser can send a message
again, to any server, until it sees that message in the room.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import uvicorn
from raftplug_kv import AsyncKV, KeyValue
from raftplug_kv.client import compare, prefix_end, put
from starlette.applications import Starlette
from starlette.responses import FileResponse
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket, WebSocketDisconnect

from raftplug import Client, Node
from raftplug.errors import ClusterError, RaftplugError

RETRY_S = 0.5
HEARTBEAT_S = 1.0
MAX_WAITING = 100  # Messages of one browser that wait to be stored.  Beyond that, its socket is not read.


class Visitor:
    """Serves one browser in one room."""

    def __init__(self, kv: AsyncKV, socket: WebSocket) -> None:
        self._kv = kv
        self._socket = socket
        self._room = f"rooms/{socket.path_params['room']}/".encode()
        self._waiting: asyncio.Queue[tuple[bytes, bytes]] = asyncio.Queue(MAX_WAITING)

    async def serve(self) -> None:
        """Store the messages that the browser sends, while streaming the room's messages to it."""
        await self._socket.accept()
        after = int(self._socket.query_params.get("after", 0))
        tasks = [asyncio.create_task(each) for each in (self._write(), self._listen(after), self._beat())]
        try:
            await self._read()
            await self._waiting.join()  # The browser has left, and may never send these messages again.
        finally:
            for task in tasks:
                task.cancel()

    async def _read(self) -> None:
        """Queue the browser's messages until it leaves.  A socket that is not read would fail uvicorn's pings."""
        while (frame := await self._socket.receive())["type"] == "websocket.receive":
            try:
                message = json.loads(frame["text"])
                id, text = bytes.fromhex(message["id"]), message["text"].encode(errors="replace")
            except (AttributeError, KeyError, TypeError, ValueError):
                await self._socket.close(1003, 'a message must be {"id": hexadecimal bytes, "text": a string}')
                return
            await self._waiting.put((id, text))

    async def _write(self) -> None:
        """Store the queued messages one by one, which keeps their order."""
        while True:
            await self._store(*await self._waiting.get())
            self._waiting.task_done()

    async def _store(self, id: bytes, text: bytes) -> None:
        """Store a message, however long the cluster is away.  Tell the browser if the cluster refuses it."""
        # An attempt that has timed out, or another server, may have succeeded.  Writing the key again would show the
        # message twice.
        key = self._room + id
        is_new = compare(key, "VERSION", "EQUAL", 0)
        while True:
            try:
                await self._kv.txn([is_new], success=[put(key, text)])
                return
            except ClusterError:
                await asyncio.sleep(RETRY_S)
            except RaftplugError as error:
                await self._send(id=id.hex(), error=str(error))
                return

    async def _listen(self, after: int) -> None:
        """Send the room's messages after revision `after`: first the stored ones, then each new one as it arrives."""
        while True:
            try:
                now = await self._kv.revision()
                stored = await self._kv.prefix(self._room, revision=now)
                for message in sorted(stored, key=lambda each: each.mod_revision):
                    if message.mod_revision > after:
                        await self._show(message)
                after = max(after, now)
                async for event in self._kv.watch(self._room, prefix_end(self._room), after + 1):
                    await self._show(event.kv)
                    after = event.kv.mod_revision
            except RaftplugError:  # For example, Redis is down.
                await asyncio.sleep(RETRY_S)

    async def _beat(self) -> None:
        """Send empty messages, so that the browser can tell a quiet room from a frozen server."""
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            await self._send()

    async def _show(self, message: KeyValue) -> None:
        id = message.key.removeprefix(self._room)
        await self._send(id=id.hex(), revision=message.mod_revision, text=message.value.decode())

    async def _send(self, **fields: object) -> None:
        with suppress(WebSocketDisconnect, RuntimeError):  # The browser has left.
            await self._socket.send_json(fields)


async def enter(kv: AsyncKV, socket: WebSocket) -> None:
    """Serve a browser's WebSocket.  The path ends with the name of the room."""
    await Visitor(kv, socket).serve()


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
        routes = [WebSocketRoute("/rooms/{room}", partial(enter, AsyncKV(client))), Route("/{room}", page)]
        uvicorn.run(Starlette(routes=routes), port=int(port), log_level="warning")


if __name__ == "__main__":
    main(*sys.argv[1:])
