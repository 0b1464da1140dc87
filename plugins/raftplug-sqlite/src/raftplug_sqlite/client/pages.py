"""The part of the SQL client that sends queries, and fetches large results in pages.

The node that runs a query returns the first page of rows.  It keeps the other pages in a temporary file (readers.py),
and adds a "cursor" to the result: [node id, result id, offset of the next page].  Only that node has the pages, so two
mechanisms guard against its failure.  `keep` copies the pages to the client before the application sees any row.
`download` repeats the query on another node, and continues if the new result has the same checksum.
"""

from __future__ import annotations

import os
import sqlite3
import tempfile
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw

from raftplug import Consistency
from raftplug.errors import QueryFailed, RaftplugError, Unavailable
from raftplug.facade import Steps
from raftplug.kit.state import unpacked
from raftplug_sqlite.client.requests import Requests
from raftplug_sqlite.client.transaction import Transaction
from raftplug_sqlite.engine.files import Spool
from raftplug_sqlite.errors import checked
from raftplug_sqlite.results import AHEAD_S, Result, failure

KEPT_BYTES: Final = 128 << 20
"""Up to this many bytes of a result are copied to the client before a cursor returns its first row."""
_PAGE_S: Final = 1.0  # If a page takes longer than this, the client checks whether the node is still alive.
_STATUS_S: Final = 3.0


class _Origin(NamedTuple):
    """What is needed to repeat a query on another node, and to verify that its result is the same."""

    query: Result
    consistency: Consistency
    checksum: int


class _Kept(NamedTuple):
    """Describes the pages of a result that were copied to the client.  It is stored under the result's "kept" key.

    Attributes:
        spool: the temporary file with the pages.
        start: the offset of the next page in that file.
        ends: the end offsets of the next page and of each later page.
        rest: the fields of the last copied page other than its data, such as the "cursor" for further pages.
    """

    spool: Spool
    start: int
    ends: list[int]
    rest: Result


class _Cursor(list[Any]):
    """A result's "cursor", tagged with the reading process's id so that a forked child never frees the pages."""

    def __init__(self, fields: Iterable[Any], origin: _Origin | None) -> None:
        super().__init__(fields)
        self.pid = os.getpid()
        self.origin = origin


def _is_inherited(result: Result) -> bool:
    return isinstance(result["cursor"], _Cursor) and result["cursor"].pid != os.getpid()


def _keeps_answers(row: Result) -> bool:
    """Return whether a node may still have the result pages that it stored.  `row` is its entry in the cluster status.

    A node that is repairing corrupt state discards its pages, and the repair can take a long time.
    """
    is_repairing = any(problem["code"] == "state_damaged" for problem in row.get("problem_details") or ())
    return bool(row["role"] or row.get("liveness") == "alive") and not is_repairing


class Pages:
    """Sends the queries of one connection, and fetches their result pages."""

    def __init__(self, requests: Requests, transaction: Transaction) -> None:
        self._requests, self._transaction = requests, transaction

    def ask(self, query: Result, consistency: Consistency) -> Steps[Result]:
        """Run a query, and return its result with the first page."""
        return self._repeatable((yield self._requests.read(query, consistency)), query, consistency)

    def ask_without_quorum(self, query: Result, ahead_at: Any = None) -> Steps[Result | None]:
        """Run a query of a transaction that has not written as a stale read.  Return None if that gives no result.

        Such a transaction reads the state at the place in the log where it got its turn or view.  A replica answers
        from exactly that state, or says that it lacks it.  The node `ahead_at`, if given, waits briefly for the turn.
        """
        is_ahead = ahead_at is not None
        timeout = min(AHEAD_S, self._requests.timeout or AHEAD_S) if is_ahead else None
        try:
            result = yield self._requests.read(query | {"exact": True, "ahead": is_ahead}, "stale", ahead_at, timeout)
        except QueryFailed:  # The node has an earlier release, or else the query fails with a quorum too.
            return None
        return None if result.get("error") == "Ended" else self._repeatable(result, query, "linearizable")

    @staticmethod
    def _repeatable(result: Result, query: Result, consistency: Consistency) -> Result:
        """Return a query's result, and remember how to repeat the query if the node loses the remaining pages."""
        if "cursor" in result:
            # "moment" is the time and random seed that the query used, so the repetition gets the same values.
            repetition = query | {"moment": result["moment"]} if "moment" in result else query
            result["cursor"] = _Cursor(result["cursor"], _Origin(repetition, consistency, result["checksum"]))
        return result

    def download(self, result: Result) -> Steps[Result]:
        """Fetch a result's next page from the node that ran the query.

        If that node has lost the pages, run the query again, possibly on another node.  If the new result has the same
        checksum, continue at the same offset in it.  Otherwise return the "CursorLost" error.
        """
        node, id, offset = result["cursor"]
        origin = getattr(result["cursor"], "origin", None)
        page = yield from self._page_at(node, id, offset)
        if page.get("error") == "CursorLost" and origin is not None:
            query = origin.query
            # If the query's transaction has ended, repeat the query outside of one.
            if query.get("ticket") != self._transaction.ticket:
                query = {key: value for key, value in query.items() if key != "ticket"}
            result = yield from self.ask(query, origin.consistency)
            if result.get("checksum") == origin.checksum and "cursor" in result:  # Equal results have equal pages.
                node, id, _ = result["cursor"]
                page = yield from self._page_at(node, id, offset)
        if "cursor" in page:
            page["cursor"] = _Cursor(page["cursor"], origin)
        else:
            self.discard(result)
        return page

    def _page_at(self, node: Any, id: str, offset: int) -> Steps[Result]:
        """Fetch a page from a specific node.

        Between attempts, check that the node is alive, so that its failure is noticed before the full timeout.
        """
        query = {"op": "fetch", "cursor": id, "offset": offset}
        deadline = time.monotonic() + self._requests.timeout
        wait_s = _PAGE_S
        client = self._requests.client
        while client is not None and time.monotonic() + 2 * wait_s < deadline:
            with suppress(Unavailable):
                return dict((yield self._requests.read(query, "stale", node, wait_s)))
            wait_s *= 2
            with suppress(Unavailable):
                status = yield client.status_async(_STATUS_S)
                if not any(row["id"] == node and _keeps_answers(row) for row in status["nodes"]):
                    return failure("CursorLost", f"the rest of the answer was lost with {node}: run the query again")
        return dict((yield self._requests.read(query, "stale", node, max(_PAGE_S, deadline - time.monotonic()))))

    def fetch(self, result: Result) -> Steps[Result]:
        """Return a result's next page with its rows, from the copy that `keep` has made, or else from the node."""
        if _is_inherited(result):
            raise sqlite3.OperationalError("the query belongs to the process that this one was forked from: repeat it")
        if "kept" in result:
            spool, start, ends, rest = result["kept"]
            try:
                page = {"data": spool.read(start, ends[0] - start)}
            except apsw.IOError as error:
                raise sqlite3.OperationalError(f"{error}: run the query again") from None
            if len(ends) > 1:
                page |= {"cursor": result["cursor"], "kept": _Kept(spool, ends[0], ends[1:], rest)}
            else:
                page |= rest
        elif "next_page" in result:
            page = dict(result["next_page"])  # A copy, since the fetch is repeated if a signal interrupts it.
        else:
            page = checked((yield from self.download(result)))
        page["rows"] = list(unpacked([page.pop("data")]))
        return page

    def keep(self, result: Result) -> Steps[Result]:
        """Copy a result's remaining pages to a temporary file, as far as they fit.  Return the result, or an error.

        The first page that cannot be written stays in memory, as "next_page".  Fetching it again is not always
        possible, because the node frees a result once the client has received its last page.
        """
        page = result
        spool = None
        ends: list[int] = []
        while "cursor" in page and (not ends or ends[-1] < KEPT_BYTES):
            self._transaction.restart_idle_timer()
            following = yield from self.download(page)
            if "error" in following:
                return following
            try:
                spool = spool or Spool(Path(tempfile.gettempdir()))
                spool.append(following["data"])
            except OSError as error:
                # An OSError without an errno, such as a signal handler's TimeoutError, is not a write failure.
                if error.errno is None:
                    raise
                page = page | {"next_page": following}
                break
            del following["data"]
            page = following
            ends.append(spool.size)
        if spool is None or not ends:
            return page
        return result | {"kept": _Kept(spool, start=0, ends=ends, rest=page)}

    def discard(self, result: Result) -> None:
        """Tell the node to free the remaining pages of a result, without waiting for its response."""
        result = result["kept"].rest if "kept" in result else result
        result = result.get("next_page", result)
        if "cursor" in result and not _is_inherited(result):
            node, id, _ = result["cursor"]
            with suppress(RaftplugError):
                self._requests.read({"op": "discard", "cursor": id}, "stale", node)
