"""A client's requests to the machine, and the pages of large answers."""

from __future__ import annotations

import os
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final

import apsw

from raftplug import Client, Consistency, Node
from raftplug.errors import QueryFailed, RaftplugError, Unavailable
from raftplug.facade import Steps
from raftplug.kit.state import unpacked
from raftplug_sqlite._compat import is_too_new
from raftplug_sqlite.errors import checked
from raftplug_sqlite.files import Spool
from raftplug_sqlite.results import Result, failure

Progress = Callable[[int], object] | None
KEPT_BYTES: Final = 128 << 20
"""So much of an answer is copied to the client before a cursor shows a row."""
_PAGE_S: Final = 1.0  # A page that takes longer makes the client ask whether its node is there.
_STATUS_S: Final = 3.0
_OPTIONAL: Final = ("moment", "foreign_keys")


class _Cursor(list[Any]):
    """The "cursor" of a result, with the process that reads it: a forked child must not free its parent's pages.

    `origin` has the query, its consistency and its answer's checksum, with which another node can take over.
    """

    def __init__(self, fields: Iterable[Any], origin: tuple[Result, Consistency, int] | None) -> None:
        super().__init__(fields)
        self.pid, self.origin = os.getpid(), origin


def _is_inherited(result: Result) -> bool:
    return isinstance(result["cursor"], _Cursor) and result["cursor"].pid != os.getpid()


def _keeps_answers(row: Result) -> bool:
    """Whether the node with this status may still have its pages.  A repair discards them, and can take long."""
    is_repairing = any(problem["code"] == "state_damaged" for problem in row.get("problem_details") or ())
    return bool(row["role"] or row.get("liveness") == "alive") and not is_repairing


class Pages:
    """The base of `Database`."""

    timeout: float
    _target: Client | Node
    _group: str | None
    _ticket: int

    def _propose(self, transition: Result) -> Any:
        if isinstance(self._target, Client):
            return self._target.propose_async(transition, self.timeout)
        return self._target.propose(transition, timeout=self.timeout, group=self._group)

    def _read(self, query: Result, consistency: Consistency, at: Any = None, timeout: float | None = None) -> Any:
        timeout = timeout or self.timeout
        if isinstance(self._target, Client):
            return self._target.read_async(query, timeout, consistency=consistency, at=at)
        return self._target.read_async(query, timeout=timeout, group=self._group, consistency=consistency)

    def _ask(self, query: Result, consistency: Consistency) -> Steps[Result]:
        try:
            result: Result = yield self._read(query, consistency)
        except QueryFailed as error:
            if not is_too_new(error):
                raise
            result = yield self._read({key: query[key] for key in query.keys() - _OPTIONAL}, consistency)
        if "cursor" in result:
            again = query | {"moment": result["moment"]} if "moment" in result else query
            result["cursor"] = _Cursor(result["cursor"], (again, consistency, result["checksum"]))
        return result

    def _page(self, result: Result) -> Steps[Result]:
        cursor, origin = result["cursor"], getattr(result["cursor"], "origin", None)
        page = yield from self._page_at(*cursor)
        if page.get("error") == "CursorLost" and origin is not None:
            query, consistency, checksum = origin
            if query.get("ticket") != self._ticket:
                query = {key: value for key, value in query.items() if key != "ticket"}
            result = yield from self._ask(query, consistency)
            if result.get("checksum") == checksum and "cursor" in result:  # An equal answer has equal pages.
                page = yield from self._page_at(result["cursor"][0], result["cursor"][1], cursor[2])
        if "cursor" in page:
            page["cursor"] = _Cursor(page["cursor"], origin)
        else:
            yield from self._discard(result)
        return page

    def _page_at(self, node: Any, id: str, offset: int) -> Steps[Result]:
        query, until, wait = {"op": "fetch", "cursor": id, "offset": offset}, time.monotonic() + self.timeout, _PAGE_S
        while isinstance(self._target, Client) and time.monotonic() + 2 * wait < until:
            with suppress(Unavailable):
                return dict((yield self._read(query, "stale", node, wait)))
            wait *= 2
            with suppress(Unavailable):
                rows = (yield self._target.status_async(_STATUS_S))["nodes"]
                if not any(row["id"] == node and _keeps_answers(row) for row in rows):
                    return failure("CursorLost", f"the rest of the answer was lost with {node}: run the query again")
        return dict((yield self._read(query, "stale", node, max(_PAGE_S, until - time.monotonic()))))

    def _fetch(self, result: Result) -> Steps[Result]:
        """The page after a result that has a "cursor"."""
        if _is_inherited(result):
            raise sqlite3.OperationalError("the query belongs to the process that this one was forked from: repeat it")
        if "kept" in result:
            spool, start, ends, rest = result["kept"]
            try:
                page = {"data": spool.read(start, ends[0] - start)}
            except apsw.IOError as error:
                raise sqlite3.OperationalError(f"{error}: run the query again") from None
            page |= {"cursor": result["cursor"], "kept": (spool, ends[0], ends[1:], rest)} if ends[1:] else rest
        elif "next_page" in result:
            page = dict(result["next_page"])  # A copy, since the fetch is repeated if a signal interrupts it.
        else:
            page = checked((yield from self._page(result)))
        page["rows"] = list(unpacked([page.pop("data")]))
        return page

    def _keep(self, result: Result) -> Steps[Result]:
        """Copy the pages after a result into a temporary file, as far as they fit.  Gives an error if they are lost.

        The first page that cannot be written stays in memory, as "next_page".  It could not always be fetched again,
        because the node frees an answer once its last page has arrived here.
        """
        page, spool, ends = result, None, list[int]()
        while "cursor" in page and (not ends or ends[-1] < KEPT_BYTES):
            if "error" in (following := (yield from self._page(page))):
                return following
            try:
                spool = spool or Spool(Path(tempfile.gettempdir()))
                spool.append(following["data"])
            except OSError as error:
                if error.errno is None:  # Such as a signal handler's TimeoutError.
                    raise
                page = page | {"next_page": following}
                break
            del following["data"]
            page = following
            ends.append(spool.size)
        return result | {"kept": (spool, 0, ends, page)} if ends else page

    def _discard(self, result: Result) -> Steps[None]:
        """Free the pages after a result, without waiting."""
        result = result["kept"][-1] if "kept" in result else result
        result = result.get("next_page", result)
        if "cursor" in result and not _is_inherited(result):
            with suppress(RaftplugError):
                self._read({"op": "discard", "cursor": result["cursor"][1]}, "stale", result["cursor"][0])
        yield from ()

    def _export(
        self, file: IO[bytes], progress: Progress = None, consistency: Consistency = "linearizable"
    ) -> Steps[None]:
        """Write the committed state as an ordinary SQLite file."""
        page, size = checked((yield self._read({"op": "export"}, consistency))), 0
        while "cursor" in page:
            page = checked((yield from self._page(page)))
            file.write(page["data"])
            size += len(page["data"])
            if progress:
                progress(size)
