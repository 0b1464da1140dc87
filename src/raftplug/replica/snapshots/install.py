"""Brings another member's snapshot onto this disk, and from there to the state machine.

Raft's InstallSnapshot is turned around here.  The leader's SNAPSHOT message is only an *offer*: it names a snapshot,
and the follower downloads the pieces itself.  So a transfer survives a restart, and a change of leader.  `Stage` lists
the steps.  The Raft rules (`core/raft.py`) see the snapshot only once all of it is on this disk and its digest is
right, because they then discard the log.  The present leader's offer gives them the term, commit index and read round.

A replica whose state differs from the others' resynchronizes in the same way, with a *copy* of a member's snapshot.
The Raft rules take no part in that, and the log stays.  Instead of a whole snapshot, the copy may be a *patch* of the
changed rows (see `donor`).  The state machine loads a patch, but it never becomes the current snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from enum import Enum
from typing import TYPE_CHECKING, Final

from raftplug._base.constants import NEVER, PIECE_REQUEST
from raftplug._base.ids import Id
from raftplug._base.settings import short_budget_us
from raftplug._base.statuses import Status
from raftplug.errors import InvalidArgument, InvariantViolated, MalformedMessage, StorageError
from raftplug.replica.environment import Context
from raftplug.replica.members.directory_ids import DirectoryIds
from raftplug.replica.snapshots.checkpoints import SHARED_FIELDS
from raftplug.replica.snapshots.snapshots import Snapshots, SnapshotWrites
from raftplug.storage import snapshot_format, snapshot_transfer
from raftplug.storage.interface import Incoming, StoredGroup, StoredSnapshot
from raftplug.storage.snapshot_format import Reader
from raftplug.storage.snapshot_transfer import SnapshotDownload

if TYPE_CHECKING:
    from raftplug.core import Message

_logger = logging.getLogger("raftplug")
# After so many election timeouts without a piece, a download turns to another member that offers the same snapshot.
_SWITCH_TIMEOUTS: Final = 2
# After so many, it may be given up for another snapshot, which loses the pieces that have come.
_STALLED_TIMEOUTS: Final = 4


class Stage(Enum):
    """How far the installation of a snapshot is."""

    FETCHING = "its pieces are asked for, and stored as they come"
    VERIFYING = "all pieces are on this disk; they are read again, and their digest is compared"
    VERIFIED = "it waits for an offer of the present leader"
    ACCEPTED = "the rules have taken it; the next write makes it the current snapshot"
    WRITING = "that write is under way"
    LOADING = "it is the current snapshot; the state machine takes it over before any later entry"


class Unreadable(Reader):
    """Stands for a stored snapshot whose header cannot be read, so that its load fails like any other."""

    def __init__(self, snapshot: StoredSnapshot, error: StorageError) -> None:
        self.snapshot = snapshot
        self.agreement = None
        self.error = error


class SnapshotInstall:
    """One snapshot on its way from another member to the state machine.

    Args:
        snapshot: its description, with a slot on this disk.
        stage: how far the installation is.
        download: tracks the pieces, while it is fetched.
        reader: its contents, once it is verified.

    Attributes:
        verification: while it is verified, an iterator that checks one piece per step.
        copied_from: the source, if it is a copy for a resynchronization; None if a leader has offered it.
        is_patch: whether the copy has only the rows that changed.
    """

    __slots__ = ("copied_from", "download", "is_patch", "reader", "snapshot", "stage", "verification")

    def __init__(
        self,
        snapshot: StoredSnapshot,
        stage: Stage,
        download: SnapshotDownload | None = None,
        reader: Reader | None = None,
    ) -> None:
        self.snapshot = snapshot
        self.stage = stage
        self.download = download
        self.reader = reader
        self.verification: Iterator[bytes] | None = None
        self.copied_from: Id | None = None
        self.is_patch = False


class Installer:
    """Downloads, verifies and installs the snapshots that one replica receives.  Only the loop's thread calls it.

    Args:
        context: what the parts of a replica share.
        stored: the content of the storage at the start, which may name an interrupted download.
        store: the snapshots on this disk.
        directory_ids: refuses a cluster that knows this member by another data directory.

    Attributes:
        coming: the snapshot that is being fetched, verified or written.
        loading: the one before it, until the state machine has loaded that.
    """

    def __init__(
        self,
        context: Context,
        stored: StoredGroup,
        store: Snapshots,
        directory_ids: DirectoryIds,
    ) -> None:
        self.coming: SnapshotInstall | None = None
        self.loading: SnapshotInstall | None = None
        self._core = context.core
        self._group = context.group
        self._raft = context.raft
        self._settings = context.settings
        self._clock = context.environment.clock
        self._store = store
        self._replica_status = context.replica_status
        self._directory_ids = directory_ids
        self._send = context.send
        self._on_event = context.on_event
        self._election_timeout_us = 1000 * context.settings.election_timeout_ms
        self._offer: tuple[Id, Message] | None = None  # The last offer of a missing snapshot, with its sender.
        self._unwritten_incoming: Incoming | None = None  # Names the download on disk, so that a restart resumes it.
        self._writing: SnapshotInstall | None = None  # The installation to which the present write contributes.
        if stored.incoming is not None:
            self._begin_download(stored.incoming.snapshot, stored.incoming.source, stored.incoming.have)

    @property
    def download(self) -> SnapshotDownload | None:
        """The pieces of the snapshot that is being fetched."""
        return self.coming.download if self.coming is not None else None

    def held(self) -> dict[str, int]:
        """Count what is pending, by name.  The simulator and the tests check that none of it stays for ever."""
        return {
            "snapshots to install": int(self.coming is not None),
            "unwritten names of snapshots": int(self._unwritten_incoming is not None),
            "installations that are written": int(self._writing is not None),
        }

    # -- offered and fetched -----------------------------------------------------------------------------------------

    def load_later(self, reader: Reader) -> None:
        """Keep the stored snapshot until it is known whether this member has a state machine."""
        self.loading = SnapshotInstall(reader.snapshot, Stage.LOADING, reader=reader)

    def load_again(self) -> None:
        """Have the state machine, which was reset, load the current snapshot if there is one."""
        if self.loading is not None and self.loading.is_patch:
            self.loaded(self.loading)  # Drop it: the state to which it applied is gone.
        current = self._store.current
        if current is not None:
            try:
                self.load_later(Reader(current, self._store.reader(current)))
            except StorageError as error:
                self.load_later(Unreadable(current, error))

    def report_damage(self, text: str) -> None:
        """Report that the state machine could not load the current snapshot, because that is damaged."""
        if self._store.current is not None:
            self._store.report_damage(self._store.current, text)

    def cancel(self) -> None:
        """Drop the coming snapshot, unless it is accepted: by then the Raft rules rely on it."""
        if self.coming is not None and self.coming.stage not in (Stage.ACCEPTED, Stage.WRITING):
            self._abandon()

    def receive(self, offer: Message, source: Id) -> None:
        """Take a SNAPSHOT message of the present term, or a later one.

        Raises:
            MalformedMessage: it offers no snapshot.
            WrongDirectory: see `DirectoryIds.check_initial_member`.
        """
        snapshot = snapshot_transfer.decode_offer(offer)
        if offer.term < self._raft.term or not self._lacks(snapshot):
            self._raft.step(offer, source)  # Raft answers it without installing anything.
            return
        self._offer = source, offer
        self._consider_offer(snapshot, source)
        self._install()

    def receive_piece(self, source: Id, body: bytes) -> None:
        """Take a PIECE item, if it belongs to the present download.

        Raises:
            MalformedMessage: it is no piece, or is damaged.
        """
        digest, number, data = snapshot_transfer.decode_piece(body)
        download = self.download
        if download is not None and download.source == source and download.snapshot.digest == digest:
            download.take(number, data, self._raft.now)

    def _lacks(self, snapshot: StoredSnapshot) -> bool:
        """Return whether this replica needs `snapshot`: it has neither committed nor stored the last entry of it."""
        return bool(snapshot.index > self._raft.commit and self._raft.log.term_at(snapshot.index) != snapshot.term)

    def _consider_offer(self, offer: StoredSnapshot, source: Id) -> None:
        """Fetch what a leader offers, unless another download makes progress, or one is complete already."""
        now = self._raft.now
        download = self.download
        if self.coming is not None and download is None:
            return
        if download is not None and download.snapshot.digest == offer.digest:
            # A new leader has the same bytes, so the pieces that have come stay valid.
            if download.source != source and download.is_silent(now, _SWITCH_TIMEOUTS * self._election_timeout_us):
                download.turn_to(source)
            return
        if download is not None and not self.is_stalled(now):
            return  # A busy leader keeps offering newer snapshots.  Beginning again with each would never end.
        if now >= self._store.shortage.fetch_at:
            install = self._fetch(offer, source)
            self._unwritten_incoming = Incoming(install.snapshot, source)

    def copy(self, offer: StoredSnapshot, source: Id, is_patch: bool = False) -> None:
        """Fetch a copy of a snapshot whose index is committed and durable here.  Call it only if `is_idle`."""
        if self._raft.now >= self._store.shortage.fetch_at:
            install = self._fetch(offer, source, is_patch)
            install.copied_from = source
            install.is_patch = is_patch

    def _fetch(self, offer: StoredSnapshot, source: Id, is_patch: bool = False) -> SnapshotInstall:
        """Begin to download `offer` into a new slot, in place of any other download."""
        self._abandon()
        slot = self._store.new_slot()
        own = StoredSnapshot(offer.index, offer.term, offer.checksum, offer.size, offer.count, offer.digest, slot)
        if not is_patch:
            self._store.abandon_making()  # The download will replace it, so it would only take disk space.
        return self._begin_download(own, source, 0)

    def _begin_download(self, snapshot: StoredSnapshot, source: Id, stored_pieces: int) -> SnapshotInstall:
        window = self._settings.snapshot_window_bytes
        download = SnapshotDownload(snapshot, source, stored_pieces, window, self._election_timeout_us)
        self.coming = SnapshotInstall(snapshot, Stage.FETCHING, download)
        self._end_download_if_complete(self.coming)  # A restart may find all pieces stored, and no write would follow.
        return self.coming

    def _end_download_if_complete(self, install: SnapshotInstall) -> None:
        if install.download is not None and install.download.is_complete():
            install.stage = Stage.VERIFYING
            install.download = None

    def _abandon(self) -> None:
        """Drop the coming snapshot, and delete its pieces."""
        coming = self.coming
        self.coming = None
        self._unwritten_incoming = None
        if coming is None:
            return
        count = coming.snapshot.count
        if coming.download is not None:
            count = max(1, coming.download.have)  # The row that names the download is deleted with its first piece.
        self._store.discard(coming.snapshot.slot, count)

    # -- verified and taken by the rules -----------------------------------------------------------------------------

    def turn(self, now: int) -> None:
        """Ask for pieces, or verify, as far as this turn has time; `now` is in µs."""
        coming = self.coming
        if coming is not None and (coming.stage is Stage.FETCHING or self._may_install(coming)):
            if not self._is_wanted(coming):
                self._abandon()
            elif coming.stage is Stage.VERIFYING:
                self._verify(coming)
        download = self.download
        if download is not None and self._may_request_pieces():
            for number in download.wanted(now):
                self._send(download.source, PIECE_REQUEST, snapshot_transfer.encode_request(download.snapshot, number))

    def _is_wanted(self, install: SnapshotInstall) -> bool:
        """Return whether `install` is still worth completing."""
        if install.copied_from is None:
            return self._lacks(install.snapshot)  # The entries may have come meanwhile, from a leader that has them.
        if self.is_stalled(self._raft.now):
            return False  # The resynchronization can then choose another source.
        # A copy that is older than the own snapshot lacks entries which the log no longer has.
        return self._replica_status.has(Status.HEALING) and install.snapshot.index >= self._raft.snapshot_index

    def is_stalled(self, now: int) -> bool:
        """Return whether the source of the download has been silent for too long to wait for it; `now` is in µs."""
        download = self.download
        return download is not None and download.is_silent(now, _STALLED_TIMEOUTS * self._election_timeout_us)

    def _may_request_pieces(self) -> bool:
        """Return whether the download may go on.  One that a restart has found waits until a leader makes an offer."""
        return self._offer is not None or (self.coming is not None and self.coming.copied_from is not None)

    def deadline(self) -> int:
        """Return when `turn` is due, in µs."""
        if self.coming is not None and self.coming.stage is Stage.VERIFYING and self._may_install(self.coming):
            return 0
        download = self.download
        return download.deadline() if download is not None and self._may_request_pieces() else NEVER

    def _may_install(self, install: SnapshotInstall) -> bool:
        """Return whether `install` is complete, and the state machine does not have to load an earlier snapshot first.

        A new member loads nothing until it knows whether it is a witness, and a later snapshot may be what tells it.
        So until then, a later one may overtake the one that is to be loaded.
        """
        if install.stage not in (Stage.VERIFYING, Stage.VERIFIED):
            return False
        return self.loading is None or self._replica_status.is_witness is None

    def _verify(self, install: SnapshotInstall) -> None:
        """Read the pieces back from the disk, and compare their digest.

        A large snapshot takes several turns, so that it does not hold up heartbeats.
        """
        until = self._clock() + short_budget_us(self._settings)
        snapshot = install.snapshot
        read = self._store.reader(snapshot)
        try:
            if install.verification is None:
                install.verification = snapshot_format.verify(snapshot, map(read, range(snapshot.count)))
            for _ in install.verification:
                if self._clock() >= until:
                    return
            reader = Reader(snapshot, read)
            if reader.kind == snapshot_format.WITNESS:  # It has no state.
                raise MalformedMessage(f"the snapshot at {snapshot.index} is a witness's: it was refused")
            self._core.Configuration.from_plain(reader.configuration)  # Raises now, while it can still be refused.
        except (MalformedMessage, StorageError, InvalidArgument) as error:
            _logger.error("group %s: %s", self._group, error)
            self._abandon()
            self._on_event("raftplug_snapshot", index=snapshot.index, kind="refused")
        else:
            self._end_verification(install, reader)

    def _end_verification(self, install: SnapshotInstall, reader: Reader) -> None:
        """Move a verified snapshot on.  A copy needs no leader's offer, and a patch no write either."""
        install.stage = Stage.VERIFIED
        install.verification = None
        install.reader = reader
        if install.copied_from is not None:
            install.stage = Stage.ACCEPTED
            self._send(install.copied_from, PIECE_REQUEST, snapshot_transfer.encode_end(install.snapshot))
        if install.is_patch:
            if reader.agreement:  # A patch is made of a checkpoint, whose other fields hold only for its source.
                reader.agreement = reader.agreement[:SHARED_FIELDS]
            install.stage = Stage.LOADING
            self.coming = None
            self.loading = install
        self._install()

    def _install(self) -> None:
        """Have Raft install the coming snapshot, once it is verified and the present leader has made an offer."""
        raft = self._raft
        coming = self.coming
        if coming is None or coming.reader is None or self._offer is None or not self._may_install(coming):
            return
        source, offer = self._offer
        if offer.term != raft.term:
            return  # The present leader offers one soon.
        snapshot = coming.snapshot
        if not self._lacks(snapshot):
            self._abandon()
            return
        configuration = self._core.Configuration.from_plain(coming.reader.configuration)
        if not raft.install(snapshot, configuration, offer, source):
            raise InvariantViolated("the rules do not install the snapshot that they lack")
        if self._directory_ids.awaits_cluster_id():
            self._directory_ids.check_initial_member()  # The snapshot may pin another directory for this member.
        coming.stage = Stage.ACCEPTED

    # -- written and loaded ------------------------------------------------------------------------------------------

    def add_to(self, writes: SnapshotWrites) -> None:
        """Add the pieces that have come to the next write, and demand disk space for the whole rest of the download."""
        download = self.download
        if download is None:
            return
        writes.incoming = self._unwritten_incoming
        self._unwritten_incoming = None
        snapshot = download.snapshot
        missing_bytes = snapshot.size - snapshot.size * download.have // snapshot.count
        pieces = download.storable()
        if pieces or writes.incoming:
            writes.pieces += pieces  # It may have some already: a snapshot may be made while a patch is fetched.
            writes.room += missing_bytes
        self._writing = self.coming

    def refuse(self) -> bool:
        """End the download whose pieces are in the present write, which does not fit.  Return whether there is one."""
        download = self.download
        if download is None or self._writing is not self.coming:
            return False
        self._send(download.source, PIECE_REQUEST, snapshot_transfer.encode_end(download.snapshot))
        self._abandon()
        return True

    def write(self) -> StoredSnapshot:
        """Return the accepted snapshot for the next write, which makes it the current one."""
        coming = self.coming
        if coming is None or coming.stage is not Stage.ACCEPTED:
            raise InvariantViolated("the rules install a snapshot that the driver did not verify")
        self._store.abandon_making()
        coming.stage = Stage.WRITING
        self._writing = coming
        return coming.snapshot

    def write_copy(self) -> StoredSnapshot | None:
        """Return the verified copy, if there is one.  The next write stores it like a snapshot that was made here."""
        coming = self.coming
        if coming is not None and coming.copied_from is not None and coming.stage is Stage.ACCEPTED:
            return self.write()
        return None

    def written(self) -> None:
        """Move the installation on, now that the last write is durable."""
        writing = self._writing
        self._writing = None
        if writing is None or writing is not self.coming:
            return
        if writing.stage is Stage.WRITING:
            if writing.copied_from is None:  # `Compaction.written` adopts a copy.
                self._store.adopt(writing.snapshot, self._raft.now)
            writing.stage = Stage.LOADING  # It is loaded later: the state machine may have a job to finish first.
            self.coming = None
            self.loading = writing
        else:
            self._end_download_if_complete(writing)

    def is_idle(self) -> bool:
        """Return whether no other member's snapshot is on its way, so that one of this replica's state may be made."""
        return self.coming is None and (self.loading is None or self._replica_status.is_witness is None)

    def is_overtaken(self) -> bool:
        """Return whether a newer snapshot replaces the one that is to be loaded, whose pieces are then deleted."""
        if self.loading is None or self.coming is None:
            return False
        return self.coming.stage in (Stage.ACCEPTED, Stage.WRITING)

    def loaded(self, install: SnapshotInstall) -> None:
        """Record that the state machine has loaded `install`.  Another one may have become `loading` meanwhile."""
        if install.is_patch:
            self._store.discard(install.snapshot.slot, install.snapshot.count)
        if self.loading is install:
            self.loading = None
