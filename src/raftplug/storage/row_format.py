"""How a node's durable state is laid out in rows, and the functions that encode and read each kind of row.

A row is a value under the key (table, name, number)::

    table           name    number            value
    node            ""      0                 seal, the node's identity: see `identity_row`
    configuration   group   0                 seal, the initial configuration of the group
    state           group   0                 seal, `State`
    snapshot        group   0                 seal, description of the current snapshot, and the slot of its pieces
    snapshot        group   1                 seal, the same for the snapshot that is being fetched, and its source
    piece           group   slot and number   seal, a piece of a snapshot's bytes
    log             group   first index       a block of entries: see `log_blocks`

A row's *seal* is a CRC-32 of its value and key, so it also reveals a row stored under the wrong key.  (It is unrelated
to SEAL log entries.)  Log rows need no seal: their entries form a checksum chain, and every commit rewrites the state
row, which records the end of that chain.

A snapshot is too large for one row or one transaction.  Its pieces are written into a dedicated *slot*, which is a
range of row numbers.  Once all pieces are stored, the snapshot row is written, which refers to the slot.  So a crash
leaves either the old snapshot or the new one.  Slots that no snapshot row refers to are *leftovers*, which the replica
deletes after startup.

The functions that read rows raise Corrupt if a row is corrupt.
"""

from __future__ import annotations

from functools import lru_cache, partial
from struct import Struct
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from raftplug import core
from raftplug.base.constants import LIMIT
from raftplug.errors import Corrupt
from raftplug.storage.interface import Discarded, Incoming, Repair, StoredSnapshot
from raftplug.storage.rows import REPLACE, Put, Transactional

LAST_NUMBER: Final = LIMIT - 1
"""The highest number that a row can have."""

# The numbers of the two rows in the table "snapshot".
CURRENT: Final = 0
INCOMING: Final = 1

_SEAL: Final = Struct("<I")
_SNAPSHOT: Final = Struct("<QQIQI32sI")  # The fields of a `StoredSnapshot`.
_SLOT_SIZE: Final = 1 << 32  # Row numbers in each slot.
_FIELDS_WITHOUT_REPAIR: Final = 6  # A state row omits the last two fields of `State` unless a repair is in progress.
_STATE_ARRAY: Final = b"\x96"  # msgpack's header for an array of that length.
_CACHED_SEEDS: Final = 4_096
new_put = partial(tuple.__new__, Put)
"""Creates a `Put` from a tuple, faster than `Put(...)`.  Every commit needs two."""


def corrupt(rows: Transactional, group: str, what: str) -> Corrupt:
    """Return the error for corruption in a group's rows, or in the node's identity row if `group` is empty."""
    of_group = f"group {group!r}: " if group else ""
    return Corrupt(f"{rows.where}: {of_group}{what}: {REPLACE}")


# --------------------------------------------------------------------------------------------------------------- seals


def sealed(table: str, name: str, body: bytes, number: int = 0) -> Put:
    """Return the change that writes `body` into a row, prefixed with its seal (a checksum of key and body)."""
    return new_put((table, name, number, _seal(table, name, number, body) + body))


def read_sealed(rows: Transactional, table: str, name: str, number: int = 0) -> bytes | None:
    """Verify a row's seal (its checksum prefix) and return the rest of its value, or None if there is no such row."""
    value = rows.get(table, name, number)
    if value is None:
        return None
    body = value[_SEAL.size :]
    if value[: _SEAL.size] != _seal(table, name, number, body):
        raise corrupt(rows, name, f"the {table} row fails its checksum")
    return body


def unpack_fields(rows: Transactional, table: str, name: str, body: bytes, *, lengths: tuple[int, ...]) -> list[Any]:
    """Return the msgpack array in a row's body, which must have one of the `lengths`."""
    try:
        fields = msgpack.unpackb(body)
        if len(fields) in lengths:
            return list(fields)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException):
        pass
    raise corrupt(rows, name, f"the {table} row has an unknown format")


def _seal(table: str, name: str, number: int, body: bytes) -> bytes:
    return _SEAL.pack(core.bulk_crc32(body, _seal_seed(table, name, number)))


@lru_cache(_CACHED_SEEDS)
def _seal_seed(table: str, name: str, number: int) -> int:
    """Return the checksum of a row's key, which is the initial value for the row's checksum."""
    return crc32(f"{table}/{name}/{number}".encode())


# --------------------------------------------------------------------------------------------------------------- state


class State(NamedTuple):
    """The state row of a group.  The defaults are those of a new group.

    Attributes:
        term, vote: Raft's hard state.
        last, checksum: the index of the log's last entry, and the log checksum at that entry.
        base, base_checksum: the same for the last entry that the snapshot covers.
        repair_bound, repair_term: the fields of the `Repair` in progress; 0 if there is none.
    """

    term: int = 0
    vote: str | int | None = None
    last: int = 0
    checksum: int = 0
    base: int = 0
    base_checksum: int = 0
    repair_bound: int = 0
    repair_term: int = 0

    def repair(self) -> Repair | None:
        """Return the repair in progress, or None."""
        return Repair(self.repair_bound, self.repair_term) if self.repair_bound else None


def state_row(group: str, state: State, packer: msgpack.Packer) -> Put:
    """Return the change that writes a group's state.  Reusing a `packer` saves time in each commit."""
    return sealed("state", group, packer.pack(state if state.repair_bound else state[:_FIELDS_WITHOUT_REPAIR]))


def state_row_template(group: str, state: State, packer: msgpack.Packer) -> tuple[bytes, bytes, int]:
    """Return the parts of a state row that appends do not change, from which `core.Tail` builds the row.

    These are the bytes before `last`, the bytes after `checksum`, and the initial value for the row's checksum.
    No repair may be in progress.
    """
    prefix = _STATE_ARRAY + packer.pack(state.term) + packer.pack(state.vote)
    suffix = packer.pack(state.base) + packer.pack(state.base_checksum)
    return prefix, suffix, _seal_seed("state", group, 0)


def read_state(rows: Transactional, group: str) -> State | None:
    """Return a group's stored state; None if it has no such row."""
    body = read_sealed(rows, "state", group)
    if body is None:
        return None
    return State(*unpack_fields(rows, "state", group, body, lengths=(_FIELDS_WITHOUT_REPAIR, len(State._fields))))


# ----------------------------------------------------------------------------------------------------------- snapshots


def snapshot_row(group: str, snapshot: StoredSnapshot) -> Put:
    """Return the change that makes a snapshot the current one."""
    return sealed("snapshot", group, _pack_snapshot(snapshot), CURRENT)


def incoming_row(group: str, incoming: Incoming) -> Put:
    """Return the change that records which snapshot is being fetched, and from where."""
    return sealed("snapshot", group, _pack_snapshot(incoming.snapshot) + msgpack.packb([incoming.source]), INCOMING)


def _pack_snapshot(snapshot: StoredSnapshot) -> bytes:
    return _SNAPSHOT.pack(
        snapshot.index, snapshot.term, snapshot.checksum, snapshot.size, snapshot.count, snapshot.digest, snapshot.slot
    )


def read_snapshot(rows: Transactional, group: str) -> StoredSnapshot | None:
    """Return the description of a group's current snapshot, if it has one."""
    body = read_sealed(rows, "snapshot", group, CURRENT)
    if body is None:
        return None
    if len(body) != _SNAPSHOT.size:
        raise corrupt(rows, group, "the snapshot row has an unknown format")
    return StoredSnapshot(*_SNAPSHOT.unpack(body))


def read_incoming(rows: Transactional, group: str) -> Incoming | None:
    """Return the snapshot that is being fetched, if there is one, with the number of its stored pieces."""
    body = read_sealed(rows, "snapshot", group, INCOMING)
    if body is None:
        return None
    (source,) = unpack_fields(rows, "snapshot", group, body[_SNAPSHOT.size :], lengths=(1,))
    snapshot = StoredSnapshot(*_SNAPSHOT.unpack_from(body))
    return Incoming(snapshot, source, count_pieces(rows, group, snapshot.slot))


def read_incoming_slot(rows: Transactional, group: str) -> int | None:
    """Return the slot of the snapshot that is being fetched, or None, without counting its pieces."""
    body = read_sealed(rows, "snapshot", group, INCOMING)
    return StoredSnapshot(*_SNAPSHOT.unpack_from(body)).slot if body is not None else None


# -------------------------------------------------------------------------------------------------------------- pieces


def piece_row(slot: int, number: int) -> int:
    """Return the number of the row that holds a piece."""
    return slot * _SLOT_SIZE + number


def last_row_of(slot: int) -> int:
    """Return the highest row number in a slot."""
    return piece_row(slot, _SLOT_SIZE - 1)


def slot_of(row_number: int) -> int:
    """Return the slot of the piece in the row with this number."""
    return row_number // _SLOT_SIZE


def pieces_named_by(row: bytes) -> range:
    """Return the row numbers of the pieces that a snapshot row refers to, for callers that read the rows directly."""
    snapshot = StoredSnapshot(*_SNAPSHOT.unpack_from(row, _SEAL.size))
    return range(piece_row(snapshot.slot, 0), piece_row(snapshot.slot, snapshot.count))


def count_pieces(rows: Transactional, group: str, slot: int) -> int:
    """Return the number of consecutive pieces stored in a snapshot slot, counting from the first."""
    first = piece_row(slot, 0)
    last = rows.floor("piece", group, last_row_of(slot))
    if last is None or last[0] < first:
        return 0
    count = last[0] - first + 1
    # Pieces are added and removed at the end of a slot, so only a lost transaction can leave a gap.
    if rows.lost:
        return next((number for number in range(count) if rows.get("piece", group, first + number) is None), count)
    return count


def find_leftovers(rows: Transactional, group: str, used_slots: set[int]) -> tuple[Discarded, ...]:
    """Return the stored snapshot pieces in slots other than `used_slots`, highest slot first."""
    found = []
    last = rows.floor("piece", group, LAST_NUMBER)
    while last is not None:
        slot, number = divmod(last[0], _SLOT_SIZE)
        if slot not in used_slots:
            found.append(Discarded(slot, 0, number + 1))
        last = rows.floor("piece", group, piece_row(slot, 0) - 1)
    return tuple(found)
