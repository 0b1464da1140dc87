"""Stores each snapshot as a series of pieces under one number, its slot, and serves their downloads.

A snapshot may be larger than memory, and than any frame.  So it is a sequence of pieces, each of at most
`Settings.snapshot_piece_bytes`.  The pieces move a few at a time: from the state machine to disk, between disks over
the network, and from disk to the state machine.  On disk, all pieces of one snapshot share a number, their slot.  See
`storage/snapshot_format.py` and `storage/snapshot_transfer.py`.

A download may take longer than the interval between two snapshots.  If each new snapshot deleted the previous one, such
a download would never finish.  So a replaced snapshot is kept while it is being downloaded, and a third snapshot is
postponed in the meantime.

A backup of several groups *reserves* one snapshot of each, since it downloads them one after another.  A reserved
snapshot stays on the disk in addition to those two, and postpones nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from raftplug.base.constants import NEVER, PIECE
from raftplug.base.ids import Id
from raftplug.base.settings import Settings
from raftplug.errors import InvariantViolated, MalformedMessage, StorageError
from raftplug.replica.snapshots.shortage import Shortage
from raftplug.storage.interface import Discarded, Incoming, Piece, StoredGroup, StoredSnapshot
from raftplug.storage.rows import without_remedy
from raftplug.storage.snapshot_format import SnapshotBuilder
from raftplug.storage.snapshot_transfer import END_NUMBER, decode_request, encode_offer, encode_piece
from raftplug.wire.frames import Send

if TYPE_CHECKING:
    from raftplug.core import Message

_DISCARDED_AT_ONCE: Final = 32  # The most pieces that one write deletes.  Entries share the write, so keep it short.
# A download counts as abandoned after this many election timeouts without a request.  The limit is generous, so that a
# replica can restart and resume its download.
_RETAIN_TIMEOUTS: Final = 20

ReadPiece = Callable[[int, int], bytes]
"""A function that reads a durable piece by slot and number.  Raises Corrupt if the piece is corrupt."""


class SnapshotWrites:
    """The snapshot-related part of one storage write.

    Attributes:
        pieces: the pieces to store.
        incoming: records a download that is starting, so that a restart can resume it.
        discard: the ranges of pieces to delete.
        made: the snapshot that this write completes and makes current.
        room: the free disk space required, in bytes.  If there is less, the pieces are refused.
    """

    def __init__(self) -> None:
        self.pieces: list[Piece] = []
        self.incoming: Incoming | None = None
        self.discard: list[Discarded] = []
        self.made: StoredSnapshot | None = None
        self.room = 0

    def __bool__(self) -> bool:
        return bool(self.pieces or self.incoming or self.discard or self.made)


@dataclass(slots=True)
class Patch:
    """A diverged member's request for a patch.

    See `patch_source`.

    Attributes:
        since: the index of the state to which the patch applies.
        wanted: the minimum index that the patch must reach.
        waits_until: when the patch is refused if its checkpoint has not been taken, in µs.
        used_us: when the member last asked for the patch, or for one of its pieces.
        verifies: whether all rows are checked first.
        making: holds the patch's pieces, once building has started.
        is_refused: whether the member must copy the whole snapshot instead.
    """

    since: int
    wanted: int
    waits_until: int
    used_us: int
    verifies: bool = True
    making: SnapshotBuilder | None = None
    is_refused: bool = False

    def is_waiting(self) -> bool:
        """Return whether the patch cannot be built yet, because the state machine must first save a newer state."""
        return self.making is None and not self.is_refused


class SnapshotsView(NamedTuple):
    """The internal state returned by `Snapshots.inspect`, for the simulator and the tests.

    Attributes:
        previous: the snapshot before the current one, while a replica or client is fetching it.
        held: counts of pending work, by name.  None of it may stay pending forever.
    """

    previous: StoredSnapshot | None
    held: dict[str, int]


class Snapshots:
    """The snapshots on one replica's disk: the current one, possibly the previous one, and one being created.

    Event loop thread only.  Times are in µs.

    Args:
        stored: the storage contents at startup.
        settings: provides the piece size and the election timeout.
        send: queues an item for another process.
        read: reads a piece from the disk.

    Attributes:
        current: the durable snapshot that is offered to others, or None.
        making: the snapshot of this replica's state that is being created, or None.
        patches: the patches that this replica provides, by requesting member.
        shortage: tracks whether the disk lacks space for snapshots.
        is_damaged: whether `current` is unreadable, so that it must be replaced, even by a snapshot at the same index.
        on_damage, on_repair: called when `is_damaged` is set (with a description), and when it is cleared.
    """

    def __init__(self, *, stored: StoredGroup, settings: Settings, send: Send, read: ReadPiece) -> None:
        self.current = stored.snapshot
        self.making: SnapshotBuilder | None = None
        self.patches: dict[Id, Patch] = {}
        self.shortage = Shortage()
        self.is_damaged = False
        self.on_damage: Callable[[str], None] = lambda text: None
        self.on_repair: Callable[[], None] = lambda: None
        self._settings = settings
        self._send = send
        self._read = read
        self._retain_us = _RETAIN_TIMEOUTS * 1000 * settings.election_timeout_ms
        self._previous: StoredSnapshot | None = None  # Replaced, but still being fetched.
        self._reserved: dict[bytes, tuple[StoredSnapshot, int]] = {}  # By cut: the snapshot, and until when.
        self._requested_at: dict[int, dict[Id, int]] = {}  # When each process last asked for a snapshot, by slot.
        self._garbage: deque[Discarded] = deque(stored.leftovers)  # Pieces to delete; a crash may leave some.
        # Choose a slot above all that are on disk.  That includes leftovers, whose pieces are yet to be deleted.  If
        # such a slot were reused, the deletion would remove the new pieces.
        slots = [leftover.slot for leftover in stored.leftovers]
        if self.current is not None:
            slots.append(self.current.slot)
        if stored.damaged is not None:
            slots.append(stored.damaged.slot)
        if stored.incoming is not None:
            slots.append(stored.incoming.snapshot.slot)
        self._next_slot = max(slots, default=-1) + 1

    def reader(self, snapshot: StoredSnapshot) -> Callable[[int], bytes]:
        """Return a function that reads the pieces of `snapshot` by number."""
        return lambda number: self._read(snapshot.slot, number)

    def report_damage(self, snapshot: StoredSnapshot, text: str) -> None:
        """Handle an unreadable snapshot: have it replaced if it is current, or delete it if it is the previous one."""
        self._release_where(lambda reserved, _: reserved.slot == snapshot.slot)
        if self._previous is not None and snapshot.slot == self._previous.slot:
            self.discard_previous()
        elif self.current is not None and snapshot.slot == self.current.slot and not self.is_damaged:
            self.is_damaged = True
            self.on_damage(f"the stored snapshot at {snapshot.index} is damaged: {text}")

    # -- for others ------------------------------------------------------------------------------------------------

    def on_request(self, source: Id, body: bytes, now: int) -> None:
        """Respond to a process that asks for one piece of a snapshot.

        The special piece number `END_NUMBER` says that its download is over.  The snapshot then need not be kept for
        that process, which could otherwise postpone the next snapshot.

        Raises:
            MalformedMessage: the body is not a valid piece request.
        """
        digest, number = decode_request(body)
        if self._serve_patch(source, digest, number, now):
            return
        snapshot = next((stored for stored in self._durable() if stored.digest == digest), None)
        if number == END_NUMBER:
            if snapshot is not None:
                self._requested_at.get(snapshot.slot, {}).pop(source, None)
            return
        data = b""  # This tells the requester that the snapshot is gone.
        if snapshot is not None:
            if number >= snapshot.count:
                raise MalformedMessage(f"a request for piece {number} of a snapshot of {snapshot.count}")
            self._record_request(snapshot.slot, source, now)
            try:
                data = self._read(snapshot.slot, number)
            except StorageError as error:
                self.report_damage(snapshot, without_remedy(error))
                # Send nothing, so that the requester retries.  The corrupt snapshot is being replaced, and if the new
                # one has the same bytes, the download can continue.
                return
        self._send(source, PIECE, encode_piece(digest, number, data))

    def end_downloads(self, member: Id, up_to: int) -> None:
        """Stop keeping the snapshots up to index `up_to` for `member`, which no longer downloads them.

        A member announces the end of a download itself, but that message may be lost.
        """
        for snapshot in self._durable():
            if snapshot.index <= up_to:
                self._requested_at.get(snapshot.slot, {}).pop(member, None)

    def _serve_patch(self, source: Id, digest: bytes, number: int, now: int) -> bool:
        """Answer a request for piece `number` if `digest` identifies the patch for `source`.  Return whether it does.

        A patch holds only the changed rows that a diverged member needs.  It is downloaded like a snapshot.
        """
        patch = self.patches.get(source)
        if patch is None or patch.making is None:
            return False
        making = patch.making
        if not making.is_complete or making.made().digest != digest:
            return False
        patch.used_us = now
        if number < making.count:
            self._send(source, PIECE, encode_piece(digest, number, making.ready[number].data))
        else:
            del self.patches[source]  # The download has ended.
        return True

    def _durable(self) -> list[StoredSnapshot]:
        """Return the snapshots that can be downloaded."""
        reserved = (snapshot for snapshot, _ in self._reserved.values())
        return [snapshot for snapshot in (self.current, self._previous, *reserved) if snapshot is not None]

    def offer(self, message: Message) -> None:
        """Fill in a SNAPSHOT message with the current snapshot's metadata, which the Raft core does not know."""
        current = self.current
        if current is None or current.index < message.index:
            raise InvariantViolated(f"the snapshot at {message.index} is not in storage")
        message.index = current.index
        message.log_term = current.term
        message.hint = current.checksum
        message.data = encode_offer(current)

    def inspect(self) -> SnapshotsView:
        """Return internal state that no other method exposes, for the simulator and the tests."""
        return SnapshotsView(
            previous=self._previous,
            held={
                "snapshots in the making": int(self.making is not None),
                "previous snapshots": int(self._previous is not None),
                "reserved snapshots": len(self._reserved),
                "patches": len(self.patches),
                "pieces to discard": len(self._garbage),
            },
        )

    def held_index(self, now: int) -> int | None:
        """Return the index of the oldest snapshot being downloaded.  Its recipients need the entries after it."""
        return min((snapshot.index for snapshot in self._durable() if self._is_fetched(snapshot, now)), default=None)

    def may_hold_state_before(self, index: int) -> bool:
        """Return whether the disk may hold pieces of a snapshot older than `index`, including undeleted garbage."""
        return bool(self._garbage) or any(snapshot.index < index for snapshot in self._durable())

    def _record_request(self, slot: int, source: Id, now: int) -> None:
        """Record that `source` is downloading the snapshot in `slot`, so that the snapshot is kept for a while."""
        requested_at = self._requested_at.setdefault(slot, {})
        if source not in requested_at:
            # Forget requesters that have gone silent.  Doing that only when adding one is enough to bound the table.
            silent = [requester for requester, at in requested_at.items() if now >= at + self._retain_us]
            for requester in silent:
                del requested_at[requester]
        requested_at[source] = now

    def _is_fetched(self, snapshot: StoredSnapshot, now: int) -> bool:
        return now < self._retained_until(snapshot)

    def _retained_until(self, snapshot: StoredSnapshot) -> int:
        """Return the time until which a snapshot is retained for the processes that download it; 0 if none does."""
        requested_at = self._requested_at.get(snapshot.slot)
        return max(requested_at.values()) + self._retain_us if requested_at else 0

    # -- reservations ---------------------------------------------------------------------------------------------

    def reserve(self, cut: bytes, snapshot: StoredSnapshot, until: int) -> None:
        """Keep a durable snapshot for the backup with the id `cut`, even if newer snapshots replace it."""
        self._reserved[cut] = snapshot, until

    def extend_reservation(self, cut: bytes, until: int) -> None:
        """Keep the snapshot that is reserved for `cut` longer, unless it has been released."""
        if cut in self._reserved:
            self._reserved[cut] = self._reserved[cut][0], until

    def release(self, cut: bytes) -> None:
        """End the reservation for `cut`, if there is one, and delete its snapshot unless something else needs it."""
        if cut in self._reserved:
            snapshot, _ = self._reserved.pop(cut)
            if all(each.slot != snapshot.slot for each in self._durable()):
                self.discard(snapshot.slot, snapshot.count)

    def release_replaced(self) -> None:
        """End the reservations of all snapshots but the current one, because the disk is short of space."""
        self._release_where(lambda reserved, _: reserved is not self.current)

    def _release_where(self, matches: Callable[[StoredSnapshot, int], bool]) -> None:
        for cut in [cut for cut, reservation in self._reserved.items() if matches(*reservation)]:
            self.release(cut)

    # -- making ---------------------------------------------------------------------------------------------------

    def forget_downloads(self, silent_since: int) -> None:
        """Stop keeping the previous snapshot if no process has asked for it since `silent_since`."""
        if self._previous is not None and self._retained_until(self._previous) < silent_since + self._retain_us:
            self._requested_at.pop(self._previous.slot, None)

    def discard_previous(self) -> None:
        """Delete the previous snapshot, if there is one, even if it is being downloaded."""
        if self._previous is not None:
            self.discard(self._previous.slot, self._previous.count)
            self._previous = None

    def may_make(self, now: int) -> bool:
        """Return whether a new snapshot may start.

        Only two snapshots are kept, so a new one evicts the previous one.  It must wait while that is being downloaded.
        """
        return self.making is None and not self.is_previous_fetched(now)

    def is_previous_fetched(self, now: int) -> bool:
        """Return whether the snapshot before the current one is being downloaded."""
        return self._previous is not None and self._is_fetched(self._previous, now)

    def make(self, index: int, term: int, checksum: int, stream: Iterator[bytes]) -> SnapshotBuilder:
        """Start building a snapshot from `stream`, which yields the bytes of the state at `index`.

        `term` and `checksum` are the term and the log's running checksum at that index.
        """
        self.making = SnapshotBuilder(
            index, term, checksum, self.new_slot(), stream, self._settings.snapshot_piece_bytes
        )
        return self.making

    def abandon_making(self) -> None:
        """Delete the snapshot in progress, because it was superseded, or the state machine failed or diverged."""
        if self.making is not None:
            self.discard(self.making.slot, self.making.count)
            self.making.abandon()
            self.making = None

    def tick(self, now: int) -> None:
        """Handle the timers that have expired.

        End the delay after a full disk, and the pause between two steps of the snapshot in progress.  Delete the
        previous snapshot, and the patches, once nobody is downloading them.
        """
        if self.patches:
            self.patches = {
                member: patch for member, patch in self.patches.items() if now < self._patch_retained_until(patch)
            }
        if self._reserved:
            self._release_where(lambda _, until: now >= until)
        if now >= self.shortage.retry_at:
            self.shortage.retry_at = 0
        if self.making is not None and now >= self.making.paused_until:
            self.making.paused_until = 0
        if self._previous is not None and not self._is_fetched(self._previous, now):
            self.discard_previous()

    def deadline(self) -> int:
        """Return when the next delay ends or an unused snapshot expires, so that `tick` must be called, µs."""
        due = self.shortage.retry_at or NEVER
        if self.making is not None and self.making.paused_until:
            due = min(due, self.making.paused_until)
        if self._previous is not None:
            due = min(due, self._retained_until(self._previous))
        if self.patches:
            due = min(due, *map(self._patch_retained_until, self.patches.values()))
        if self._reserved:
            due = min(due, *(until for _, until in self._reserved.values()))
        return due

    def _patch_retained_until(self, patch: Patch) -> int:
        return patch.used_us + self._retain_us

    # -- the store -------------------------------------------------------------------------------------------------

    def is_at_work(self) -> bool:
        """Return whether the next disk write may have snapshot pieces to store or delete (see `part`)."""
        making = self.making
        return bool(self._garbage or (making is not None and (making.ready or making.is_complete)))

    def part(self, is_space_short: bool = False) -> SnapshotWrites:
        """Remove and return the pieces that the next disk write should store and delete.

        If `is_space_short`, all obsolete pieces are deleted before new ones are stored, which may need their space.
        """
        part = SnapshotWrites()
        if self._garbage and is_space_short:
            part.discard += self._garbage
            self._garbage.clear()
            return part
        if self._garbage:
            slot, low, high = self._garbage.popleft()
            # Delete a limited number of pieces at a time, starting with the last.  After a crash, the storage infers
            # how many pieces remain from the highest piece number in the slot.
            middle = max(low, high - _DISCARDED_AT_ONCE)
            part.discard.append(Discarded(slot, middle, high))
            if middle > low:
                self._garbage.appendleft(Discarded(slot, low, middle))
        if self.making is not None:
            part.pieces = self.making.ready
            self.making.ready = []
            if self.making.is_complete:
                part.made = self.making.made()
                self.making = None
        return part

    def adopt(self, snapshot: StoredSnapshot, now: int) -> None:
        """Record that `snapshot` has become the current one on the disk, and delete what that makes obsolete."""
        replaced = self.current
        self.current = snapshot
        self.shortage = Shortage()
        obsolete = replaced
        if self.is_damaged:
            self.is_damaged = False
            self.on_repair()
        elif replaced is not None and self._is_fetched(replaced, now):
            obsolete = self._previous
            self._previous = replaced
        if obsolete is not None:
            self.discard(obsolete.slot, obsolete.count)

    def discard(self, slot: int, count: int) -> None:
        """Schedule the first `count` pieces in a slot for deletion by later writes, unless the slot is reserved."""
        if any(snapshot.slot == slot for snapshot, _ in self._reserved.values()):
            return  # `release` calls this method again.
        self._requested_at.pop(slot, None)
        if count:
            self._garbage.append(Discarded(slot, 0, count))

    def new_slot(self) -> int:
        """Return an unused slot for the pieces of another snapshot."""
        self._next_slot += 1
        return self._next_slot - 1
