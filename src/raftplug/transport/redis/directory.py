"""The directory: one stream in which the processes of a prefix announce themselves, and what this process read there.

Its records are hints, because every user of the Redis can write them.  So their number is bounded, and records that the
owner believes are kept first.  Those from before a rotation of the cluster key are dropped, though: a client with the
old key would send its requests, perhaps in clear text, to nodes that refuse them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgpack

from raftplug.transport.redis.compaction import ANNOUNCED_S, ENTRIES, Compaction, read_entry
from raftplug.transport.redis.link import TTL_S, Link, Problems, Reply
from raftplug.transport.redis.stream_ids import START, Cursor, FarFuture, entries_of, last_id_of, number

_Records = dict[tuple[Any, Any], tuple[int, dict[str, Any]]]
"""By cluster and id: the time of the entry, milliseconds of the server's clock, and the record."""

_READ_ENTRIES: Final = 1000
_MOST_BELIEVED: Final = 10_000
_MOST_OTHERS: Final = 100
_SILENT_MS: Final = 15_000  # A node that runs renews its record sooner, however many groups it has.
_READ_S: Final = 0.5
_CHECK_S: Final = 2.0
_LONG_AGO: Final = -1e9
_FAR: Final = "the directory {key} was recreated: another process wrote an entry with an ID in the far future"


class Directory:
    """Announces this process, reads the stream, and keeps the newest record of each process.

    Each method that takes a link queues commands there: it is the connection to the server that holds the key.

    Args:
        key: of the stream.
        far: judges entry ids.
        problems: where problems are noted.

    Attributes:
        record: of this process; None until it announces itself.
        announce_due: whether the record is to be written.
        has_news: whether records were read, or reading became possible, since the owner last cleared this.
        is_believed: returns whether the owner believes a record.
    """

    def __init__(self, key: bytes, far: FarFuture, problems: Problems) -> None:
        self.key = key
        self.record: dict[str, Any] | None = None
        self.announce_due = False
        self.has_news = False
        self.is_believed: Callable[[dict[str, Any]], bool] = lambda record: True
        self._far = far
        self._problems = problems
        self._cursor = Cursor(START)
        self._compaction = Compaction(key, self._believes)
        self._believed: _Records = {}
        self._others: _Records = {}
        self._newest_ms = 0
        self._read = 0  # Entries since the beginning of the stream.
        self._read_all_at: float | None = None
        self._was_written = False  # By this process.
        self._is_asked = False
        self._is_awaited = False  # The owner wanted to read while there was no connection.
        self._asked_at = _LONG_AGO
        self._checked_at = _LONG_AGO

    # ------------------------------------------------------------ what is known

    def records(self) -> list[dict[str, Any]]:
        """Return all records that are believed, and the newest of the others."""
        return [dict(record) for known in (self._believed, self._others) for _, record in known.values()]

    def is_complete(self, now: float) -> bool:
        """Return whether the record of every process that announces itself is known.

        If the stream may have been trimmed before it was read, that takes until every process has announced itself
        again.
        """
        if self._read_all_at is None:
            return False
        return self._read < ENTRIES // 2 or now - self._read_all_at >= ANNOUNCED_S

    # ----------------------------------------------------------------- commands

    def announce(self, link: Link, now: float) -> None:
        """Write the record of this process, if there is one and a connection."""
        if self.record is not None and link.wire is not None:
            self.announce_due = False
            self._add(self.record, link, now)

    def announce_again(self) -> None:
        """Have the record written again: the server may have lost it."""
        self.announce_due = self.record is not None

    def withdraw(self, link: Link, now: float) -> None:
        """Write that this process is gone, and read what others wrote."""
        if self.record is not None:
            self._add({"id": self.record.get("id"), "cluster": self.record.get("cluster"), "gone": True}, link, now)
            self._ask(link, now)

    def delete_if_last(self, link: Link, now: float) -> bool:
        """Delete the stream if no other process is known, after `withdraw`.  Returns whether it does."""
        is_last = self._was_written and not self._is_asked and not (self._believed or self._others)
        if self.record is None or link.wire is None or not is_last:
            return False
        self._expire(link, now, 0)
        return True

    def ask_if_due(self, link: Link, now: float) -> bool:
        """Read on in the stream, at most every half second.  Returns whether a command was queued."""
        self._is_awaited = link.wire is None
        if link.wire is None or self._is_asked or now - self._asked_at < _READ_S:
            return False
        self._ask(link, now)
        return True

    # ------------------------------------------------------------------ replies

    def answered(self, kind: int, reply: Any, link: Link, now: float) -> None:
        """Handle the reply to a command about the stream."""
        if kind == Reply.ANNOUNCED:
            self._was_written = True
            self._expire(link, now, TTL_S)
            if self._far.holds(reply):
                self.recreate(link, now)
            else:
                self._compaction.begin_if_due(link, now)
        elif kind == Reply.SCANNED:
            if (entries := entries_of(reply)) and not self._far.holds(entries[-1][0]):
                self._compaction.scanned(entries, link, now)
        elif kind == Reply.COPIED:
            self._compaction.copied(reply, link, now)
        elif kind == Reply.LISTED:
            if self._checked_at == _LONG_AGO:  # A stream that was never read cannot have fallen behind.
                self._checked_at = now
            self._is_asked = False
            entries = entries_of(reply)
            is_all = len(entries) < _READ_ENTRIES
            self._learn(entries, is_all, now)
            if not is_all:
                self._ask(link, now)
            elif not entries and now - self._checked_at >= _CHECK_S:
                self._checked_at = now
                link.command(Reply.DIRECTORY_INFO, self.key, now, b"XINFO", b"STREAM", self.key)
        elif kind == Reply.DIRECTORY_INFO:
            self._cursor.compare(last_id_of(reply))
            if self._cursor.id == START:
                self._read_from_start()

    def unanswered(self) -> None:
        """Handle that a read got no reply, or an error."""
        self._is_asked = False

    def gone(self) -> None:
        """Handle that the stream does not exist any more."""
        self._read_from_start()
        self.announce_again()

    def connected(self) -> None:
        """Handle a new connection, behind which may be another server: read and write everything again."""
        self._is_asked = False
        self.has_news |= self._is_awaited
        self.gone()

    def moved(self) -> None:
        """Handle that another server of a Redis Cluster holds the stream."""
        self._asked_at = _LONG_AGO
        self.connected()

    def recreate(self, link: Link, now: float) -> None:
        """Delete a stream that holds an id of the far future, at most once a second, and announce again."""
        if self.record is not None and self._far.may_recreate(self.key, now):
            self._problems.add("far", self.key, _FAR.format(key=self.key.decode()))
            self._expire(link, now, 0)
            self._read_from_start()
            self.announce_due = True

    # ------------------------------------------------------------------------

    def _add(self, record: dict[str, Any], link: Link, now: float) -> None:
        data: bytes = msgpack.packb(record)
        words = (b"XADD", self.key, b"MAXLEN", b"~", b"%d" % ENTRIES, b"*", b"r", data)
        link.command(Reply.ANNOUNCED, self.key, now, *words)

    def _ask(self, link: Link, now: float) -> None:
        self._asked_at = now
        self._is_asked = True
        words = (b"XREAD", b"COUNT", b"%d" % _READ_ENTRIES, b"STREAMS", self.key, self._cursor.id or START)
        link.command(Reply.LISTED, self.key, now, *words)

    def _expire(self, link: Link, now: float, ttl_s: int) -> None:
        link.command(Reply.KEPT, self.key, now, b"EXPIRE", self.key, b"%d" % ttl_s)

    def _read_from_start(self) -> None:
        """Read the stream from its beginning.  The known records stay."""
        self._cursor.id = START
        self._read = 0
        self._read_all_at = None

    def _learn(self, entries: list[Any], is_all: bool, now: float) -> None:
        """Take in entries, pairs of id and fields; `is_all` if the stream has no more."""
        self._read += len(entries)
        self._compaction.count(len(entries))
        if is_all and self._read_all_at is None:
            self._read_all_at = now
        for entry_id, fields in entries:
            self._cursor.id = entry_id
            if not self._far.holds(entry_id):
                self._newest_ms = number(entry_id)[0]
            if (entry := read_entry(fields, self._newest_ms)) is None:
                continue
            key, record, written_ms = entry
            gone = bool(record.get("gone"))
            for known in (self._believed, self._others):
                if key in known and (gone or _is_same_node(known[key][1], record)):
                    del known[key]
            if not gone:
                known = self._believed if self._believes(record) else self._others
                known.pop(key, None)
                known[key] = (written_ms, record)
                self.has_news = True
        if entries:
            # The server's clock stamped all entries, so a record that was not repeated for a time to live is stale.
            oldest_ms = self._newest_ms - TTL_S * 1000
            _forget(self._believed, oldest_ms, _MOST_BELIEVED)
            _forget(self._others, oldest_ms, _MOST_OTHERS)
            self._forget_rotated_clusters()

    def _forget_rotated_clusters(self) -> None:
        """Drop the believed records of a cluster that runs only under another key.  Killed nodes left them."""
        if not self._others:
            return
        believed_ms = _last_announced(self._believed)
        others_ms = _last_announced(self._others)
        for key, (_, record) in list(self._believed.items()):
            cluster_id = _cluster_id(record)
            if cluster_id and others_ms.get(cluster_id, 0) - believed_ms[cluster_id] > _SILENT_MS:
                del self._believed[key]

    def _believes(self, record: dict[str, Any]) -> bool:
        try:
            return self.is_believed(record)
        except Exception:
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


def _forget(known: _Records, oldest_ms: int, most: int) -> None:
    """Drop the records that are older than `oldest_ms`, then the oldest of more than `most`."""
    for key in [key for key, (written_ms, _) in known.items() if written_ms < oldest_ms]:
        del known[key]
    for key in list(known)[:-most]:
        del known[key]
