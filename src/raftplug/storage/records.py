"""`RecordStorage` implements `Storage` on a transactional row store, and checks everything it writes and reads.

The store may be a journal, a dict or a simulated disk: see `rows.Transactional`.  So production, tests and the
simulator share this code.  Each `commit` is one store transaction, however many groups it covers.  After a failed
commit the content of the disk is unknown, so all later commits fail too, unless the disk was merely full.

This module holds the state that is kept between commits, and combines these parts:

    row_format   defines the rows               write_plan     turns a `Write` into row changes
    log_blocks   verifies the rows of a log     identity_row   checks which node the storage belongs to
"""

from __future__ import annotations

import contextlib
import secrets
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

import msgpack

from raftplug.errors import Corrupt, DiskFull, InvalidArgument, InvariantViolated, StorageError, StorageFailed
from raftplug.storage import row_format
from raftplug.storage.identity_row import ID_BYTES, identify, identity_row
from raftplug.storage.interface import (
    NO_OTHERS,
    OTHERS,
    Discarded,
    Identity,
    PeerIncarnation,
    Repair,
    SnapshotDamaged,
    Storage,
    StoredGroup,
    StoredSnapshot,
    Write,
)
from raftplug.storage.log_blocks import DamagedEntry, rows_below, verified_entries, verify_log
from raftplug.storage.outcome_file import OutcomeFile
from raftplug.storage.row_format import LAST_NUMBER, State, read_sealed, sealed, state_row
from raftplug.storage.rows import Delete, MemoryRows, Put, Transactional
from raftplug.storage.write_plan import WritePlan, plan_append, replaces_log


@dataclass(slots=True)
class _Erasure:
    """A group's latest `RecordStorage.erase` request.

    The event loop sets `is_due`.  The committing thread clears it, and updates the other fields.

    Attributes:
        index: the index of the last entry to erase.
        mark: the result of `Transactional.seal_off`, to pass to `purge`; None until the entries are deleted.
        is_due: whether the next commit should perform a step.
        is_done: whether the entries are gone from all files.
    """

    index: int
    mark: int | None = None
    is_due: bool = False
    is_done: bool = False


class RecordStorage(Storage):
    """The durable state of a node's groups, kept in any `Transactional` row store.  `Storage` describes the methods.

    Args:
        rows: the row store; closed with this object.
        node: the id of the node that the storage must belong to; None accepts any node.
        cluster: the 16-byte uuid of the cluster that the storage must belong to; None accepts any cluster.
        bootstrap: True requires a new storage, or a used one that has some but not all of `groups`.
        groups: the groups that the node will run.
        entropy: returns the given number of random bytes, for uuids and nonces.  A simulation passes its own source.

    Raises:
        WrongDirectory: the storage belongs to another node or cluster, or is used where a new one is required, or new
            where a used one is required.
        Corrupt, DiskFull, StorageFailed: see `load` and `commit`.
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
        if cluster is not None and len(cluster) != ID_BYTES:
            raise InvalidArgument(f"a cluster uuid has {ID_BYTES} bytes, not {len(cluster)}")
        self._rows = rows
        self._entropy = entropy
        self._lock = threading.RLock()  # Held during a commit.
        self._packer = msgpack.Packer()  # Protected by `_lock`.
        self._failed: str | None = None  # Once set, every commit fails with this message.
        self._states: dict[str, State] = {}  # A cache of the durable state rows, without what `_tail` has added.
        self._erasures: dict[str, _Erasure] = {}
        self._damaged_snapshots: set[str] = set()  # Groups from `load_without_snapshot`, until a leader's data arrives.
        self._covered_damage: set[str] = set()  # The groups whose log is corrupt at or before their snapshot.
        self._tail: Any = None  # The fast path, while commits only append to one group's log: see tail.pxi.
        self._last_appender = ""  # The last commit's group, if that commit only appended to one log.
        self.identity, self.heard = identify(
            rows,
            node,
            cluster=cluster,
            bootstrap=bootstrap,
            groups=set(groups),
            stored_groups=set(self.groups()),
            entropy=entropy,
        )
        self._apply([identity_row(self.identity, self.heard)])

    @property
    def rows(self) -> Transactional:
        """The stored rows, for `raftplug verify`, and for tests that make the disk fail."""
        return self._rows

    def outcome_file(self) -> OutcomeFile:
        return self._rows.outcome_file or OutcomeFile()

    def close(self) -> None:
        with self._lock:
            self._end_tail()
            self._failed = self._failed or f"{self._rows.where} is closed"
            self._rows.close()

    # ------------------------------------------------------------------- reads

    def groups(self) -> list[str]:
        # Use both tables: a group that lost one of its two rows is corrupt, not absent.
        return sorted({*self._rows.names("configuration"), *self._rows.names("state")})

    def configuration(self, group: str) -> bytes:
        body = read_sealed(self._rows, "configuration", group)
        if body is not None:
            return body
        if self._rows.get("state", group, 0) is None:
            raise InvalidArgument(f"{self._rows.where}: there is no group {group!r}")
        raise self._corrupt(group, "the configuration row is missing")

    def snapshot(self, group: str) -> StoredSnapshot | None:
        return row_format.read_snapshot(self._rows, group)

    def piece(self, group: str, slot: int, number: int) -> bytes:
        row_number = row_format.piece_row(slot, number)
        try:
            body = read_sealed(self._rows, "piece", group, row_number)
        except Corrupt:
            self._rows.report_row("piece", group, row_number)
            raise
        if body is None:
            raise self._corrupt(group, f"piece {number} of the snapshot in slot {slot} is gone")
        return body

    def has_entries(self, group: str) -> bool:
        state = self._state(group)
        return state is None or bool(state.last or state.repair_bound)  # A missing row is corruption, not an empty log.

    def load(self, group: str, repair: bool = False) -> StoredGroup | None:
        with self._lock:
            self._end_tail()
            self._states.pop(group, None)  # Check the stored state, not the cached one.
            state = self._state(group)
            if state is None:
                if self._rows.get("configuration", group, 0) is None:
                    return None
                raise self._corrupt(group, "the state row is missing")
            self.configuration(group)  # Raises if the configuration row is corrupt.
            snapshot = self.snapshot(group)
            log_rows = self._rows.scan_log(group)
            incoming = row_format.read_incoming(self._rows, group)
            kept = [each for each in (snapshot, incoming.snapshot if incoming else None) if each is not None]
            leftovers = row_format.find_leftovers(self._rows, group, {each.slot for each in kept})
        self._verify_snapshot(group, state, snapshot)
        needed_repair = state.repair()
        try:
            verify_log(state, snapshot.term if snapshot is not None else 0, log_rows)
        except DamagedEntry as damage:
            if not repair:
                raise self._corrupt(group, f"the log is damaged: {damage}") from None
            if damage.index <= state.base:
                log_rows = []
                self._covered_damage.add(group)
            else:
                # If only the chain's final checksum differs from the state row, the last entry is the wrong one.
                log_rows = list(rows_below(log_rows, min(damage.index, state.last)))
            needed_repair = _repair_of(state)
        return StoredGroup(
            state.term,
            state.vote,
            snapshot,
            blocks=[block for _, block in log_rows],
            first=log_rows[0][0] if log_rows else state.base + 1,
            incoming=incoming,
            leftovers=leftovers,
            repair=needed_repair,
        )

    def _verify_snapshot(self, group: str, state: State, snapshot: StoredSnapshot | None) -> None:
        """Check that the snapshot is the one that the state row names, and that all its pieces exist."""
        if snapshot is None:
            is_named = state.base == 0
        else:
            is_named = (snapshot.index, snapshot.checksum) == (state.base, state.base_checksum)
        if not is_named:
            raise self._corrupt(group, f"the snapshot is not the one at index {state.base} that was committed last")
        if snapshot is not None and row_format.count_pieces(self._rows, group, snapshot.slot) != snapshot.count:
            error = self._corrupt(group, f"the snapshot at index {state.base} lacks its last piece")
            raise SnapshotDamaged(str(error))

    def load_without_snapshot(self, group: str) -> StoredGroup | None:
        with self._lock:
            state = self._state(group)
            snapshot = self.snapshot(group)
            if state is None or snapshot is None:
                return None
            self._damaged_snapshots.add(group)
            leftovers = row_format.find_leftovers(self._rows, group, {snapshot.slot})
            incoming_slot = row_format.read_incoming_slot(self._rows, group)
        if incoming_slot is not None and incoming_slot not in (snapshot.slot, *(each.slot for each in leftovers)):
            # Also abandon a fetch that has no pieces yet: discarding its first piece deletes its description.
            leftovers += (Discarded(incoming_slot, 0, 1),)
        return StoredGroup(
            state.term,
            state.vote,
            snapshot=None,
            blocks=[],
            first=1,
            leftovers=leftovers,
            repair=_repair_of(state),
            damaged=snapshot,
        )

    def _state(self, group: str) -> State | None:
        """Return a group's state, from the cache if possible; None if it has no state row."""
        state = self._states.get(group)
        if state is None:
            state = row_format.read_state(self._rows, group)
            if state is not None:
                self._states[group] = state
        return state

    def _corrupt(self, group: str, what: str) -> Corrupt:
        return row_format.corrupt(self._rows, group, what)

    # -------------------------------------------------------------- new groups

    def create_all(self, groups: Sequence[str], configuration: bytes) -> None:
        with self._lock:
            if existing := set(groups).intersection(self.groups()):
                raise InvalidArgument(f"{self._rows.where}: there is a group {min(existing)!r} already")
            self._apply([row for group in groups for row in self._initial_rows(group, configuration)])
            self._states.update(dict.fromkeys(groups, State()))

    def forget_founders(self, groups: Sequence[str], configuration: bytes) -> None:
        with self._lock:
            self._apply([sealed("configuration", group, configuration) for group in groups])

    def start_over(self, names_digest: bytes, configuration: bytes) -> None:
        with self._lock:
            self._end_tail()
            old = self.identity
            directory_id = self._entropy(ID_BYTES)  # The node forgets its votes, so it needs a new directory id.
            self.identity = Identity(old.node, names_digest, directory_id, old.boot, old.nonce, old.past)
            self.heard = []
            changes: list[Put | Delete] = [identity_row(self.identity, self.heard)]
            for group in self.groups():
                changes += self._initial_rows(group, configuration)
                changes.append(Delete("log", group, 0, LAST_NUMBER))
            self._apply(changes)
            self._states.clear()

    def _initial_rows(self, group: str, configuration: bytes) -> list[Put]:
        return [sealed("configuration", group, configuration), state_row(group, State(), self._packer)]

    # ----------------------------------------------------------------- commits

    def commit(self, writes: Sequence[Write], heard: Sequence[PeerIncarnation] | None = None) -> None:
        with self._lock:
            if self._failed is not None:
                raise StorageFailed(self._failed)
            has_one_write = heard is None and len(writes) == 1
            if has_one_write and self._tail is not None and not self.is_reclaiming:
                encoded = self._tail.encode(writes[0])
                if encoded is not None:
                    self._apply(encoded, self._rows.write_tail)
                    return
            self.begin()
            self._end_tail()
            self._mend()
            self._commit_as_rows(writes, heard)
            # The fast path takes time to set up, so start it only after two consecutive appends to the same group.
            appender = writes[0].group if has_one_write and writes[0][OTHERS] == NO_OTHERS else ""
            if appender and appender == self._last_appender:
                self._begin_tail(appender)
            self._last_appender = appender

    def _commit_as_rows(self, writes: Sequence[Write], heard: Sequence[PeerIncarnation] | None) -> None:
        """The general path of a commit: plan the changes of all writes, and apply them in one transaction."""
        changes: list[Put | Delete] = []
        new_states: dict[str, State] = {}
        room = 0
        for write in writes:
            group = write.group
            if group in new_states:
                raise InvariantViolated(f"two writes of group {group!r} in one commit")
            state = None
            if group not in self._covered_damage:
                state = plan_append(write, self._states.get(group), changes)
            if state is None:
                state = self._plan(write, changes)
            changes.append(state_row(group, state, self._packer))
            new_states[group] = state
            room += write.room
        if heard is not None:
            changes.append(identity_row(self.identity, heard))
        if room:
            self._apply(room, self._rows.require_room)  # It may write, so a failure must stop later commits.
        if not changes and not self.is_reclaiming:
            return
        self._apply(changes)
        # Update the in-memory state only now: after DiskFull, the same writes may be committed again.
        self._states.update(new_states)
        if self._damaged_snapshots:
            self._damaged_snapshots -= {write.group for write in writes if replaces_log(write)}
        self._covered_damage.difference_update(new_states)
        if heard is not None:
            self.heard = heard
        if self.is_reclaiming:
            self._advance_erasures()
        self.is_reclaiming = self._rows.is_reclaiming
        self.scarce_bytes = self._rows.scarce_bytes

    def _plan(self, write: Write, changes: list[Put | Delete]) -> State:
        """Add the changes for a write of any kind to `changes`, and return the group's resulting state."""
        state = self._state(write.group)
        if state is None:
            raise InvariantViolated(f"a write of group {write.group!r}, which was never created")
        return WritePlan(self._rows, write, state, changes).make(
            has_covered_damage=write.group in self._covered_damage,
            has_damaged_snapshot=write.group in self._damaged_snapshots,
        )

    def _mend(self) -> None:
        """Perform one step of repairing corrupt files, before a commit's writes.  `DirectoryStorage` overrides this."""

    def _apply(self, changes: Any, apply: Callable[[Any], None] | None = None) -> None:
        """Change the rows.  Every write goes through here, so that nothing is written after a failure.

        Retrying would be unsafe: a second sync may report success for pages that the first one lost.

        Args:
            changes: a sequence of Put and Delete, or the argument for `apply`.
            apply: a write function to call instead of the row store's `apply`.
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
        """Raise the error of a commit, and refuse all later commits unless the disk was merely full."""
        if isinstance(error, DiskFull):
            raise error
        text = str(error) if isinstance(error, StorageError) else f"{type(error).__name__}: {error}"
        self._failed = f"an earlier commit failed, restart the node once the disk is fixed: {text}"
        if isinstance(error, StorageFailed) or not isinstance(error, Exception):
            raise error
        raise StorageFailed(text) from error

    def _begin_tail(self, group: str) -> None:
        """Enter the fast path for a group's next appends, if the row store has a fast path."""
        state = self._states[group]
        if not state.repair_bound and state.last > state.base:
            template = row_format.state_row_template(group, state, self._packer)
            position = (state.term, state.vote, state.last, state.checksum)
            self._tail = self._rows.begin_tail(group, position, template, NO_OTHERS)

    def _end_tail(self) -> None:
        """Leave the fast path, and bring the cached state up to date with what it has committed."""
        tail = self._tail
        if tail is not None:
            self._tail = None
            self._rows.end_tail()
            self._states[tail.group] = self._states[tail.group]._replace(last=tail.last, checksum=tail.chain)

    # ----------------------------------------------------------------- erasure
    # A deleted row's bytes stay in the files.  So an erasure deletes the entries, and then has those files removed.

    def erase(self, group: str, index: int) -> bool:
        erasure = self._erasures.get(group)
        if erasure is None or erasure.index < index:
            erasure = _Erasure(index)
            self._erasures[group] = erasure
        if erasure.is_done:
            return True
        # The event loop must not wait for the lock.  If a running commit resets the flag, the next call sets it again.
        erasure.is_due = True
        self.is_reclaiming = True
        return False

    def _advance_erasures(self) -> None:
        """Perform one step of each erasure for which `erase` was called since its last step."""
        for group, erasure in list(self._erasures.items()):
            if erasure.is_due:
                erasure.is_due = False
                # This commit's writes are already durable, so a full disk must not make it fail.
                # If a log row is corrupt, the step is repeated once that row has been restored.
                with contextlib.suppress(DiskFull, DamagedEntry):
                    if erasure.mark is None:
                        self._apply(self._plan_erasure(group, erasure.index))
                    self._apply(erasure, self._purge)

    def _plan_erasure(self, group: str, last: int) -> list[Put | Delete]:
        """Return the changes that delete the entries up to `last`.  Unlike compaction, this splits a row if needed."""
        changes: list[Put | Delete] = [Delete("log", group, 0, last)]
        row = self._rows.floor("log", group, last)
        if row is not None:
            first, block = row
            state = self._state(group)
            assert state is not None
            try:
                for index, end, _ in verified_entries(self._rows, group, state, first, block):
                    if index == last and end < len(block):
                        changes.append(Put("log", group, index + 1, block[end:]))
            except DamagedEntry:
                self._rows.report_row("log", group, first)
                raise
        return changes

    def _purge(self, erasure: _Erasure) -> None:
        """Request removal of the files that contain the deleted entries, and record whether they are gone."""
        if erasure.mark is None:
            erasure.mark = self._rows.seal_off()
        erasure.is_done = self._rows.purge(erasure.mark)


def _repair_of(state: State) -> Repair:
    """Return the repair that a group needs after it has lost entries.

    The repair uses the current term even if an earlier repair was in progress, since the replica may have received
    newer entries during that repair.
    """
    return Repair(max(state.last, state.repair_bound), state.term)


class MemoryStorage(RecordStorage):
    """In-memory storage that is lost with the object.  For tests, and for replicas that are never restarted.

    Args:
        node: the id of the node.
        cluster: the cluster's uuid, 16 bytes; None generates one.
        rows: the rows of an earlier MemoryStorage, to reopen that storage.
    """

    def __init__(self, node: str | int, cluster: bytes | None = None, *, rows: Transactional | None = None) -> None:
        super().__init__(MemoryRows() if rows is None else rows, node, cluster=cluster, bootstrap=rows is None)
