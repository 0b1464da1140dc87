"""Keeps the directory's stream short, since every new process reads all of it.

Nodes repeat their records every few seconds, so most entries are superseded.  But XTRIM removes only the beginning of a
stream, and one old entry that still counts, such as the record of a killed node, would block it.  So a compaction:

1. reads the whole stream, and finds the *live* entries: those that some reader still needs;
2. trims the stream up to the first live entry;
3. copies the old live entries to the end;
4. trims their originals once the server has confirmed all copies.

A copy asks for the id right after the last one that was read.  The server refuses that id if another process has
written meanwhile, so a copy never hides a newer record, and no lock is needed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgpack

from raftplug.transport.redis.command_kinds import Command
from raftplug.transport.redis.link import Link
from raftplug.transport.redis.stream_ids import START, TTL_S, after, time_ms

MAX_ENTRIES: Final = 1000
"""Each announcement also trims the stream to about this length, even if that removes live entries."""
ANNOUNCE_S: Final = 4.0
"""Every node announces itself at least this often."""
OVERTAKEN: Final = "equal or smaller"
"""Part of the error reply to a copy whose id another process has overtaken."""
RECORD_FIELD: Final = b"r"
_WRITTEN_FIELD: Final = b"t"  # In a copy: when the original was written, so that copying does not renew a record.
_MIN_NEW_ENTRIES: Final = 12  # Between two compactions by one process.
_MAX_COPIES: Final = 100  # In one compaction.
_UNKNOWN_SIGNER: Final = -1

Process = tuple[Any, Any]
"""The fields "cluster" and "id" of a record."""
Believes = Callable[[dict[str, Any]], bool]
"""Returns whether one of this process's cluster keys has signed a record."""


class Entry(NamedTuple):
    """A process's cluster and id, its record, and when that was first written, by the server's clock."""

    process: Process
    record: dict[str, Any]
    written_ms: int


def read_entry(fields: list[bytes], added_ms: int) -> Entry | None:
    """Parse the fields of an entry that was added to the stream at `added_ms`; None if they hold no valid record."""
    try:
        record = msgpack.unpackb(fields[1], strict_map_key=True)
        process = (record["cluster"], record["id"])
        hash(process)  # It becomes the key of a dict, and a forged record may have a list there.
        is_copy = fields[2:3] == [_WRITTEN_FIELD]
        written_ms = min(added_ms, int(fields[3])) if is_copy else added_ms
    except (ValueError, TypeError, KeyError):
        return None
    return Entry(process, record, written_ms) if fields[0] == RECORD_FIELD else None


class Compaction:
    """Removes the superseded and expired entries of the stream `key`.  Any number of processes may do so at once."""

    def __init__(self, key: bytes, believes: Believes) -> None:
        self._key = key
        self._believes = believes
        self._new_entries = 0  # Since the last compaction.
        self._live_entries = 0  # At the last compaction.
        self._unconfirmed_copies: set[bytes] = set()  # Their ids.
        self._first_uncopied = START  # The id up to which the stream is trimmed when all copies are confirmed.

    def count_new(self, entries: int) -> None:
        """Note that the stream has grown by so many entries."""
        self._new_entries += entries

    def begin_if_due(self, link: Link, now: float) -> None:
        """Read the whole stream, if it has grown so much that most of it may be superseded."""
        is_due = self._new_entries >= max(_MIN_NEW_ENTRIES, 2 * self._live_entries)
        if is_due and not link.expects(Command.SCAN_DIRECTORY):
            self._new_entries = 0
            words = (b"XREAD", b"COUNT", b"%d" % (2 * MAX_ENTRIES), b"STREAMS", self._key, START)
            link.command(Command.SCAN_DIRECTORY, self._key, now, *words)

    def scanned(self, entries: list[Any], link: Link, now: float) -> None:
        """Trim the stream, and copy its old live entries.  `entries` is all of it, as pairs of id and fields."""
        ids = [entry_id for entry_id, _ in entries]
        if len(ids) >= MAX_ENTRIES and time_ms(ids[-1]) - time_ms(ids[0]) < ANNOUNCE_S * 1000:
            return  # `MAX_ENTRIES` may have pushed out live records, and only the stream's length tells readers so.
        live = _live_entries(entries, self._believes)
        self._live_entries = len(live)
        self._unconfirmed_copies = set()
        first_live = min(live, default=0)
        if first_live > 0:
            link.trim(self._key, ids[first_live], now)

        newest_position = {entry.process: position for position, entry in live.items()}
        first_recent = len(ids) - 2 * len(live)  # A stream that begins there is short enough.
        copy_id = ids[-1]
        for position, entry in live.items():
            self._first_uncopied = ids[position]
            would_hide_newer = position != newest_position[entry.process]  # That one has another signer.
            if position >= first_recent or would_hide_newer or len(self._unconfirmed_copies) == _MAX_COPIES:
                break
            copy_id = after(copy_id)
            self._unconfirmed_copies.add(copy_id)
            _, original_fields = entries[position]
            fields = (RECORD_FIELD, original_fields[1], _WRITTEN_FIELD, b"%d" % entry.written_ms)
            link.command(Command.COPY_RECORD, self._key, now, b"XADD", self._key, b"NOMKSTREAM", copy_id, *fields)

    def copied(self, entry_id: bytes | None, link: Link, now: float) -> None:
        """Note that the server has added a copy.  After the last one, trim the originals."""
        if entry_id in self._unconfirmed_copies:
            self._unconfirmed_copies.remove(entry_id)
            if not self._unconfirmed_copies:
                link.trim(self._key, self._first_uncopied, now)


def _live_entries(entries: list[Any], believes: Believes) -> dict[int, Entry]:
    """Return the entries that some reader needs, by their position in the stream, oldest first.

    These are the newest record of each process by each signer, since readers may hold different cluster keys.  A
    withdrawal supersedes all earlier records of its process.  It stays live for the readers that know those, until the
    process announces itself again.
    """
    oldest_ms = time_ms(entries[-1][0]) - TTL_S * 1000
    live: dict[int, Entry] = {}
    signers: dict[Process, set[int | None]] = {}
    withdrawn: set[Process] = set()
    for position, (entry_id, fields) in reversed(list(enumerate(entries))):
        entry = read_entry(fields, time_ms(entry_id))
        if entry is None or entry.written_ms < oldest_ms or entry.process in withdrawn:
            continue
        later_signers = signers.setdefault(entry.process, set())
        if entry.record.get("gone"):
            withdrawn.add(entry.process)
            if not later_signers:
                live[position] = entry
        elif (signer := _signer(entry.record, believes)) not in later_signers:
            later_signers.add(signer)
            live[position] = entry
    return dict(reversed(live.items()))


def _signer(record: dict[str, Any], believes: Believes) -> int | None:
    """Return the id of the cluster key that the record names.  All keys of this process count as one signer, None."""
    if believes(record):
        return None
    key_id = record.get("key")
    return key_id if isinstance(key_id, int) else _UNKNOWN_SIGNER
