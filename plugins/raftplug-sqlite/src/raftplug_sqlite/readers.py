"""Queries beside the writer, and the pages of large answers.  Nothing here is replicated."""

import os
import threading
import time
import uuid
from collections.abc import Callable, Iterable
from concurrent import futures  # Importing `ThreadPoolExecutor` itself fails once the main thread has ended.
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from zlib import crc32

import apsw
import msgpack

from raftplug_sqlite.checksums import Ledger
from raftplug_sqlite.engine import MAX_RESULT_BYTES, Engine
from raftplug_sqlite.files import Copy, Spool, opened
from raftplug_sqlite.permissions import Mode
from raftplug_sqlite.pool import Pool
from raftplug_sqlite.results import Result, ended, failure
from raftplug_sqlite.views import Views

PAGE_BYTES = 256 << 10
MAX_ANSWER_BYTES = 1 << 30
MAX_KEPT_BYTES = 4 << 30
MAX_CURSORS = 64
IDLE_SECONDS = 600
_STABLE_PLANS = apsw.SQLITE_DBCONFIG_ENABLE_QPSG


class Readers:
    def __init__(self, directory: Path, node_id: Any) -> None:
        self._directory, self._node_id = directory, node_id
        self._ledger = Ledger.of(directory)
        self._threads = futures.ThreadPoolExecutor(8, "raftplug-sqlite")
        self.pool = Pool()
        self.views = Views(self.pool)
        self._cursors: dict[str, tuple[Spool, bool, float]] = {}  # Least recently used first.
        self._mutex = threading.Lock()
        self._closed = False

    def _submit(self, work: Callable[[Callable[[], bool]], Result]) -> Future[Result]:
        """Unlike the pool's own future, this one can be cancelled while it runs."""
        future: Future[Result] = Future()

        def run() -> None:
            with suppress(InvalidStateError):
                try:
                    if not future.cancelled():
                        with self._ledger:
                            result = work(lambda: self._closed or future.cancelled())
                        if not self._closed:  # Else it was interrupted, and the replica refuses the read.
                            future.set_result(result)
                except Exception as error:
                    future.set_exception(error)

        self._threads.submit(run)
        return future

    def query(self, path: Callable[[], Path], fields: Result, holder: Callable[[], int]) -> Future[Result]:
        """Read what is committed, or what was committed for the query's ticket.  `holder` has the turn."""
        ticket = fields["ticket"]

        def work(given_up: Callable[[], bool]) -> Result:
            engine = self.pool.take(path)
            try:
                # The connection's view is fixed by now, so it is the ticket's if nothing was committed until now.
                if not ticket or ticket == holder():
                    return self._read_beside(engine, fields, given_up)
                if self.views.is_current(ticket):
                    return self._read_beside(engine, fields, given_up) | {"view": True}
            finally:
                self.pool.put(engine)
            if snapshot := self.views.snapshot_of(ticket):
                with snapshot.engine() as engine:
                    if engine.db.in_transaction:
                        return self._read_beside(engine, fields, given_up) | {"view": True}
            return ended()

        return self._submit(work)

    def open_view(self, path: Callable[[], Path]) -> Future[Result]:
        return self._submit(lambda _: {"ticket": self.views.open(path), "ready": True})

    def _read_beside(self, engine: Engine, fields: Result, given_up: Callable[[], bool]) -> Result:
        engine.resume(fields["last"])
        engine.given_up = given_up
        engine.db.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(fields["foreign_keys"]))
        return self._read(engine, fields)

    def read(self, engine: Engine, fields: Result) -> Result:
        """Query on the writer's connection.  The answer is not replicated, so its plan may depend on the parameters."""
        before = engine.db.config(_STABLE_PLANS, -1)
        engine.db.config(_STABLE_PLANS, 0 if fields["parameters"] else before)
        try:
            result = self._read(engine, fields | {"sql": engine.functions.aliased(fields["sql"], fields["parameters"])})
        finally:
            engine.db.config(_STABLE_PLANS, before)
        if "columns" in result:
            result["columns"] = [name.replace(engine.host.name, "") for name in result["columns"]]
        return result

    def _read(self, engine: Engine, fields: Result) -> Result:
        """The result has the "moment" with which a repetition gets the same time and random values."""
        wall_us, seed = fields["moment"] or (time.time_ns() // 1000, os.urandom(16))
        engine.allow(fields["steps"], wall_us, partial(bytes, seed))
        return engine.run(fields["sql"], fields["parameters"], Mode.READ, self._collect) | {"moment": [wall_us, seed]}

    def _collect(self, rows: Iterable[Any], result: Result) -> None:
        """The first page goes into the result; the others into a file, so that a slow client pins nothing."""
        pack, page, spool = msgpack.Packer().pack, bytearray(), None
        size = checksum = 0
        for row in rows:
            data = pack(row)
            if len(data) > MAX_RESULT_BYTES or size > MAX_ANSWER_BYTES:
                raise apsw.TooBigError(f"a row exceeds {MAX_RESULT_BYTES} bytes, or the answer {MAX_ANSWER_BYTES}")
            if size < PAGE_BYTES:
                result["rows"].append(list(row))
            else:
                spool = spool or Spool(self._directory)
                if len(page) >= PAGE_BYTES:
                    spool.append(len(page).to_bytes(4) + page)
                    page.clear()
                page += data
            size += len(data)
            checksum = crc32(data, checksum)
        result["checksum"] = checksum
        if spool is not None:
            spool.append(len(page).to_bytes(4) + page)
            result["cursor"] = self._keep(spool, True)

    def export(self, path: Callable[[], Path]) -> Future[Result]:
        def work(given_up: Callable[[], bool]) -> Result:
            copy = opened(path, Copy, Copy.close)
            if any(given_up() for _ in copy.steps()):
                return failure("InterruptError", "the export was cancelled")
            return {"cursor": self._keep(copy.spool, False)}

        return self._submit(work)

    def _keep(self, spool: Spool, has_rows: bool) -> list[Any]:
        id, cursors = uuid.uuid4().hex, self._cursors
        with self._mutex:
            while len(cursors) >= MAX_CURSORS or sum(each[0].size for each in cursors.values()) > MAX_KEPT_BYTES:
                del cursors[next(iter(cursors))]
            cursors[id] = spool, has_rows, time.monotonic()
        return [self._node_id, id, 0]

    def fetch(self, id: str, offset: int) -> Result:
        """A page; asking twice gives the same one."""
        with self._mutex:
            if id not in self._cursors:
                return failure("CursorLost", "the rest of the answer has expired: run the query again")
            spool, has_rows, _ = self._cursors.pop(id)
            self._cursors[id] = spool, has_rows, time.monotonic()
        size = PAGE_BYTES
        if has_rows:
            size, offset = min(int.from_bytes(spool.read(offset, 4)), PAGE_BYTES + MAX_RESULT_BYTES), offset + 4
        result: Result = {"data": spool.read(offset, size)}
        if offset + size < spool.size:
            result["cursor"] = [self._node_id, id, offset + size]
        return result

    def discard(self, id: str | None) -> None:
        """Drop a cursor, and those that are idle."""
        with self._mutex:
            for each, (_, _, used) in list(self._cursors.items()):
                if each == id or used < time.monotonic() - IDLE_SECONDS:
                    del self._cursors[each]

    def stop(self) -> None:
        """End the queries that run, and take no more."""
        self._closed = True
        self._threads.shutdown(cancel_futures=True)

    def close(self) -> None:
        self.stop()
        self._cursors.clear()
        self.pool.follow(None)
        self.views.clear()
