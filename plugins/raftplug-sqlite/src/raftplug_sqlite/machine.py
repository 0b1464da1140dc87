"""The state machine.

Each call of a transaction is a log entry, and every replica holds the open transaction: so it costs linear time and
survives a failover.  A snapshot has the committed pages and the calls of the open transaction.
"""

import errno
import shutil
from collections.abc import Iterable, Iterator
from dataclasses import astuple
from functools import partial
from itertools import chain, takewhile
from pathlib import Path
from typing import Any
from zlib import crc32

import apsw

from raftplug import ApplyContext, Wait
from raftplug.errors import LocalFailure, OutOfSpace
from raftplug.kit.ops import Ops, int64, list_of, of_type, optional, whole
from raftplug.kit.state import digest_of, read_stream, write_stream
from raftplug_sqlite.engine import MAX_STEPS, Result, failure
from raftplug_sqlite.files import ROOM_BYTES, Copy, Spool, has_room, is_lack_of_space, new_path, remove
from raftplug_sqlite.readers import Readers
from raftplug_sqlite.turns import LEASE_US, MAX_TICKETS, Ticket, Turns
from raftplug_sqlite.writer import Call, Writer, fault_of, written

MAX_STATEMENTS = 50_000


def _parameters(value: Any, what: str) -> Any:
    if type(value) not in (list, dict):
        raise ValueError(f"{what} must be a list or a dict")
    return value


def _statements(value: Any, what: str) -> Any:
    if type(value) is not list or len(value) > MAX_STATEMENTS:
        raise ValueError(f"{what} must be a list of at most {MAX_STATEMENTS}")
    for each in value:
        if type(each) is not list or len(each) != 2 or type(each[0]) is not str or type(each[1]) not in (list, dict):
            raise ValueError("a statement must be [sql, parameters]")
    return value


def _steps(value: Any, what: str) -> Any:
    if type(value) is not int or not 0 < value <= MAX_STEPS:
        raise ValueError(f"{what} must be from 1 to {MAX_STEPS}")
    return value


def _last(value: Any, what: str) -> None:
    if type(value) is not list or len(value) != 2:
        raise ValueError(f"{what} must be [rowid, changes]")
    for each in value:
        int64(each, what)


_YES, _ZERO = optional(of_type(bool), True), optional(whole, 0)
_CALL: dict[str, Any] = {"steps": _steps, "ticket": _ZERO, "last": optional(_last, (0, 0))}
OPS = Ops(
    {
        "execute": {"statements": _statements, "atomic": _YES, "foreign_keys": _YES, **_CALL},
        "begin": {"single": optional(of_type(bool), False), "patience": _ZERO},
        "renew": {"tickets": list_of(whole)},
        "stage": {"ticket": whole, "data": of_type(bytes)},
        **{op: {"ticket": whole} for op in ("commit", "rollback", "replace")},
    }
)
QUERIES = Ops(
    {
        "query": {"sql": of_type(str), "parameters": _parameters, **_CALL},
        "turn": {"ticket": whole},
        "export": {},
        "fetch": {"cursor": of_type(str), "offset": whole},
        "discard": {"cursor": of_type(str)},
    }
)


def _seed(at: ApplyContext, position: int | None) -> bytes:
    return at.random(position).randbytes(16)


def _sqlite_of(version: int) -> str:
    return f"{version // 10**8}.{version // 10**5 % 1000}.{version // 100 % 1000}"


class Machine:
    """An SQLite database.  The option `accept_sqlite` names another SQLite whose log entries this node may apply."""

    version = apsw.SQLITE_VERSION_NUMBER * 100 + 1  # So the log records the group's SQLite.

    @staticmethod
    def check_options(options: dict[str, Any]) -> None:
        """Raise ValueError for an unknown option."""
        if unknown := options.keys() - {"accept_sqlite"}:
            raise ValueError(f"unknown option {min(unknown)!r}: the sqlite machine has only accept_sqlite")

    def __init__(self, directory: Path, node_id: Any, options: dict[str, Any]) -> None:
        self.check_options(options)
        self._accepted = {_sqlite_of(self.version), *str(options.get("accept_sqlite", "")).split(",")}
        self._directory, self._node_id = directory, node_id
        for file in directory.glob("state-*"):
            file.unlink()
        self._writer = Writer(new_path(directory))
        self._readers = Readers(directory, node_id)
        self._turns = Turns()
        self._staged: Spool | None = None
        self._lost: Spool | None = None  # The journal of a transaction that a failed query has rolled back here.
        self._is_halted = False  # The disk was full: only the committed pages are whole.

    def apply_at(self, transition: Any, at: ApplyContext) -> Any:
        (result,) = self._apply_all([(None, transition)], at)
        if isinstance(result, Exception):
            raise result
        return result

    def apply_batch_at(self, transitions: list[Any], at: ApplyContext) -> list[Any]:
        return self._apply_all(enumerate(transitions), at)

    def _apply_all(self, transitions: Iterable[tuple[int | None, Any]], at: ApplyContext) -> list[Any]:
        if at.version not in (1, self.version) and (theirs := _sqlite_of(at.version)) not in self._accepted:
            raise LocalFailure(
                f"the log was written for SQLite {theirs}, and this node has {_sqlite_of(self.version)}: "
                f"to upgrade, start it with the machine option accept_sqlite={theirs}"
            )
        results: list[Any] = []
        calls: list[Call] = []
        try:
            self._recover()
            for position, transition in transitions:
                try:
                    fields = OPS.parse(transition)
                except ValueError as error:
                    results += [*self._flush(calls), error]
                    continue
                op = transition["op"]
                if op == "execute" and not fields["ticket"] and self._turns.is_free():
                    if calls and calls[0].foreign_keys != fields["foreign_keys"]:
                        results += self._flush(calls)
                    calls.append(self._call(fields, at, position))
                else:
                    results += [*self._flush(calls), self._apply(op, fields, at, position)]
            return results + self._flush(calls)
        except (apsw.Error, LocalFailure, OSError) as error:
            self._require_space(error)
            if isinstance(error, apsw.Error):
                raise LocalFailure(f"SQLite failed in {self._directory}: {error}") from error
            raise

    def _require_space(self, error: BaseException, has_changed: bool = True) -> None:
        """Raises OutOfSpace if a full disk caused the error.  `has_changed`: whether the writer was at work."""
        if not is_lack_of_space(error.__cause__ or error, self._directory):
            return
        if has_changed:
            self._is_halted = True
        # A copy that did not fit has freed its space again: wait for more than there is now.
        needed = ROOM_BYTES + min(shutil.disk_usage(self._directory).free, self._writer.size)
        text = f"the disk is full: SQLite cannot write in {self._directory}"
        raise OutOfSpace(text, partial(self._reset, needed)) from error

    def _reset(self, needed: int) -> bool:
        """Become an empty database, if `needed` bytes are free."""
        if not has_room(self._directory, needed):
            return False
        self._readers.close()  # Their connections would keep the space of the old file.
        try:
            self._switch(new_path(self._directory), 0)
        except apsw.Error as error:
            raise LocalFailure(f"SQLite failed in {self._directory}, although it has space: {error}") from error
        for file in self._directory.glob("state-*"):
            if not file.name.startswith(self._writer.path.name):
                file.unlink(missing_ok=True)
        self._readers = Readers(self._directory, self._node_id)
        self._turns, self._staged, self._lost, self._is_halted = Turns(), None, None, False
        return True

    def _call(self, fields: Result, at: ApplyContext, position: int | None) -> Call:
        settings = fields["atomic"], fields["foreign_keys"], fields["steps"], fields["last"]
        return Call(fields["statements"], *settings, at.wall_us, at.max_state_bytes, partial(_seed, at, position))

    def _flush(self, calls: list[Call]) -> list[Any]:
        if not calls:
            return []
        results = self._writer.together(calls) or [self._writer.alone(call) for call in calls]
        calls.clear()
        return results

    def _apply(self, op: str, fields: Result, at: ApplyContext, position: int | None) -> Any:
        turns, now = self._turns, at.time_us
        if op == "renew":
            return [id for id in fields["tickets"] if not turns.renew(id, now)]
        if op == "begin":
            if len(turns.tickets) >= MAX_TICKETS:
                return failure("Busy", "database is locked: too many transactions are waiting")
            id = at.epoch + (at.index if position is None else at.indexes[position])
            turns.add(id, Ticket(now + LEASE_US, fields["single"], fields["patience"]), now)
            return {"ticket": id, "ready": id == turns.holder}
        id = fields["ticket"]
        if op == "rollback":
            self._end(id, at)
            return {}
        if not id:
            return failure("Busy", "database is locked")
        if refusal := self._refusal(id):
            return refusal
        turns.renew(id, now)
        turns.tickets[id].patience = 0
        result: Any
        if op == "commit":
            result = self._writer.end(True)
        elif op == "replace":
            result = self._replace()
        elif op == "stage":
            self._staged = self._staged or Spool(self._directory)
            self._staged.append(fields["data"])
            if not 0 < at.max_state_bytes < self._staged.size:
                return {}
            result = failure("FullError", "the file is larger than max_state_bytes")
        elif turns.tickets[id].single:
            (result,) = self._flush([self._call(fields, at, position)])
        else:
            result = self._writer.inside(self._call(fields, at, position))
            if self._writer.journal is not None:
                return result
        self._end(id, at)
        return result

    def _refusal(self, ticket: int) -> Result:
        if ticket in (0, self._turns.holder):
            return {}
        return failure("Ended", "the transaction was rolled back, after an error or because its lease expired")

    def _end(self, ticket: int, at: ApplyContext) -> None:
        if ticket in self._turns.tickets:
            if ticket == self._turns.holder:
                self._writer.end(False)
                self._staged = self._lost = None
            self._turns.remove(ticket, at.time_us)
            at.touch(str(ticket), str(self._turns.holder))

    def _replace(self) -> Result:
        if self._staged is None or self._staged.read(0, 16) != b"SQLite format 3\0":
            return failure("NotADBError", "the file is not an SQLite database")
        path = written(self._directory, self._staged.pieces())
        if fault := fault_of(path):
            remove(path)
            return failure("NotADBError", f"the file cannot be loaded: {fault}")
        self._switch(path, crc32(self._staged.read(0, 100)))
        return {}

    def _switch(self, path: Path, digest: int) -> None:
        old, self._writer = self._writer, Writer(path, digest)
        old.close()

    def _recover(self) -> None:
        if self._lost is not None:
            self._writer.replay(self._lost)
            self._lost = None

    def due(self) -> int | None:
        return self._turns.due()

    def tick(self, at: ApplyContext) -> None:
        if (due := self.due()) is not None and due <= at.time_us:
            try:
                self._end(self._turns.holder, at)
            except apsw.Error as error:
                self._require_space(error)
                raise LocalFailure(f"SQLite failed in {self._directory}: {error}") from error

    def restored(self, at: ApplyContext) -> None:
        """A transaction from a backup may lack statements that its client has seen succeed."""
        for ticket in list(self._turns.tickets):
            self._end(ticket, at)

    def query(self, request: Any) -> Any:
        fields, op = QUERIES.parse(request), request["op"]
        self._readers.discard(fields["cursor"] if op == "discard" else None)
        if op == "discard":
            return {}
        if op == "fetch":
            return self._readers.fetch(fields["cursor"], fields["offset"])
        if op == "export":
            return self._readers.export(lambda: self._writer.path)
        ticket = fields["ticket"]
        if op == "turn":
            return ticket == self._turns.holder or ticket not in self._turns.tickets or Wait(str(ticket))
        if self._is_halted:
            if ticket:
                raise LocalFailure("the disk is full, so this replica has lost the open transaction")
            return self._readers.query(lambda: self._writer.path, fields, dict)
        self._recover()
        writer = self._writer
        if ticket != self._turns.holder or writer.journal is None:
            return self._readers.query(lambda: self._writer.path, fields, partial(self._refusal, ticket))
        try:
            return self._readers.read(writer.engine, fields)
        except BaseException:
            self._lost = writer.journal
            raise
        finally:
            if not writer.engine.db.in_transaction:
                self._lost = writer.journal

    def state_sizes(self) -> dict[str, int]:
        return {"state": self._writer.size, "history": 0}

    def digest(self) -> bytes:
        return digest_of(self._writer.digest, sum(self._turns.tickets) << 32)

    def stream_snapshot(self, index: int, term: int) -> Iterator[bytes]:
        tickets = [[id, *astuple(ticket)] for id, ticket in self._turns.tickets.items()]
        records: Iterable[Any] = [[self._writer.digest, self._turns.since, tickets]]
        for spool in (self._lost or self._writer.journal, self._staged):
            records = chain(records, spool.pieces() if spool else (), [None])
        copy = Copy(self._writer.path)

        def parts() -> Iterator[bytes]:
            try:
                yield from copy.steps()
            except (apsw.Error, OSError) as error:
                self._require_space(error, has_changed=False)
                raise OSError(errno.EIO, f"cannot copy the database: {error}") from error
            yield from write_stream(1, chain(records, copy.spool.pieces()))

        return parts()

    def load_snapshot(self, index: int, term: int, pieces: Iterable[bytes]) -> None:
        try:
            self._load(pieces)
        except (apsw.Error, LocalFailure, OSError) as error:
            self._require_space(error)
            raise

    def _load(self, pieces: Iterable[bytes]) -> None:
        _, records = read_stream(pieces, "sqlite", newest=1)
        digest, since, tickets = next(records)
        journal, staged = Spool(self._directory), Spool(self._directory)
        for spool in (journal, staged):
            for piece in takewhile(bool, records):
                spool.append(piece)
        path = written(self._directory, records)
        self._turns, self._staged, self._lost = Turns(), staged, None
        self._switch(path, digest)
        for id, *ticket in tickets:
            self._turns.add(id, Ticket(*ticket), since)
        self._writer.replay(journal)

    def close(self) -> None:
        self._readers.close()
        self._writer.close()
