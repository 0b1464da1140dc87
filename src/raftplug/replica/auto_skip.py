"""The setting `auto_skip`: gets a group past a write that stops every replica, without an operator.

A replica that such a write has stopped *marks* the entry, reloads its state (`failure.py`), and *holds* (pauses) at the
entry.  The group then decides to SKIP or KEEP the entry, as it does for an operator's marks: see `skips.py`.

An operator may accept the risk of discarding a write that was acknowledged.  This setting must not, so it has three
more conditions:

* `Marker` marks an entry only if this replica can prove that it has never executed the entry.
* `SkipGuard` prevents SKIP if a former member may have executed the entry.  A mark does not record who made it, so this
  also applies to an operator's marks.  It also keeps a former member from executing later entries.
* `Leadership` accepts writes only on a member whose loss `SkipGuard` would see as a removal.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Final

from raftplug._base.constants import CONFIGURATION, LEADER, NEVER, SESSION_TRANSITION, TRANSITION
from raftplug._base.ids import Id, listed
from raftplug._machine.failures import may_be_poison
from raftplug.errors import InvalidArgument
from raftplug.replica.agreement.entries import seals_in
from raftplug.replica.apply.applier import Applier
from raftplug.replica.apply.replay import Replay
from raftplug.replica.environment import Context
from raftplug.replica.skips import KEEP, decisions_in, mark
from raftplug.replica.snapshots.snapshots import Snapshots

if TYPE_CHECKING:
    from raftplug.core import Configuration

# A cause that all hosts share, such as a missing file, would otherwise discard writes forever.
_MAX_SKIPS: Final = 10
_WINDOW_ENTRIES: Final = 1_000


class Marker:
    """Marks the write at which the state machine has just stopped.  Event loop thread only.

    Args:
        context: what the parts of a replica share.
        applier: knows the entries at which the state machine has stopped.
        replay: holds the outcome record, which also stores the marks.
        snapshots: holds the snapshot that the replica would reload.
    """

    def __init__(self, context: Context, applier: Applier, replay: Replay, snapshots: Snapshots) -> None:
        self._context = context
        self._applier = applier
        self._replay = replay
        self._snapshots = snapshots

    def handle(self, error: BaseException) -> tuple[int, int] | None:
        """Mark the write that has raised `error`, if that is safe.  Otherwise add a note to `error`, if one is useful.

        If a batch has raised the error, mark nothing, and have the replay apply that batch one entry at a time.

        Returns: the first and last index of the write or batch; None if the replica must stop.
        """
        entries = self._applier.running()
        if entries is None or not may_be_poison(error) or not self._is_new_write(entries[0]):
            return None
        first, last = entries
        obstacle = self._obstacle(first)
        if not self._context.settings.auto_skip:
            if obstacle is None:
                error.add_note("with the setting auto_skip, the group would skip a write that stops every replica")
            return None
        obstacle = obstacle or self._prepare_reload(first, last)
        if obstacle is not None:
            error.add_note(f"auto_skip does not apply, because {obstacle}")
            return None
        return entries

    def _is_new_write(self, index: int) -> bool:
        """Return whether an entry is a transition that this replica is not known to have executed."""
        log = self._context.raft.log
        executed = max(self._replay.record.last, self._applier.applied, log.base_index)
        return index > executed and log.kind_at(index) in (TRANSITION, SESSION_TRANSITION)

    def _obstacle(self, index: int) -> str | None:
        """Return why the entry at `index` must not be marked, whatever the setting is; None if it may be."""
        log = self._context.raft.log
        record = self._replay.record
        abilities = self._applier.abilities
        if not abilities.snapshots:
            return "the state machine makes no snapshots"
        if abilities.on_disk:
            return "the state machine has applied_index, and may have stored a part of the write"
        if not record.is_complete:
            # The replica has just failed at the entry, but it may have executed and acknowledged it before a crash.
            return "this node's record of outcomes is incomplete, as after a power failure"
        if self._context.damage.is_rebuilding():
            return "this replica is rebuilding a corrupt state, which may have included the write"
        if any((verdict, entry) == (KEEP, index) for _, verdict, entry in decisions_in(log, index, log.last_index)):
            return "another member has executed the entry"
        if sum(skipped >= index - _WINDOW_ENTRIES for skipped in record.skipped) >= _MAX_SKIPS:
            return f"{_MAX_SKIPS} of the last {_WINDOW_ENTRIES:,} entries were skipped"
        return None

    def _prepare_reload(self, first: int, last: int) -> str | None:
        """Ensure that the replay after a reload does not stop in the same way.  Return why that has failed, or None."""
        if self._snapshots.current is None:  # Only a snapshot can undo what the failed write has changed.
            return "this replica has no snapshot yet"
        if first < last:
            self._replay.careful = (first, last)
            return None
        record = self._replay.record
        try:
            mark(record, self._context.raft.log, first)
        except InvalidArgument as refusal:
            return str(refusal)
        # Holding is a promise not to execute the entry, and the others rely on it even after a power failure here.
        if not record.rewrite():
            del record.marks[first]
            return "the mark cannot be written to the data directory"
        return None


class SkipGuard:
    """Finds the reasons why a marked entry may have been acknowledged, although every member holds at it.

    The log does not show when an entry was committed.  But a seal (an entry with outcome checksums) and a decision each
    name an index that the leader had applied, so that index was committed before they were logged.  The guard uses such
    an entry as *proof* that the last removal of a member was committed.  A proof counts only for the term of the index
    that it names, because a removed member that restarts without its commit index can win a later term.
    Event loop thread only.

    Args:
        context: what the parts of a replica share.
        applier, replay: say how far this replica has applied the log.
    """

    def __init__(self, context: Context, applier: Applier, replay: Replay) -> None:
        self._context = context
        self._raft = context.raft
        self._applier = applier
        self._record = replay.record
        # The configuration of the last applied entry, and its first proof's index by term, which outlives a compaction.
        self._configuration: Configuration | None = None
        self._proofs: dict[int, int] = {}
        self._proven_to: list[tuple[int, int]] = []  # Each member's `stamp` when this leader last logged a proof.

    def stamp(self, id: Id) -> tuple[int, int]:
        """Return the term and a member's process.  That member's HOLD message counts only while both stay the same.

        Corruption can destroy a mark.  The member's next process may then execute the entry, and acknowledge it.
        """
        return self._raft.term, self._context.node.nonce_of(id)

    def watch(self) -> None:
        """Remember the proof that the last removal was committed, before a snapshot compacts that proof away."""
        raft = self._raft
        log = raft.log
        configuration = raft.configuration_at(max(self._applier.applied, self._record.last))
        if configuration is not self._configuration:
            self._configuration = configuration
            self._proofs = {}
        if not configuration.departed or raft.term in self._proofs:
            return
        base_term = log.term_at(log.base_index)
        self._proofs = {term: at for term, at in self._proofs.items() if term >= base_term}
        named = [(at, seal.sums.index) for at, seal in seals_in(log, log.base_index, raft.commit)]
        named += [(at, index) for at, _, index in decisions_in(log, log.base_index + 1, raft.commit)]
        for at, index in named:
            if index >= log.base_index and raft.configuration_at(index) is configuration:
                term = log.term_at(index)
                self._proofs[term] = min(self._proofs.get(term, NEVER), at)

    def owes_proof(self) -> bool:
        """Return whether this leader must now log a proof that the last removal was committed, and assume that it does.

        A seal would come too late for the first write after the removal, or after a member has restarted.
        """
        raft = self._raft
        configuration = raft.configuration
        if raft.role != LEADER or not configuration.departed:
            return False
        applied = self._applier.applied
        if applied < raft.configuration_index or raft.log.term_at(applied) != raft.term:
            return False
        stamps = [(raft.configuration_index, 0), *map(self.stamp, configuration.members())]
        is_owed = stamps != self._proven_to
        self._proven_to = stamps
        return is_owed

    def last_allowed(self) -> int:
        """Return the last index that this replica may apply; NEVER if the committed configuration includes it.

        The group skips entries without asking a former member, which may later be added again with its state.  Once
        that addition is committed, so is every decision that was made without this replica.
        """
        raft = self._raft
        if raft.id in raft.configuration_at(max(raft.commit, raft.log.base_index)).members():
            return NEVER
        index = max(self._applier.applied, raft.log.base_index)
        while index < raft.commit and raft.id in raft.configuration_at(index).members():
            index = raft.log.find(CONFIGURATION, index + 1)
        return index

    def is_sealed(self, index: int) -> bool:
        """Return whether the log has checksums of an entry's outcome, which show that some member has executed it."""
        log = self._raft.log
        return any(seal.sums.index >= index for _, seal in seals_in(log, index, log.last_index))

    def doubt(self, index: int) -> str | None:
        """Return why the entry at `index`, the next one to apply, must not be skipped; None if it may be."""
        if index <= self._raft.log.base_index:
            return "a snapshot from another member includes it"  # That snapshot is about to be loaded.
        if self.is_sealed(index):
            return "a member has executed it"
        if removed := self._removed_after(index):
            return f"{listed(map(str, removed))} may have executed it before being removed or replaced"
        self.watch()
        departed = self._raft.configuration_at(index).departed
        if departed and self._proofs.get(self._raft.log.term_at(index), NEVER) > index:
            # A member can lead until it knows that its removal is committed, so it may have acknowledged the entry.
            return f"the log does not show that the removal of {listed(departed)} was committed before it"
        return None

    def _removed_after(self, index: int) -> list[Id]:
        """Return the members with a state machine that were removed after an entry.  A replacement includes a removal.

        `raftplug recover` is such a removal too.
        """
        raft = self._raft
        configurations = [raft.configuration_at(index)]
        while index := raft.log.find(CONFIGURATION, index + 1):
            configurations.append(raft.configuration_at(index))
        removed = [
            id
            for before, after in pairwise(configurations)
            for id in before.members()
            if id not in before.witnesses and id not in after.members()
        ]
        return list(dict.fromkeys(removed))
