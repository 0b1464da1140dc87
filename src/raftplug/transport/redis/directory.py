"""The directory: the one stream in which all processes with the same key prefix announce themselves.

Each node appends its record every few seconds, and a record with "gone" when it stops.  Every process reads the stream
from its beginning, and keeps the newest record of each process.  That is how clients and new nodes find a cluster.

Records are hints, because every user of the Redis can write them.  So their number is bounded, and the *believed* ones,
which pass the check of their signature, have a bound of their own: forged records cannot push them out.  Believed
records from before a rotation of the cluster key are dropped, though.  Else a client with the old key would send its
requests, perhaps in clear text, to nodes that refuse them.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

import msgpack

from raftplug.transport.redis.command_kinds import Command
from raftplug.transport.redis.compaction import ANNOUNCE_S, MAX_ENTRIES, RECORD_FIELD, Compaction, Process, read_entry
from raftplug.transport.redis.link import Link
from raftplug.transport.redis.problem_list import Fault, ProblemList
from raftplug.transport.redis.stream_ids import START, TTL_S, Cursor, FarFuture, entries_of, last_id_of, time_ms

_Records = dict[Process, tuple[int, dict[str, Any]]]
"""For each process, in the order of reading: when its record was written, by the server's clock, and the record."""

_ENTRIES_PER_READ: Final = 1000
_MAX_BELIEVED: Final = 10_000
_MAX_UNBELIEVED: Final = 100
_SILENT_MS: Final = 15_000  # A node that runs renews its record sooner, however many groups it has.
_READ_S: Final = 0.5  # The least time between two reads.
_CHECK_S: Final = 2.0  # The least time between two checks that a silent stream still exists.
_NEVER: Final = -math.inf  # The time of something that has not happened.
_FAR_FUTURE: Final = "the directory {key} was recreated: another process wrote an entry with an ID in the far future"


class Directory:
    """Announces this process, reads the stream, and keeps the newest record of each process.

    It does no I/O.  A method that takes a `link` queues commands on it: that is the writer of the server that holds the
    key.  The replies come back through `answered`.  `now` is in seconds of the transport's clock.

    Attributes:
        key: of the stream.
        record: of this process; None until it announces itself.
        announce_due: whether the record must be written.
        has_news: whether records were read, or reading became possible.  The transport's wait then returns.
        is_believed: returns whether a record is authentic.
    """

    def __init__(self, key: bytes, far_future: FarFuture, problems: ProblemList) -> None:
        self.key = key
        self.record: dict[str, Any] | None = None
        self.announce_due = False
        self.has_news = False
        self.is_believed: Callable[[dict[str, Any]], bool] = lambda record: True
        self._far_future = far_future
        self._problems = problems
        self._cursor = Cursor(START)
        self._compaction = Compaction(key, self._believes)
        self._believed: _Records = {}
        self._unbelieved: _Records = {}
        self._newest_ms = 0  # The time of the last entry, by the server's clock.
        self._entries_read = 0  # Since the beginning of the stream.
        self._read_all_at: float | None = None  # When the end of the stream was first reached.
        self._has_written = False
        self._is_reading = False
        self._is_read_wanted = False  # A read was due while there was no connection.
        self._last_read_at = _NEVER
        self._checked_at = _NEVER

    # ------------------------------------------------------------ what is known

    def records(self) -> list[dict[str, Any]]:
        """Return all records that are believed, and the newest of the others."""
        return [dict(record) for known in (self._believed, self._unbelieved) for _, record in known.values()]

    def is_complete(self, now: float) -> bool:
        """Return whether the record of every process that announces itself is known.

        A long stream may have lost records to its length limit before it was read.  Then it is complete only once every
        process has had the time to announce itself again.
        """
        if self._read_all_at is None:
            return False
        is_short = self._entries_read < MAX_ENTRIES // 2
        return is_short or now - self._read_all_at >= ANNOUNCE_S

    # ----------------------------------------------------------------- commands

    def announce(self, link: Link, now: float) -> None:
        """Write the record of this process, if there is one and a connection."""
        if self.record is not None and link.wire is not None:
            self.announce_due = False
            self._write(self.record, link, now)

    def announce_again(self) -> None:
        """Have the record written again: the server may have lost it."""
        self.announce_due = self.record is not None

    def withdraw(self, link: Link, now: float) -> None:
        """Write that this process is gone, and read the stream once more, for `delete_if_last`."""
        if self.record is not None:
            self._write({"id": self.record.get("id"), "cluster": self.record.get("cluster"), "gone": True}, link, now)
            self._read_next(link, now)

    def delete_if_last(self, link: Link, now: float) -> bool:
        """Delete the stream if no other process is known, after `withdraw`.  Returns whether it does."""
        is_last = self._has_written and not self._is_reading and not (self._believed or self._unbelieved)
        if self.record is None or link.wire is None or not is_last:
            return False
        link.expire(self.key, 0, now)
        return True

    def read_if_due(self, link: Link, now: float) -> bool:
        """Read the new entries, at most every half second.  Returns whether a command was queued."""
        self._is_read_wanted = link.wire is None
        if link.wire is None or self._is_reading or now - self._last_read_at < _READ_S:
            return False
        self._read_next(link, now)
        return True

    # ------------------------------------------------------------------ replies

    def answered(self, kind: Command, reply: Any, link: Link, now: float) -> None:
        """Handle the success of a command about the stream."""
        if kind is Command.ANNOUNCE:
            self._on_announced(reply, link, now)
        elif kind is Command.READ_DIRECTORY:
            self._on_read(entries_of(reply), link, now)
        elif kind is Command.DIRECTORY_INFO:
            self._cursor.compare(last_id_of(reply))
            if self._cursor.id == START:  # The stream has fallen behind the cursor, so it is a new one.
                self._read_from_start()
        elif kind is Command.SCAN_DIRECTORY:
            entries = entries_of(reply)
            if entries and not self._far_future.holds(entries[-1][0]):  # Else all records would look expired.
                self._compaction.scanned(entries, link, now)
        elif kind is Command.COPY_RECORD:
            self._compaction.copied(reply, link, now)

    def _on_announced(self, entry_id: bytes, link: Link, now: float) -> None:
        self._has_written = True
        link.expire(self.key, TTL_S, now)
        if self._far_future.holds(entry_id):
            self.recreate(link, now)
        else:
            self._compaction.begin_if_due(link, now)

    def _on_read(self, entries: list[Any], link: Link, now: float) -> None:
        if self._checked_at == _NEVER:  # A stream that was never read cannot have fallen behind, so it needs no check.
            self._checked_at = now
        self._is_reading = False
        is_at_end = len(entries) < _ENTRIES_PER_READ
        self._add_entries(entries, is_at_end, now)
        if not is_at_end:
            self._read_next(link, now)
        elif not entries and now - self._checked_at >= _CHECK_S:
            # A read returns nothing also if the stream is gone, or has fallen behind the cursor.
            self._checked_at = now
            link.command(Command.DIRECTORY_INFO, self.key, now, b"XINFO", b"STREAM", self.key)

    def read_failed(self) -> None:
        """Allow the next read, since the last one got an error or will get no reply."""
        self._is_reading = False

    def gone(self) -> None:
        """Start over, since the stream does not exist any more."""
        self._read_from_start()
        self.announce_again()

    def connected(self) -> None:
        """Handle a new connection, behind which may be another server: read and write everything again."""
        self._is_reading = False
        self.has_news |= self._is_read_wanted
        self.gone()

    def moved(self) -> None:
        """Handle that another server of a Redis Cluster holds the stream."""
        self._last_read_at = _NEVER
        self.connected()

    def recreate(self, link: Link, now: float) -> None:
        """Delete a stream that holds an id of the far future, at most once a second, and announce again."""
        if self.record is not None and self._far_future.may_recreate(self.key, now):
            self._problems.add(Fault.FAR_FUTURE_ID, self.key, _FAR_FUTURE.format(key=self.key.decode()))
            link.expire(self.key, 0, now)
            self._read_from_start()
            self.announce_due = True

    # ------------------------------------------------------ writing and reading

    def _write(self, record: dict[str, Any], link: Link, now: float) -> None:
        data: bytes = msgpack.packb(record)
        words = (b"XADD", self.key, b"MAXLEN", b"~", b"%d" % MAX_ENTRIES, b"*", RECORD_FIELD, data)
        link.command(Command.ANNOUNCE, self.key, now, *words)

    def _read_next(self, link: Link, now: float) -> None:
        self._last_read_at = now
        self._is_reading = True
        words = (b"XREAD", b"COUNT", b"%d" % _ENTRIES_PER_READ, b"STREAMS", self.key, self._cursor.id or START)
        link.command(Command.READ_DIRECTORY, self.key, now, *words)

    def _read_from_start(self) -> None:
        """Read the stream from its beginning.  The known records stay."""
        self._cursor.id = START
        self._entries_read = 0
        self._read_all_at = None

    def _add_entries(self, entries: list[Any], is_at_end: bool, now: float) -> None:
        """Update the records from entries of the stream, which are pairs of id and fields."""
        self._entries_read += len(entries)
        self._compaction.count_new(len(entries))
        if is_at_end and self._read_all_at is None:
            self._read_all_at = now
        for entry_id, fields in entries:
            self._cursor.id = entry_id
            if not self._far_future.holds(entry_id):
                self._newest_ms = time_ms(entry_id)
            entry = read_entry(fields, self._newest_ms)
            if entry is not None:
                self._add_record(entry.process, entry.record, entry.written_ms)
        if entries:
            # The server's clock stamped all entries, so a record that was not repeated for a time to live is stale.
            oldest_ms = self._newest_ms - TTL_S * 1000
            _prune(self._believed, oldest_ms, _MAX_BELIEVED)
            _prune(self._unbelieved, oldest_ms, _MAX_UNBELIEVED)
            self._forget_rotated_clusters()

    def _add_record(self, process: Process, record: dict[str, Any], written_ms: int) -> None:
        is_gone = bool(record.get("gone"))
        # A node's record replaces its last one also if only one of the two is believed: it may have changed its key.
        for known in (self._believed, self._unbelieved):
            if process in known and (is_gone or _is_same_node(known[process][1], record)):
                del known[process]
        if not is_gone:
            known = self._believed if self._believes(record) else self._unbelieved
            known.pop(process, None)  # So that it moves to the end.
            known[process] = (written_ms, record)
            self.has_news = True

    def _forget_rotated_clusters(self) -> None:
        """Drop the believed records of a cluster that now announces itself only under a key that this process lacks.

        Nodes that were killed before the rotation of the key have left them.
        """
        if not self._unbelieved:
            return
        believed_ms = _last_announced(self._believed)
        unbelieved_ms = _last_announced(self._unbelieved)
        for key, (_, record) in list(self._believed.items()):
            cluster_id = _cluster_id(record)
            if cluster_id and unbelieved_ms.get(cluster_id, 0) - believed_ms[cluster_id] > _SILENT_MS:
                del self._believed[key]

    def _believes(self, record: dict[str, Any]) -> bool:
        try:
            return self.is_believed(record)
        except Exception:  # Anyone can write a record, so a malformed one must not stop this process.
            return False


def _cluster_id(record: dict[str, Any]) -> str:
    """Return the id of the record's cluster; empty before that is founded."""
    founded = record.get("founded")
    return founded if isinstance(founded, str) else ""


def _is_same_node(one: dict[str, Any], other: dict[str, Any]) -> bool:
    """Return whether two records with equal names are of one node.  Another cluster may use the same names."""
    return any(one.get(field) and one[field] == other.get(field) for field in ("founded", "nonce"))


def _last_announced(known: _Records) -> dict[str, int]:
    """Return the time of each cluster's newest record, by the cluster's id."""
    times: dict[str, int] = {}
    for written_ms, record in known.values():
        cluster_id = _cluster_id(record)
        times[cluster_id] = max(written_ms, times.get(cluster_id, 0))
    return times


def _prune(known: _Records, oldest_ms: int, limit: int) -> None:
    """Drop the records that were written before `oldest_ms`, and then all but the last `limit`."""
    for process in [process for process, (written_ms, _) in known.items() if written_ms < oldest_ms]:
        del known[process]
    for process in list(known)[:-limit]:
        del known[process]
