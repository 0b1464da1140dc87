"""One replica's part in the consistent cuts at which backups copy several groups: see docs/internals/cut.md.

A leader pauses proposals, and reports exactly which stretch of its log the pause covers.  The replica that is backed up
keeps the first snapshot at or after a fresh read index.  The backup command then checks that each snapshot lies within
its group's pause.  So nothing here has to succeed for a backup to be correct: a pause may end at any time, and a cut
may be forgotten.  That only makes the command start over.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftplug.base.constants import LEADER, NEVER
from raftplug.base.operations import ReadIndex
from raftplug.core.error_texts import no_state
from raftplug.errors import InvalidArgument
from raftplug.replica.environment import Context
from raftplug.replica.snapshots.compaction import Compaction
from raftplug.replica.snapshots.snapshots import Snapshots
from raftplug.storage.interface import StoredSnapshot
from raftplug.storage.snapshot_transfer import fields_of
from raftplug.wire.cut import LEASE_MS, MAX_PAUSE_MS, Pause, Phase, Readiness, Taking

if TYPE_CHECKING:
    from raftplug.core import Future, Leadership, Requester
    from raftplug.replica.apply.applier import Applier

_MAX_CUTS: Final = 4  # Each may keep a snapshot on the disk.  One more displaces the least recently used cut.


@dataclass(slots=True)
class _Cut:
    """What a replica knows of one cut.  Times are in µs.

    Attributes:
        expires_at: when the replica forgets the cut.
        pause: the cut's pause, if this replica was asked for one as the leader.
        resumes_at: when the pause ends by itself; NEVER if it has ended or never began.
        is_asking: whether a request for the read index is in flight.
        least: the read index, which the snapshot must reach; 0 while it is unknown.
        snapshot: the snapshot that is reserved for the cut.
    """

    expires_at: int = 0
    pause: Pause | None = None
    resumes_at: int = NEVER
    is_asking: bool = False
    least: int = 0
    snapshot: StoredSnapshot | None = None


class Cuts:
    """Carries out the phases of consistent cuts.  Event loop thread only.

    Args:
        context: the objects shared by the parts of a replica.
        applier: knows the group's protocol version.
        leadership: holds proposals back while its attribute `pause` is set.
        requester: asks the leader, which may be this replica, for a read index.
        store, compaction: keep and make the snapshots.
        applied: returns the index of the last applied entry.
    """

    def __init__(
        self,
        context: Context,
        applier: Applier,
        leadership: Leadership,
        requester: Requester,
        store: Snapshots,
        compaction: Compaction,
        applied: Callable[[], int],
    ) -> None:
        self._context = context
        self._raft = context.raft
        self._applier = applier
        self._leadership = leadership
        self._requester = requester
        self._store = store
        self._compaction = compaction
        self._applied = applied
        self._cuts: dict[bytes, _Cut] = {}
        compaction.on_progress = self._advance

    def run_phase(self, id: bytes, phase: Phase, pause_ms: int) -> Any:
        """Carry out one phase of the cut with this id, and return the group's row of the response."""
        self._context.touch()
        self._forget_expired()
        if phase is Phase.CHECK:
            return self._check()
        if phase is Phase.END:
            self._forget(id)
            return None
        if phase in (Phase.KEEP, Phase.RESUME) and id not in self._cuts:
            return None
        cut = self._renew(id)
        if phase is Phase.PAUSE:
            self._pause(cut, pause_ms)
        elif phase is Phase.RESUME:
            self._resume(cut)
        elif phase is Phase.TAKE:
            try:
                return self._take(cut)
            except InvalidArgument as error:
                self._resume(cut)
                return str(error)
        return cut.pause

    def _check(self) -> Readiness:
        raft, status, applied = self._raft, self._context.replica_status, self._applied()
        leads = raft.role == LEADER and self._leadership.may_acknowledge() and not self._leadership.is_founding()
        # Until a new leader has applied an entry of its own, it may not know the group's protocol version.
        is_current = leads and applied >= raft.log.base_index and raft.log.term_at(applied) == raft.term
        obstacle = refusal = ""
        if status.is_witness:
            refusal = str(no_state(raft.id))
        elif not self._applier.abilities.snapshots:
            refusal = "the state machine makes no snapshots"
        elif not status.may_vote:
            obstacle = "its replica has stopped"
        elif self._is_making_for_a_cut():
            obstacle = "it is making a snapshot for another backup"
        elif self._store.is_previous_fetched(raft.now):
            obstacle = "an older snapshot is still being downloaded from it"
        return Readiness(raft.term if is_current else 0, self._applier.sessions.protocol.version, obstacle, refusal)

    # -- the lease ---------------------------------------------------------------------------------------------------

    def _renew(self, id: bytes) -> _Cut:
        """Return the cut with this id, which is created if necessary, and extend its lease."""
        cut = self._cuts.pop(id, None) or _Cut()
        if len(self._cuts) >= _MAX_CUTS:
            self._forget(next(iter(self._cuts)))
        self._cuts[id] = cut
        cut.expires_at = self._raft.now + 1000 * LEASE_MS
        if cut.snapshot is not None:
            self._store.extend_reservation(id, cut.expires_at)
        return cut

    def _forget_expired(self) -> None:
        for id in [id for id, cut in self._cuts.items() if cut.expires_at <= self._raft.now]:
            self._forget(id)

    def _forget(self, id: bytes) -> None:
        if (cut := self._cuts.pop(id, None)) is not None:
            self._resume(cut)
            self._store.release(id)

    # -- the pause ---------------------------------------------------------------------------------------------------

    def _pause(self, cut: _Cut, pause_ms: int) -> None:
        raft = self._raft
        # A repeated request must not renew a pause that has ended: proposals may have been appended since.
        if cut.pause is None and raft.role == LEADER:
            cut.pause = Pause(raft.term, raft.log.last_index)
            cut.resumes_at = raft.now + 1000 * min(pause_ms, MAX_PAUSE_MS)
            self._leadership.pause = self.paused_until

    def _resume(self, cut: _Cut) -> None:
        if cut.pause is None or cut.resumes_at == NEVER:
            return
        cut.pause = cut.pause._replace(ended_after=self._raft.log.last_index)
        cut.resumes_at = NEVER
        if all(each.resumes_at == NEVER for each in self._cuts.values()):
            self._leadership.pause = None
        self._context.touch()

    def paused_until(self) -> int:
        """End the pauses whose time is up.  Return when the next one ends, in µs, or 0 if none is left.

        The leader calls this before it accepts a proposal, so a pause's end is recorded before the log grows.
        """
        for cut in self._cuts.values():
            if cut.resumes_at <= self._raft.now:
                self._resume(cut)
        return min((cut.resumes_at for cut in self._cuts.values() if cut.resumes_at != NEVER), default=0)

    # -- the snapshot ------------------------------------------------------------------------------------------------

    def _take(self, cut: _Cut) -> Taking:
        """Advance the cut's snapshot.  Raises InvalidArgument if the state machine or the disk has failed."""
        if not cut.least:
            if not cut.is_asking:
                cut.is_asking = True
                index = self._context.core.Future()
                index.when_done(partial(self._on_index, cut))
                self._requester.ask(ReadIndex(False), index, cut.expires_at)
            return Taking(False)
        self._advance()
        if cut.snapshot is None:
            self._compaction.ask(cut.least, self._applied())
            return Taking(self._compaction.has_captured(cut.least))
        is_archived = self._compaction.is_archived(cut.snapshot.index)
        return Taking(True, [*fields_of(cut.snapshot)] if is_archived else None)

    def _on_index(self, cut: _Cut, index: Future) -> None:
        cut.is_asking = False
        if index.exception(0) is not None or not any(cut is each for each in self._cuts.values()):
            return
        least = index.result(0)
        # An older snapshot in progress would delay the capture, and the pause with it.  The new one supersedes it.
        making = self._store.making
        if making is not None and making.index < least and not self._is_making_for_a_cut():
            self._store.abandon_making()
        cut.least = least
        self._compaction.want(least)
        self._advance()
        self._context.touch()

    def _is_making_for_a_cut(self) -> bool:
        making = self._store.making
        wanted = (cut.least for cut in self._cuts.values() if cut.least and cut.snapshot is None)
        return making is not None and any(least <= making.index for least in wanted)

    def _advance(self) -> None:
        """End the pause of each cut whose state has been captured, and reserve each snapshot that has been stored."""
        for id, cut in self._cuts.items():
            if cut.least and cut.snapshot is None:
                if self._compaction.has_captured(cut.least):
                    self._resume(cut)
                cut.snapshot = self._compaction.agreed_snapshot(cut.least)
                if cut.snapshot is not None:
                    self._store.reserve(id, cut.snapshot, cut.expires_at)
                    self._context.touch()
