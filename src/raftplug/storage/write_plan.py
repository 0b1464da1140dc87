"""Turns a `Write`, the state that Raft needs to be durable for one group, into changes to that group's rows.

Planning reads the stored rows, but changes none.  It is also the last check before the disk: a write that would lower
the term, change a vote, leave a gap in the log or lose a snapshot piece raises InvariantViolated.

`plan_append` is a shortcut for the common write that only appends entries.  `WritePlan` handles any write.  Both add to
a list of changes, and return the group's new `State`; the caller adds the state row.  `row_format` describes the rows.
"""

from __future__ import annotations

from bisect import bisect_right
from functools import partial
from typing import Final

from raftplug.base.constants import LIMIT
from raftplug.errors import InvariantViolated
from raftplug.storage import row_format
from raftplug.storage.interface import NO_OTHERS, OTHERS, StoredSnapshot, Write
from raftplug.storage.log_blocks import DamagedEntry, expected_checksum, split_block, verified_entries, verify_quickly
from raftplug.storage.row_format import CURRENT, INCOMING, LAST_NUMBER, State, new_put, piece_row
from raftplug.storage.rows import Delete, Put, Transactional

# Larger blocks are split into several rows, since truncation rewrites a whole row and compaction keeps a whole row.
_ROW_BYTES: Final = 1 << 20
_new_state = partial(tuple.__new__, State)  # Faster than `State(...)`; every commit creates one.


def plan_append(write: Write, state: State | None, changes: list[Put | Delete]) -> State | None:
    """Plan a write that only appends a valid block, and return the new state.  Otherwise add nothing; return None."""
    if state is None or write.first != state.last + 1 or write[OTHERS] != NO_OTHERS or state.repair_bound:
        return None
    if write.term != state.term or write.vote != state.vote or not 0 < len(write.block) <= _ROW_BYTES:
        return None
    ended = verify_quickly(write.block, write.first, state.checksum, write.term)
    if ended is None:
        return None
    last, checksum, _ = ended
    changes.append(new_put(("log", write.group, write.first, write.block)))
    return _new_state((write.term, write.vote, last, checksum, state.base, state.base_checksum, 0, 0))


def replaces_log(write: Write) -> bool:
    """Return whether a write stores a leader's log from entry 1, or a leader's snapshot."""
    return write.first == 1 or write.snapshot_resets_log


class WritePlan:
    """Plans the row changes for one write, step by step.  The step order matters, since changes apply in order.

    Args:
        rows: the stored rows.
        write: the write to plan.
        stored: the group's state before the write.
        changes: the list to which the changes are appended.
    """

    def __init__(self, rows: Transactional, write: Write, stored: State, changes: list[Put | Delete]) -> None:
        self._rows = rows
        self._write = write
        self._group = write.group
        self._stored = stored
        self._changes = changes
        # The ends of the log and of the snapshot after the steps so far, as in `State`.
        self._last = stored.last
        self._checksum = stored.checksum
        self._base = stored.base
        self._base_checksum = stored.base_checksum
        self._new_rows: list[int] = []  # The first index of each row that this write adds to the log.

    def make(self, *, has_covered_damage: bool, has_damaged_snapshot: bool) -> State:
        """Add the changes, and return the group's state after them.

        Args:
            has_covered_damage: whether the stored log is corrupt at or before the snapshot's index.
            has_damaged_snapshot: whether the stored snapshot is corrupt, so the replica started without it and the log.

        Raises:
            InvariantViolated: the write does not fit the stored state.
            Corrupt: a row that the write needs is corrupt.
        """
        write = self._write
        self._check_term_and_vote()
        if has_covered_damage and self._last == self._base:
            self._delete_log()  # The snapshot covers all entries, so no leader will send them again.
        if has_damaged_snapshot and replaces_log(write):
            self._delete_snapshot_and_log()
        snapshot = self._new_snapshot()
        self._change_pieces()
        if snapshot is not None and write.snapshot_resets_log:
            self._delete_log()
            self._last = snapshot.index
            self._checksum = snapshot.checksum
            self._set_base(snapshot)
        if write.first:
            self._change_log()
        elif write.block:
            raise self._invalid("entries without their first index")
        if snapshot is not None:
            self._make_current(snapshot)
        if snapshot is not None or write.discard:
            self._check_pieces(snapshot or row_format.read_snapshot(self._rows, self._group))
        covered = min(write.compact, self._base)
        if covered:
            self._compact(covered)
        repair = write.repair or (0, 0)
        return State(write.term, write.vote, self._last, self._checksum, self._base, self._base_checksum, *repair)

    def _invalid(self, what: str) -> InvariantViolated:
        return InvariantViolated(f"group {self._group!r}: a write has {what}")

    def _check_term_and_vote(self) -> None:
        """Refuse a lower term, and a second vote in one term."""
        write = self._write
        term = 0 if write.resets_term else self._stored.term
        vote = None if write.resets_term else self._stored.vote
        if not term <= write.term < LIMIT:
            raise self._invalid(f"term {write.term} after term {term}")
        if write.term == term and vote is not None and write.vote != vote:
            raise self._invalid(f"a vote for {write.vote!r} in term {term} after one for {vote!r}")

    # --------------------------------------------------------------- snapshots

    def _new_snapshot(self) -> StoredSnapshot | None:
        """Return the snapshot that the write makes the current one, if any."""
        snapshot = self._write.snapshot
        if snapshot is None or snapshot.index >= self._base:
            return snapshot
        if self._write.snapshot_resets_log:
            raise self._invalid(f"an installed snapshot at {snapshot.index} after one at {self._base}")
        return None  # A newer snapshot was stored while this one was being created.

    def _change_pieces(self) -> None:
        """Delete the discarded pieces, write the new ones, and record which snapshot is being fetched."""
        write = self._write
        group = self._group
        for slot, low, high in write.discard:
            self._changes.append(Delete("piece", group, piece_row(slot, low), piece_row(slot, high - 1)))
            if low == 0 and slot == row_format.read_incoming_slot(self._rows, group):  # The fetch was abandoned.
                self._changes.append(Delete("snapshot", group, INCOMING, INCOMING))
        for slot, number, data in write.pieces:
            self._changes.append(row_format.sealed("piece", group, data, piece_row(slot, number)))
        if write.incoming is not None:
            self._changes.append(row_format.incoming_row(group, write.incoming))

    def _make_current(self, snapshot: StoredSnapshot) -> None:
        write = self._write
        if not 0 < snapshot.index <= self._last or snapshot.term > write.term:
            text = f"a snapshot at {snapshot.index}, term {snapshot.term}"
            raise self._invalid(f"{text}, with a log that ends at {self._last}, term {write.term}")
        self._changes.append(row_format.snapshot_row(self._group, snapshot))
        if write.snapshot_resets_log:  # It came from the leader, so the fetch is complete.
            self._changes.append(Delete("snapshot", self._group, INCOMING, INCOMING))
        self._set_base(snapshot)

    def _set_base(self, snapshot: StoredSnapshot) -> None:
        self._base = snapshot.index
        self._base_checksum = snapshot.checksum

    def _check_pieces(self, current: StoredSnapshot | None) -> None:
        """Refuse a write after which the current snapshot would lack a piece, or have extra pieces at its end."""
        if current is None:
            return
        write = self._write
        discarded_from = [low for slot, low, _ in write.discard if slot == current.slot]
        if write.snapshot is current or discarded_from:
            kept = min([row_format.count_pieces(self._rows, self._group, current.slot), *discarded_from])
            written = {number for slot, number, _ in write.pieces if slot == current.slot}
            has_surplus = kept > current.count and current.count - 1 not in written
            if has_surplus or not written.issuperset(range(kept, current.count)):
                raise self._invalid(f"a snapshot at {current.index}, whose pieces are not all there")

    def _delete_snapshot_and_log(self) -> None:
        """Delete the corrupt snapshot and the log after it, now that a leader's data replaces them."""
        group = self._group
        snapshot = row_format.read_snapshot(self._rows, group)
        assert snapshot is not None
        shares_slot = row_format.read_incoming_slot(self._rows, group) == snapshot.slot
        self._delete_log()
        self._changes.append(Delete("snapshot", group, CURRENT, INCOMING if shares_slot else CURRENT))
        self._changes.append(Delete("piece", group, piece_row(snapshot.slot, 0), row_format.last_row_of(snapshot.slot)))
        self._last = 0
        self._checksum = 0
        self._base = 0
        self._base_checksum = 0

    # --------------------------------------------------------------------- log

    def _delete_log(self) -> None:
        self._changes.append(Delete("log", self._group, 0, LAST_NUMBER))

    def _change_log(self) -> None:
        """Replace the log from index `write.first` onward with `write.block`, which may be empty."""
        first = self._write.first
        if not self._base < first <= self._last + 1:
            raise self._invalid(f"entries from {first} on after a log of ({self._base}, {self._last}]")
        before: int | None = self._checksum  # The checksum of the entry before `first`.
        if first <= self._last and first == self._base + 1:
            self._delete_log()  # The snapshot covers the earlier entries, and they may be corrupt.
            before = self._base_checksum
        elif first <= self._last:
            before = self._truncate(first)
        self._last = first - 1
        self._checksum = before or 0
        if self._write.block:
            self._add_block(before)

    def _truncate(self, first: int) -> int | None:
        """Delete the entries from `first` on.  Return the previous entry's checksum, or None if it is corrupt."""
        group = self._group
        self._changes.append(Delete("log", group, first, LAST_NUMBER))
        row = self._rows.floor("log", group, first - 1)
        if row is None:
            return self._base_checksum
        number, block = row
        try:
            for index, end, checksum in verified_entries(self._rows, group, self._stored, number, block):
                if index == first - 1:
                    if end < len(block):  # The row also contains entries to delete, so shorten it.
                        self._changes.append(Put("log", group, number, block[:end]))
                    return checksum
            raise DamagedEntry(first - 1, "is missing")
        except DamagedEntry as damage:
            # Continue only if the write's entries supply the log checksum, and the corrupt row will be repaired.
            if not (self._write.block and self._rows.report_row("log", group, number)):
                raise row_format.corrupt(self._rows, group, f"the log is damaged: {damage}") from None
        # Empty the row: until it is repaired, it must not hold replaced entries.
        self._changes.append(Put("log", group, number, b""))
        return None

    def _add_block(self, before: int | None) -> None:
        """Add the write's entries, in rows of about `_ROW_BYTES`.

        If `before` is not None, it is the checksum of the preceding entry, and the new entries must continue it.
        """
        write = self._write
        block = write.block
        if before is not None and len(block) <= _ROW_BYTES:
            ended = verify_quickly(block, write.first, before, write.term)
            if ended is not None:
                self._add_row(write.first, block)
                self._last, self._checksum, _ = ended
                return
        index = write.first
        lowest = 0  # Terms never decrease along the log.
        checksum = 0
        row_first = index  # The row that is being filled: its first index, and where it begins in the block.
        row_start = 0
        try:
            for start, end, term, checksum in split_block(block, index):
                # Only the link to the stored log is checked: the block comes from the log in memory.
                if start == 0 and before is not None and expected_checksum(block, 0, end, before) != checksum:
                    raise DamagedEntry(index, "does not follow the one before it")
                if not lowest <= term <= write.term:
                    raise DamagedEntry(index, f"has term {term}, outside [{lowest}, {write.term}]")
                if end - row_start > _ROW_BYTES and start > row_start:
                    self._add_row(row_first, block[row_start:start])
                    row_first = index
                    row_start = start
                lowest = term
                index += 1
        except DamagedEntry as damage:
            raise self._invalid(str(damage)) from None
        self._add_row(row_first, block[row_start:] if row_start else block)
        self._last = index - 1
        self._checksum = checksum

    def _add_row(self, first: int, block: bytes) -> None:
        self._changes.append(new_put(("log", self._group, first, block)))
        self._new_rows.append(first)

    def _compact(self, covered: int) -> None:
        """Delete the log rows that have no entry above `covered`.  The row with entry `covered + 1` is kept whole."""
        if covered >= self._last:
            self._delete_log()
            return
        at = bisect_right(self._new_rows, covered + 1)  # The row to keep may be new in this write, and not stored yet.
        if at:
            first_kept = self._new_rows[at - 1]
        else:
            row = self._rows.floor("log", self._group, covered + 1)
            first_kept = 0 if row is None else row[0]
        if first_kept:
            self._changes.append(Delete("log", self._group, 0, first_kept - 1))
