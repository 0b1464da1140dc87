"""Implements `etcdctl snapshot save` as a raftplug backup, and `etcdctl defrag` as a raftplug snapshot."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import IO, Any, Final

from aetcd.rpc import rpc_pb2
from raftplug_kv.etcd import VERSION, Backend, Json

from raftplug import Client, Node
from raftplug.client.backup import Archive
from raftplug.errors import StorageFailed
from raftplug_grpc.messages import TYPES
from raftplug_grpc.rpc import Call

_BLOB_BYTES: Final = 256 << 10
# Backups are padded so that size % 512 == 32.  For any other size, etcd clients assume that the checksum is missing.
_SIZE: Final = 512, 32
_SNAPSHOT_S: Final = 600.0


class Maintenance:
    """Serves the Snapshot and Defragment calls.  Only one backup or snapshot is made at a time."""

    def __init__(self, node: Node, group: str, backend: Backend) -> None:
        self._node, self._group, self._backend = node, group, backend
        self._working = asyncio.Lock()
        self._work: asyncio.Future[Any] | None = None

    async def _with_client(self, work: Callable[[Client], object]) -> Any:
        """Call `work` with a new `Client` in a thread, once any earlier work has finished, and return its result."""

        def run() -> object:
            with Client(group=self._group, **self._node.client_options()) as client:
                return work(client)

        async with self._working:
            if self._work is not None:  # The thread of a cancelled call may still be running.
                await asyncio.wait([self._work])
            self._work = asyncio.ensure_future(asyncio.to_thread(run))
            self._work.add_done_callback(lambda done: done.cancelled() or done.exception())
            return await asyncio.shield(self._work)

    async def defragment(self, message: Any) -> Json:
        """Take a snapshot on this node, which frees the space used by its log."""
        await self._with_client(lambda client: client.snapshot(self._node.id, _SNAPSHOT_S))
        return {"header": await self._backend.header()}

    async def snapshot(self, call: Call, message: Any) -> None:
        """Stream a backup of the group to the gRPC client.

        The backup is first written to a temporary file, so that a slow client ties up nothing but that file.  It is
        not recorded as the group's last backup, because the client may yet fail to store it.
        """
        with _temporary_file() as file:
            await self._with_client(lambda client: _save(client, file))
            left, more = file.tell(), TYPES["MoreSnapshot"](version=VERSION).SerializeToString()
            file.seek(0)
            while blob := await asyncio.to_thread(file.read, _BLOB_BYTES):
                left -= len(blob)
                call.put(rpc_pb2.SnapshotResponse(remaining_bytes=left, blob=blob).SerializeToString() + more)
                await call.drained()


@contextmanager
def _temporary_file() -> Iterator[IO[bytes]]:
    """Create an unnamed temporary file.  Raise StorageFailed if no temporary directory is writable."""
    try:
        file = tempfile.TemporaryFile(prefix="raftplug-")  # noqa: SIM115
    except OSError as error:
        raise StorageFailed(f"the node cannot create a temporary file for the backup: {error}") from None
    try:
        yield file
    finally:
        with suppress(OSError):  # On a full disk, closing retries the write that failed, and would hide its error.
            file.close()


def _save(client: Client, file: Any) -> None:
    """Write a backup to `file`."""
    with Archive(file, size_modulo=_SIZE) as archive:
        archive.name = f"the node's temporary file in {tempfile.gettempdir()}"
        client.backup(archive)
