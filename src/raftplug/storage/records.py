"""Durable records: hard state, log and snapshot of every group, checked when they are written and when they are read.

There are two layers.  `Transactional` stores rows of bytes and changes them atomically: in a dict, a journal, or a
simulated disk.  `RecordStorage` defines the records in these rows, for all of them::

    table           name    number            value
    node            ""      0                 seal, node id, cluster uuid, directory id, boot counter, nonce, newest
                                              known incarnation of every other node, earlier nonces of this one
    configuration   group   0                 seal, the initial configuration of the group
    state           group   0                 seal, term, vote, index and checksum of the last entry and of the snapshot
    snapshot        group   0                 seal, description of the snapshot, and the slot of its pieces
    snapshot        group   1                 seal, the same for the snapshot that is being fetched, and its source
    piece           group   slot and number   seal, a piece of a snapshot's bytes
    log             group   first index       a block: entries in the same encoding as in messages

A *seal* is a CRC-32 of the row and its place.  The log needs none: its entries form a chain of checksums, and every
commit rewrites the state row, which records the end of the chain.  So `load` detects a flipped bit, a row that is
missing, outdated or in the place of another, and a log without its end.

A snapshot is too large for one row or one transaction.  Its pieces are written into a *slot* of their own; when all are
stored, the snapshot row is written, which refers to the slot.  Slots without such a row are leftovers, which `load`
reports.
"""

from __future__ import annotations

import contextlib
import secrets
import threading
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, fields, replace
from functools import lru_cache, partial
from struct import Struct
from typing import Any, Final, NamedTuple, NoReturn
from zlib import crc32

import msgpack

from raftplug import core
from raftplug._base.constants import ENTRY_HEADER_BYTES, LIMIT
from raftplug._base.ids import as_known, cluster_id_of
from raftplug.errors import (
    Corrupt,
    DiskFull,
    InvalidArgument,
    InvariantViolated,
    MalformedMessage,
    StorageError,
    StorageFailed,
    WrongDirectory,
)
from raftplug.storage.interface import (
    NO_OTHERS,
    Discarded,
    Identity,
    Incoming,
    PeerIncarnation,
    Repair,
    SnapshotDamaged,
    Storage,
    StoredGroup,
    StoredSnapshot,
    Write,
)
from raftplug.storage.outcome_file import OutcomeFile
from raftplug.storage.rows import REPLACE, Delete, MemoryRows, Put, Transactional

_LAST_NUMBER: Final = LIMIT - 1
_ROW_BYTES: Final = 1 << 20
_HEADER: Final = Struct("<QQBII")
_CHECKED_BYTES: Final = 21
_SNAPSHOT: Final = Struct("<QQIQI32sI")
_CURRENT: Final = 0
_INCOMING: Final = 1
_PAST: Final = 4_096  # Earlier nonces that the identity keeps.
_SLOT: Final = 1 << 32  # Distance between the piece numbers of two slots.
_SEAL: Final = Struct("<I")
_PLACES_REMEMBERED: Final = 4_096


class _State(NamedTuple):
    """The state row: hard state, and the last entries of log and snapshot."""

    term: int
    vote: str | int | None
    last: int
    checksum: int
    base: int
    base_checksum: int
    repair_bound: int = 0
    repair_term: int = 0

    def repair(self) -> Repair | None:
        """Return the repair in progress, or None."""
        return Repair(self.repair_bound, self.repair_term) if self.repair_bound else None


_state = partial(tuple.__new__, _State)  # Quicker than `_State(...)`: each commit needs one, and two rows.
_put = partial(tuple.__new__, Put)


class _Damaged(Exception):
    """A block of the log is damaged: the index of the entry, and a description."""

    def __init__(self, index: int, what: str) -> None:
        super().__init__(f"entry {index} {what}")
        self.index = index


def _entries(block: bytes, index: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield start, end, term and checksum of each entry in a block that begins with entry `index`."""
    position, size, unpack = 0, len(block), _HEADER.unpack_from
    while position < size:
        if position + ENTRY_HEADER_BYTES > size:
            raise _Damaged(index, "is cut off")
        found, term, _, length, checksum = unpack(block, position)
        end = position + ENTRY_HEADER_BYTES + length
        if found != index:
            raise _Damaged(index, f"says that it is entry {found}")
        if end > size:
            raise _Damaged(index, "is cut off")
        yield position, end, term, checksum
        position = end
        index += 1


def entries_in(stored: StoredGroup) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield index, term, kind and payload of each entry that `load` returned, also of those below the snapshot."""
    index = stored.first
    for block in stored.blocks:
        for start, end, term, _ in _entries(block, index):
            yield index, term, _HEADER.unpack_from(block, start)[2], block[start + ENTRY_HEADER_BYTES : end]
            index += 1


def _rows_below(rows: list[tuple[int, bytes]], index: int) -> Iterator[tuple[int, bytes]]:
    """Yield the rows of the log without the entries from `index` on; the entries before it must be valid."""
    for number, block in rows:
        ends = [end for at, (_, end, _, _) in zip(range(number, index), _entries(block, number), strict=False)]
        if ends:
            yield number, block[: ends[-1]]


def _end_of(block: bytes, first: int, before: int, highest: int, lowest: int = 0) -> tuple[int, int, int] | None:
    """Return a valid block's last index, checksum and term, from the compiled core; None if Python must check it."""
    if core.name != "cython":
        return None  # The log of the Python core is slower than `_entries`.
    try:
        return core.end_of_block(block, first, before, lowest, highest)
    except MalformedMessage:
        return None


def _checksum_of(block: bytes, start: int, end: int, before: int) -> int:
    """Return the expected checksum of the entry at [start, end) after an entry with the checksum `before`."""
    return crc32(block[start + ENTRY_HEADER_BYTES : end], crc32(block[start : start + _CHECKED_BYTES], before))


@dataclass(slots=True)
class _Erasure:
    """A group's last request to `RecordStorage.erase`.  The loop sets `is_due`, and the thread that commits the rest.

    Attributes:
        index: of the last entry to erase.
        mark: from `Transactional.seal_off`, once the entries are deleted.
        is_due: whether the next commit should take a step.
    """

    index: int
    mark: int | None = None
    is_due: bool = False
    is_done: bool = False


class RecordStorage(Storage):
    """The record layer over any `Transactional`: identity, seals, truncation and checks.

    Args:
        rows: the stored rows; closed with this object.
        node: id of the node that the storage must belong to; None accepts any.
        cluster: uuid of the cluster that the storage must belong to, 16 bytes; None accepts any.
        bootstrap: True requires a new storage, or a used one that has some but not all of `groups`.
        groups: groups that the node will run.
        entropy: returns the given number of random bytes, for uuids and nonces; a simulation passes its own.

    Raises:
        WrongDirectory: the storage belongs to another node or cluster, or is used where a new one is required, or new
            where a used one is required.
        Corrupt, DiskFull, StorageFailed: as from `load` and `commit`.
    """

    def __init__(
        self,
        rows: Transactional,
        node: str | int | None,
        *,
        cluster: bytes | None = None,
        bootstrap: bool = False,
        groups: Iterable[str] = (),
        entropy: Callable[[int], bytes] = secrets.token_bytes,
    ) -> None:
        if cluster is not None and len(cluster) != 16:
            raise InvalidArgument("a cluster uuid has 16 bytes")
        self._rows = rows
        self._lock = threading.RLock()
        self._states: dict[str, _State] = {}
        self._erasures: dict[str, _Erasure] = {}
        self._given_up: set[str] = set()  # See `load_without_snapshot`.
        self._covered_damage: set[str] = set()  # The groups whose log is damaged at or before their snapshot.
        self._failed: str | None = None
        self._entropy = entropy
        self._packer = msgpack.Packer()  # Protected by `_lock`.
        self._tail: Any = None  # Encodes the usual commits, which add entries of one group: see `Journal.begin_tail`.
        self._appended = ""  # The group of the last commit, if that was a usual one.
        self.identity = self._identify(node, cluster, bootstrap, set(groups))
        self._apply([self._seal_identity(self.heard)])

    @property
    def rows(self) -> Transactional:
        """The stored rows, for tests that make the disk fail."""
        return self._rows

    def outcome_file(self) -> OutcomeFile:
        return self._rows.outcome_file or OutcomeFile()

    def _identify(self, node: str | int | None, cluster: bytes | None, bootstrap: bool, groups: set[str]) -> Identity:
        where, used = self._rows.where, self.groups()
        extends = bool(groups.intersection(used)) and not groups.issubset(used)
        record = self._unsealed("node", "")
        if record is None and used:
            raise Corrupt(f"{where}: the node's identity record is missing: {REPLACE}")
        found: Identity | None = None
        if record is not None:
            found, heard = self._read_identity(record)
        directory_id, boot = (found.directory_id, found.boot + 1) if found is not None else (self._entropy(16), 1)
        past = (*found.past, found.nonce)[-_PAST:] if found is not None else ()
        if found is not None and used:
            node = found.node if node is None else as_known(node, [found.node])
            if found.node != node:
                text = f"{where} belongs to node {found.node!r}, not {node!r}"
                raise WrongDirectory(f"{text}: start that node, or give this one a directory of its own")
            if bootstrap and not extends:
                raise WrongDirectory(f"{where} is in use already: start without bootstrap=True")
            if cluster is not None and not bootstrap and found.names_digest != cluster:
                text = f"{where} belongs to cluster {found.names_digest.hex()}, not {cluster.hex()}"
                raise WrongDirectory(f"{text}: give this node a directory of its own")
            cluster, self.heard = found.names_digest, heard
        elif not bootstrap or node is None:
            # No group: at most an unfinished bootstrap, which acknowledged nothing, so it may be repeated.
            raise new_directory(where)
        nonce = int.from_bytes(self._entropy(8), "little") & _LAST_NUMBER
        fresh = Identity(node, cluster or self._entropy(16), directory_id, boot, nonce, past)
        return (
            replace(fresh, cluster_id=found.cluster_id, replaced=found.replaced)
            if found is not None and used
            else fresh
        )

    def _read_identity(self, body: bytes) -> tuple[Identity, list[PeerIncarnation]]:
        record = self._unpacked("node", "", body, 5, 7, 9)  # The first versions stored no other nodes.
        default: tuple[Any, ...] = ([], [], None, b"")
        heard, past, cluster_id, replaced = (*record[5:], *default[len(record) - 5 :])
        try:
            node, names_digest, directory_id, boot, nonce = record[:5]
            if cluster_id is None:  # Format 2 has none.  All nodes derive the same one, whichever groups they run.
                cluster_id = cluster_id_of(names_digest, {})
            identity = Identity(node, names_digest, directory_id, boot, nonce, tuple(past), cluster_id, replaced)
            return identity, [PeerIncarnation(*each) for each in heard]
        except TypeError:
            raise self._corrupt("", "the node row has an unknown format") from None

    def _seal_identity(self, heard: Sequence[PeerIncarnation]) -> Put:
        i = self.identity
        record = [
            i.node,
            i.names_digest,
            i.directory_id,
            i.boot,
            i.nonce,
            [list(each) for each in heard],
            i.past,
            i.cluster_id,
            i.replaced,
        ]
        return self._sealed("node", "", msgpack.packb(record))

    # -------------------------------------------------------------------- rows

    def _sealed(self, table: str, name: str, body: bytes, number: int = 0) -> Put:
        return _put((table, name, number, _seal(table, name, number, body) + body))

    def _unsealed(self, table: str, name: str, number: int = 0) -> bytes | None:
        value = self._rows.get(table, name, number)
        if value is None:
            return None
        body = value[_SEAL.size :]
        if value[: _SEAL.size] != _seal(table, name, number, body):
            raise self._corrupt(name, f"the {table} row fails its checksum")
        return body

    def _unpacked(self, table: str, name: str, body: bytes, *lengths: int) -> list[Any]:
        try:
            record = msgpack.unpackb(body)
            if len(record) in lengths:
                return list(record)
        except (ValueError, TypeError, msgpack.exceptions.UnpackException):
            pass
        raise self._corrupt(name, f"the {table} row has an unknown format")

    def _corrupt(self, group: str, what: str) -> Corrupt:
        of = f"group {group!r}: " if group else ""
        return Corrupt(f"{self._rows.where}: {of}{what}: {REPLACE}")

    def _apply(self, changes: Any, apply: Callable[[Any], None] | None = None) -> None:
        """Apply changes, none after a failure: a second sync may report success for pages that the first one lost.

        Args:
            changes: sequence of Put and Delete, or what `apply` takes.
            apply: replaces that of the rows.
        """
        if self._failed is not None:
            raise StorageFailed(self._failed)
        if apply is None:
            self._end_tail()
        try:
            (apply or self._rows.apply)(changes)
        except BaseException as error:
            self.fail(error)

    def fail(self, error: BaseException) -> NoReturn:
        """Raise what a commit raised; it was the last one, unless the disk was full."""
        if isinstance(error, DiskFull):
            raise error
        text = str(error) if isinstance(error, StorageError) else f"{type(error).__name__}: {error}"
        self._failed = f"an earlier commit failed, restart the node once the disk is fixed: {text}"
        if isinstance(error, StorageFailed) or not isinstance(error, Exception):
            raise error
        raise StorageFailed(text) from error

    # ------------------------------------------------------------------- reads

    def groups(self) -> list[str]:
        # From both tables: a group that lost one of its rows is damaged, not absent.
        return sorted({*self._rows.names("configuration"), *self._rows.names("state")})

    def configuration(self, group: str) -> bytes:
        body = self._unsealed("configuration", group)
        if body is not None:
            return body
        if self._rows.get("state", group, 0) is None:
            raise InvalidArgument(f"{self._rows.where}: there is no group {group!r}")
        raise self._corrupt(group, "the configuration row is missing")

    def snapshot(self, group: str) -> StoredSnapshot | None:
        body = self._unsealed("snapshot", group, _CURRENT)
        if body is None:
            return None
        if len(body) != _SNAPSHOT.size:
            raise self._corrupt(group, "the snapshot row has an unknown format")
        return StoredSnapshot(*_SNAPSHOT.unpack(body))

    def _incoming(self, group: str) -> Incoming | None:
        body = self._unsealed("snapshot", group, _INCOMING)
        if body is None:
            return None
        (source,) = self._unpacked("snapshot", group, body[_SNAPSHOT.size :], 1)
        snapshot = StoredSnapshot(*_SNAPSHOT.unpack_from(body))
        return Incoming(snapshot, source, self._pieces_in(group, snapshot.slot))

    def _incoming_slot(self, group: str) -> int | None:
        body = self._unsealed("snapshot", group, _INCOMING)
        return StoredSnapshot(*_SNAPSHOT.unpack_from(body)).slot if body is not None else None

    def piece(self, group: str, slot: int, number: int) -> bytes:
        try:
            body = self._unsealed("piece", group, slot * _SLOT + number)
        except Corrupt:
            self._rows.report_row("piece", group, slot * _SLOT + number)
            raise
        if body is None:
            raise self._corrupt(group, f"piece {number} of the snapshot in slot {slot} is gone")
        return body

    def _pieces_in(self, group: str, slot: int) -> int:
        """Return the number of pieces in a slot; pieces are added and removed at its end."""
        last = self._rows.floor("piece", group, slot * _SLOT + _SLOT - 1)
        count = last[0] - slot * _SLOT + 1 if last is not None and last[0] >= slot * _SLOT else 0
        if self._rows.lost:  # A piece in the middle may be missing.
            numbers = range(slot * _SLOT, slot * _SLOT + count)
            count = next(
                (n for n, number in enumerate(numbers) if self._rows.get("piece", group, number) is None), count
            )
        return count

    def _leftovers(self, group: str, named: set[int]) -> tuple[Discarded, ...]:
        found = []
        last = self._rows.floor("piece", group, _LAST_NUMBER)
        while last is not None:
            slot, number = divmod(last[0], _SLOT)
            if slot not in named:
                found.append(Discarded(slot, 0, number + 1))
            last = self._rows.floor("piece", group, slot * _SLOT - 1)
        return tuple(found)

    def _state(self, group: str) -> _State | None:
        state = self._states.get(group)
        if state is None:
            body = self._unsealed("state", group)
            if body is not None:
                state = self._states[group] = _State(*self._unpacked("state", group, body, 6, 8))
        return state

    def has_entries(self, group: str) -> bool:
        state = self._state(group)
        return state is None or bool(state.last or state.repair_bound)  # A missing row is damage, not emptiness.

    def load(self, group: str, repair: bool = False) -> StoredGroup | None:
        with self._lock:
            self._end_tail()
            self._states.pop(group, None)  # Check the stored state, not the cached one.
            state = self._state(group)
            if state is None:
                if self._rows.get("configuration", group, 0) is None:
                    return None
                raise self._corrupt(group, "the state row is missing")
            self.configuration(group)
            snapshot = self.snapshot(group)
            rows = self._rows.scan_log(group)
            incoming = self._incoming(group)
            kept = [each for each in (snapshot, incoming.snapshot if incoming else None) if each is not None]
            leftovers = self._leftovers(group, {each.slot for each in kept})
        if snapshot is None:
            snapshot_is_right = state.base == 0
        else:
            snapshot_is_right = (snapshot.index, snapshot.checksum) == (state.base, state.base_checksum)
            if snapshot_is_right and self._pieces_in(group, snapshot.slot) != snapshot.count:
                lack = self._corrupt(group, f"the snapshot at index {state.base} lacks its last piece")
                raise SnapshotDamaged(str(lack))
        if not snapshot_is_right:
            raise self._corrupt(group, f"the snapshot is not the one at index {state.base} that was committed last")
        going_on = state.repair()
        try:
            self._verify(state, snapshot.term if snapshot is not None else 0, rows)
        except _Damaged as damage:
            if not repair:
                raise self._corrupt(group, f"the log is damaged: {damage}") from None
            rows = [] if damage.index <= state.base else list(_rows_below(rows, min(damage.index, state.last)))
            if damage.index <= state.base:
                self._covered_damage.add(group)
            # Also if a repair was in progress: the term of the entries that it received is later.
            going_on = Repair(max(state.last, state.repair_bound), state.term)
        first = rows[0][0] if rows else state.base + 1
        blocks = [block for _, block in rows]
        return StoredGroup(state.term, state.vote, snapshot, blocks, first, incoming, leftovers, going_on)

    def load_without_snapshot(self, group: str) -> StoredGroup | None:
        with self._lock:
            state = self._state(group)
            snapshot = self.snapshot(group)
            if state is None or snapshot is None:
                return None
            self._given_up.add(group)
            leftovers = self._leftovers(group, {snapshot.slot})
            incoming = self._incoming_slot(group)
        if incoming is not None and incoming not in (snapshot.slot, *(each.slot for each in leftovers)):
            leftovers += (Discarded(incoming, 0, 1),)
        repair = Repair(max(state.last, state.repair_bound), state.term)
        return StoredGroup(state.term, state.vote, None, [], 1, None, leftovers, repair, snapshot)

    @staticmethod
    def _verify(state: _State, base_term: int, rows: list[tuple[int, bytes]]) -> None:
        """Check the chain of checksums from the snapshot to the end that the state row records."""
        if base_term > state.term:
            raise _Damaged(state.base, f"has term {base_term}, above the current term {state.term}")
        index = state.base + 1
        before: int | None = state.base_checksum
        lowest = base_term
        if rows and rows[0][0] < index:
            # The log begins below the snapshot; the checksum before its first entry is known only if that is entry 1.
            index, lowest = rows[0][0], 0
            before = 0 if index == 1 else None
        for number, block in rows:
            if number != index or not block or number < 1:
                raise _Damaged(index, f"is missing: the next row begins at {number}")
            if before is not None and number > state.base:
                ended = _end_of(block, number, before, state.term, lowest)
                if ended is not None:
                    index, before, lowest = ended[0] + 1, ended[1], ended[2]
                    continue
            for start, end, term, checksum in _entries(block, number):
                if before is not None and _checksum_of(block, start, end, before) != checksum:
                    raise _Damaged(index, "fails its checksum")
                if not lowest <= term <= state.term:
                    raise _Damaged(index, f"has term {term}, outside [{lowest}, {state.term}]")
                if index == state.base and (checksum, term) != (state.base_checksum, base_term):
                    raise _Damaged(index, "is not the one that the snapshot ends with")
                before, lowest = checksum, term
                index += 1
        if index != state.last + 1 or before != state.checksum:
            raise _Damaged(index, f"is missing: the log should end with entry {state.last}")

    # ------------------------------------------------------------------ writes

    def create_all(self, groups: Sequence[str], configuration: bytes) -> None:
        with self._lock:
            for group in set(groups).intersection(self.groups()):
                raise InvalidArgument(f"{self._rows.where}: there is a group {group!r} already")
            state = _State(0, None, 0, 0, 0, 0)
            changes: list[Put | Delete] = []
            for group in groups:
                changes += [self._sealed("configuration", group, configuration), self._seal_state(group, state)]
            self._apply(changes)
            self._states.update(dict.fromkeys(groups, state))

    def forget_founders(self, groups: Sequence[str], configuration: bytes) -> None:
        with self._lock:
            self._apply([self._sealed("configuration", group, configuration) for group in groups])

    def start_over(self, names_digest: bytes, configuration: bytes) -> None:
        with self._lock:
            self._end_tail()
            old, state, self.heard = self.identity, _State(0, None, 0, 0, 0, 0), []
            # It forgets its votes, so it is another directory.
            self.identity = Identity(old.node, names_digest, self._entropy(16), old.boot, old.nonce, old.past)
            changes: list[Put | Delete] = [self._seal_identity([])]
            for group in self.groups():
                changes += [self._sealed("configuration", group, configuration), self._seal_state(group, state)]
                changes.append(Delete("log", group, 0, _LAST_NUMBER))
            self._apply(changes)
            self._states.clear()

    def _seal_state(self, group: str, state: _State) -> Put:
        return self._sealed("state", group, self._packer.pack(state if state.repair_bound else state[:6]))

    def commit(self, writes: Sequence[Write], heard: Sequence[PeerIncarnation] | None = None) -> None:
        with self._lock:
            if self._failed is not None:
                raise StorageFailed(self._failed)
            if self._tail is not None and heard is None and len(writes) == 1 and not self.is_reclaiming:
                encoded = self._tail.encode(writes[0])
                if encoded is not None:
                    self._apply(encoded, self._rows.write_tail)
                    return
            self.begin()
            self._end_tail()
            self._mend()
            changes: list[Put | Delete] = []
            after: dict[str, _State] = {}
            for write in writes:
                if write.group in after:
                    raise InvariantViolated(f"two writes of group {write.group!r} in one commit")
                after[write.group] = self._append(write, changes) or self._plan(write, changes)
            if heard is not None:
                changes.append(self._seal_identity(heard))
            if room := sum([write.room for write in writes]):
                self._rows.require_room(room)
            if changes or self.is_reclaiming:
                self._apply(changes)
                self._states.update(after)
                if self._given_up:
                    self._given_up -= {write.group for write in writes if _replaces_log(write)}
                self._covered_damage.difference_update(after)
                self.heard = self.heard if heard is None else heard
                if self.is_reclaiming:
                    self._advance_erasures()
                self.is_reclaiming = self._rows.is_reclaiming
            usual = writes[0].group if heard is None and len(writes) == 1 and writes[0][5:] == NO_OTHERS else ""
            if usual and usual == self._appended:
                self._begin_tail(usual)
            self._appended = usual

    def _mend(self) -> None:
        """Take a step in the repair of damaged files, before the writes of a commit.  Only a directory has files."""

    def _begin_tail(self, group: str) -> None:
        state = self._states[group]
        if not state.repair_bound and state.last > state.base:
            pack = self._packer.pack
            before, after = b"\x96" + pack(state.term) + pack(state.vote), pack(state.base) + pack(state.base_checksum)
            row = before, after, _place_check("state", group, 0)
            self._tail = self._rows.begin_tail(group, state[:4], row, NO_OTHERS)

    def _end_tail(self) -> None:
        """Take over what the tail has committed."""
        tail, self._tail = self._tail, None
        if tail is not None:
            self._rows.end_tail()
            self._states[tail.group] = self._states[tail.group]._replace(last=tail.last, checksum=tail.chain)

    def _append(self, write: Write, changes: list[Put | Delete]) -> _State | None:
        """`_plan` for the usual write, which adds entries to the log, and changes nothing else; None for all others."""
        group, term, vote, first, block, *_ = write
        state = self._states.get(group)
        if state is None or first != state.last + 1 or write[5:] != NO_OTHERS or not 0 < len(block) <= _ROW_BYTES:
            return None
        if term != state.term or vote != state.vote or state.repair_bound or group in self._covered_damage:
            return None
        ended = _end_of(block, first, state.checksum, term)
        if ended is None:
            return None
        after = _state((term, vote, ended[0], ended[1], state.base, state.base_checksum, 0, 0))
        changes += _put(("log", group, first, block)), self._seal_state(group, after)
        return after

    def _plan(self, write: Write, changes: list[Put | Delete]) -> _State:
        """Add the changes of a write to `changes`; return the state after it."""
        group, state, snapshot = write.group, self._state(write.group), write.snapshot
        if state is None:
            raise InvariantViolated(f"a write of group {group!r}, which was never created")
        if write.resets_term:
            state = state._replace(term=0, vote=None)
        if not state.term <= write.term < LIMIT:
            raise _wrong(write, f"term {write.term} after term {state.term}")
        if write.term == state.term and state.vote is not None and write.vote != state.vote:
            raise _wrong(write, f"a vote for {write.vote!r} in term {state.term} after one for {state.vote!r}")
        if group in self._covered_damage and state.last == state.base:
            changes.append(Delete("log", group, 0, _LAST_NUMBER))  # No leader will replace these entries.
        if group in self._given_up and _replaces_log(write):
            changes += self._without_state(group)
            state = state._replace(last=0, checksum=0, base=0, base_checksum=0)
        base, base_checksum, last, checksum = state.base, state.base_checksum, state.last, state.checksum
        resets = snapshot is not None and write.snapshot_resets_log
        if snapshot is not None and snapshot.index < base:
            if resets:
                raise _wrong(write, f"an installed snapshot at {snapshot.index} after one at {base}")
            snapshot = None  # A newer one was stored while it was made.
        starts: list[int] = []
        for slot, low, high in write.discard:
            changes.append(Delete("piece", group, slot * _SLOT + low, slot * _SLOT + high - 1))
            if not low and slot == self._incoming_slot(group):  # The fetch has ended.
                changes.append(Delete("snapshot", group, _INCOMING, _INCOMING))
        for slot, number, data in write.pieces:
            changes.append(self._sealed("piece", group, data, slot * _SLOT + number))
        if write.incoming is not None:
            body = _SNAPSHOT.pack(*_fields(write.incoming.snapshot)) + msgpack.packb([write.incoming.source])
            changes.append(self._sealed("snapshot", group, body, _INCOMING))
        if snapshot is not None and resets:
            changes.append(Delete("log", group, 0, _LAST_NUMBER))
            base, base_checksum = last, checksum = snapshot.index, snapshot.checksum
        if write.first:
            if not base < write.first <= last + 1:
                raise _wrong(write, f"entries from {write.first} on after a log of ({base}, {last}]")
            is_chained = True
            if write.first <= last and write.first == base + 1:
                changes.append(Delete("log", group, 0, _LAST_NUMBER))  # The rest is covered, and may be damaged.
                checksum = base_checksum
            elif write.first <= last:
                before = self._cut(write, state, changes)
                is_chained = before is not None
                checksum = before or 0
            last = write.first - 1
            if write.block:
                last, checksum, starts = self._place(write, checksum if is_chained else None, changes)
        elif write.block:
            raise _wrong(write, "entries without their first index")
        if snapshot is not None:
            if not 0 < snapshot.index <= last or snapshot.term > write.term:
                text = f"a snapshot at {snapshot.index}, term {snapshot.term}"
                raise _wrong(write, f"{text}, with a log that ends at {last}, term {write.term}")
            changes.append(self._sealed("snapshot", group, _SNAPSHOT.pack(*_fields(snapshot)), _CURRENT))
            if resets:
                changes.append(Delete("snapshot", group, _INCOMING, _INCOMING))
            base, base_checksum = snapshot.index, snapshot.checksum
        if snapshot is not None or write.discard:
            self._check_pieces(write, snapshot or self.snapshot(group))
        covered = min(write.compact, base)
        if covered:
            self._compact(group, covered, last, starts, changes)
        after = _State(write.term, write.vote, last, checksum, base, base_checksum, *(write.repair or (0, 0)))
        changes.append(self._seal_state(group, after))
        return after

    def _without_state(self, group: str) -> list[Delete]:
        """Return the changes that delete a group's snapshot and log."""
        snapshot = self.snapshot(group)
        assert snapshot is not None
        return [
            Delete("log", group, 0, _LAST_NUMBER),
            Delete("snapshot", group, _CURRENT, _INCOMING if self._incoming_slot(group) == snapshot.slot else _CURRENT),
            Delete("piece", group, snapshot.slot * _SLOT, (snapshot.slot + 1) * _SLOT - 1),
        ]

    def _check_pieces(self, write: Write, snapshot: StoredSnapshot | None) -> None:
        """Refuse a write after which the current snapshot would lack a piece, or not end with its last one."""
        if snapshot is None:
            return
        discarded = [low for slot, low, _ in write.discard if slot == snapshot.slot]
        if write.snapshot is snapshot or discarded:
            kept = min([self._pieces_in(write.group, snapshot.slot), *discarded])
            written = {number for slot, number, _ in write.pieces if slot == snapshot.slot}
            has_surplus = kept > snapshot.count and snapshot.count - 1 not in written
            if has_surplus or not written.issuperset(range(kept, snapshot.count)):
                raise _wrong(write, f"a snapshot at {snapshot.index}, whose pieces are not all there")

    def _cut(self, write: Write, state: _State, changes: list[Put | Delete]) -> int | None:
        """Delete the entries that `write` replaces; return the checksum of the entry before, None if it is damaged."""
        group = write.group
        first = write.first
        changes.append(Delete("log", group, first, _LAST_NUMBER))
        row = self._rows.floor("log", group, first - 1)
        if row is None:
            return state.base_checksum
        number, block = row
        try:
            for index, end, checksum in self._checked_entries(group, number, block):
                if index == first - 1:
                    if end < len(block):
                        changes.append(Put("log", group, number, block[:end]))
                    return checksum
            raise _Damaged(first - 1, "is missing")
        except _Damaged as damage:
            if not (write.block and self._rows.report_row("log", group, number)):
                raise self._corrupt(group, f"the log is damaged: {damage}") from None
        changes.append(Put("log", group, number, b""))  # Until it is restored, it must not hold replaced entries.
        return None

    def _checked_entries(self, group: str, number: int, block: bytes) -> Iterator[tuple[int, int, int]]:
        """Yield index, end and checksum of each entry in a stored row of the log.  Raises `_Damaged`."""
        if not block:
            raise _Damaged(number, "is missing")
        state = self._state(group)
        assert state is not None
        before = None
        if number == state.base + 1:
            before = state.base_checksum
        elif number > state.base and (previous := self._rows.floor("log", group, number - 1)):
            for *_, checksum in _entries(previous[1], previous[0]):
                before = checksum
        for index, (start, end, _, checksum) in enumerate(_entries(block, number), number):
            if before is not None and _checksum_of(block, start, end, before) != checksum:
                raise _Damaged(index, "fails its checksum")
            before = checksum
            yield index, end, checksum

    @staticmethod
    def _place(write: Write, before: int | None, changes: list[Put | Delete]) -> tuple[int, int, list[int]]:
        """Add the block in rows of about 1 MB; return its last index and checksum, and the first index of each row."""
        ended = None
        if before is not None and len(write.block) <= _ROW_BYTES:
            ended = _end_of(write.block, write.first, before, write.term)
        if ended is not None:
            changes.append(Put("log", write.group, write.first, write.block))
            return *ended[:2], [write.first]
        block, index, lowest, checksum = write.block, write.first, 0, 0
        starts, begin = [index], 0
        try:
            for start, end, term, checksum in _entries(block, index):
                if not start and before is not None and _checksum_of(block, 0, end, before) != checksum:
                    raise _Damaged(index, "does not follow the one before it")
                if not lowest <= term <= write.term:
                    raise _Damaged(index, f"has term {term}, outside [{lowest}, {write.term}]")
                if end - begin > _ROW_BYTES and start > begin:
                    changes.append(Put("log", write.group, starts[-1], block[begin:start]))
                    starts.append(index)
                    begin = start
                lowest = term
                index += 1
        except _Damaged as damage:
            raise _wrong(write, str(damage)) from None
        changes.append(Put("log", write.group, starts[-1], block[begin:] if begin else block))
        return index - 1, checksum, starts

    def _compact(self, group: str, covered: int, last: int, starts: list[int], changes: list[Put | Delete]) -> None:
        """Delete the rows that have no entry above `covered`."""
        if covered >= last:
            changes.append(Delete("log", group, 0, _LAST_NUMBER))
            return
        at = bisect_right(starts, covered + 1)  # The rows of this write are not stored yet.
        row = None if at else self._rows.floor("log", group, covered + 1)
        keep = starts[at - 1] if at else row[0] if row is not None else 0
        if keep:
            changes.append(Delete("log", group, 0, keep - 1))

    # ----------------------------------------------------------------- erasure

    def erase(self, group: str, index: int) -> bool:
        erasure = self._erasures.get(group)
        if erasure is None or erasure.index < index:
            erasure = self._erasures[group] = _Erasure(index)
        if erasure.is_done:
            return True
        # The loop must not wait for the lock.  If a commit under way resets this flag, the next call sets it again.
        erasure.is_due = True
        self.is_reclaiming = True
        return False

    def _advance_erasures(self) -> None:
        """Take a step of each erasure that was asked about since its last step."""
        for group, erasure in list(self._erasures.items()):
            if erasure.is_due:
                erasure.is_due = False
                # The writes of this commit are durable already, so a full disk must not fail it.
                # After damage, the step is repeated once the row is restored.
                with contextlib.suppress(DiskFull, _Damaged):
                    self._advance_erasure(group, erasure)

    def _advance_erasure(self, group: str, erasure: _Erasure) -> None:
        if erasure.mark is None:
            self._apply(self._without_entries(group, erasure.index))
        self._apply(erasure, self._purge)

    def _purge(self, erasure: _Erasure) -> None:
        if erasure.mark is None:
            erasure.mark = self._rows.seal_off()
        erasure.is_done = self._rows.purge(erasure.mark)

    def _without_entries(self, group: str, covered: int) -> list[Put | Delete]:
        """Return the changes that delete the entries up to `covered`.  Unlike `_compact`, they split a row for that."""
        changes: list[Put | Delete] = [Delete("log", group, 0, covered)]
        row = self._rows.floor("log", group, covered)
        if row is not None:
            number, block = row
            try:
                for index, end, _ in self._checked_entries(group, number, block):
                    if index == covered and end < len(block):
                        changes.append(Put("log", group, index + 1, block[end:]))
            except _Damaged:
                self._rows.report_row("log", group, number)
                raise
        return changes

    def close(self) -> None:
        with self._lock:
            self._end_tail()
            self._failed = self._failed or f"{self._rows.where} is closed"
            self._rows.close()


def _seal(table: str, name: str, number: int, body: bytes) -> bytes:
    return _SEAL.pack(core.bulk_crc32(body, _place_check(table, name, number)))


@lru_cache(_PLACES_REMEMBERED)
def _place_check(table: str, name: str, number: int) -> int:
    return crc32(f"{table}/{name}/{number}".encode())


def _fields(snapshot: StoredSnapshot) -> tuple[Any, ...]:
    return tuple(getattr(snapshot, field.name) for field in fields(snapshot))


def slot_of(number: int) -> int:
    """Return the slot of the piece in the row with this number."""
    return number // _SLOT


def pieces_named_by(row: bytes) -> range:
    """Return the numbers of the pieces that a snapshot row refers to, for callers that read the rows directly."""
    snapshot = StoredSnapshot(*_SNAPSHOT.unpack_from(row, _SEAL.size))
    return range(snapshot.slot * _SLOT, snapshot.slot * _SLOT + snapshot.count)


def _replaces_log(write: Write) -> bool:
    """Return whether a write brings a leader's log from its beginning, or its snapshot."""
    return write.first == 1 or write.snapshot_resets_log


def _wrong(write: Write, what: str) -> InvariantViolated:
    return InvariantViolated(f"group {write.group!r}: a write has {what}")


def new_directory(where: str) -> WrongDirectory:
    """Return the error for a start that requires a used directory and finds a new one."""
    what = "start with bootstrap=True and peers= to found a cluster, or with join=True to become a member of one"
    return WrongDirectory(f"{where} is new: {what}")


class MemoryStorage(RecordStorage):
    """Storage that is lost with the object: for tests, and for replicas that are never restarted.

    Args:
        node: id of the node.
        cluster: the cluster's uuid, 16 bytes; None generates one.
        rows: the rows of an earlier MemoryStorage, to open it again.
    """

    def __init__(self, node: str | int, cluster: bytes | None = None, *, rows: Transactional | None = None) -> None:
        super().__init__(MemoryRows() if rows is None else rows, node, cluster=cluster, bootstrap=rows is None)
