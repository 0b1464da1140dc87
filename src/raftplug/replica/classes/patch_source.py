"""Creates patches, which repair a diverged member without a whole snapshot.

A member whose keyed objects have diverged reports the last index at which its state was correct.  The source takes a
checkpoint (see `checkpoints`), and omits the rows that have not changed since that index.  What remains is the patch.
It is offered, fetched and verified like a snapshot, but it is kept in memory, and only for the member that asked.

Refusing to create a patch is always safe: the member then copies the whole snapshot.
"""

from __future__ import annotations

import logging
from functools import partial
from itertools import chain
from typing import Any, Final

from raftplug.base.constants import NEVER
from raftplug.base.ids import Id
from raftplug.errors import StateDamaged
from raftplug.inspection.foreign import described
from raftplug.replica.apply.applier import Applier
from raftplug.replica.classes.checkpoints import Checkpoints, split_note
from raftplug.replica.environment import Context
from raftplug.replica.skips import SKIP, decisions_in
from raftplug.replica.snapshots.compaction import Compaction
from raftplug.replica.snapshots.snapshot_steps import SnapshotSteps
from raftplug.replica.snapshots.snapshots import Patch, Snapshots
from raftplug.storage import snapshot_transfer
from raftplug.storage.snapshot_format import SnapshotBuilder

_logger = logging.getLogger("raftplug")
_CHECKPOINT_WAIT_TIMEOUTS: Final = 4  # Election timeouts for which a patch waits for its checkpoint.
_POLL_US: Final = 5_000  # How often to check for the checkpoint in the meantime.
_MAX_BYTES: Final = 64 << 20  # A patch is held in memory, so its size is limited to this many bytes,
_SHARE: Final = 8  # or to the snapshot's size divided by this, if larger.  The in-memory log has the same limit.


def has_skip(log: Any, since: int) -> bool:
    """Return whether an operator has had an entry after index `since` skipped, which rules out a patch.

    Only a whole snapshot can take a replica past a skipped entry.

    This looks for the skip decision in the log, so it misses a decision that was compacted, which happens soon after a
    skip.  So both sides check: the member that creates the patch, and the member that is about to fetch it.
    """
    decisions = decisions_in(log, log.base_index + 1, log.last_index)
    return any(verdict == SKIP and index > since for _, verdict, index in decisions)


class PatchSource:
    """Builds patches on request from the last checkpoint.

    Event loop thread only.
    """

    def __init__(
        self, context: Context, applier: Applier, store: Snapshots, compaction: Compaction, checkpoints: Checkpoints
    ) -> None:
        self._context = context
        self._raft = context.raft
        self._applier = applier
        self._store = store
        self._compaction = compaction
        self._checkpoints = checkpoints
        self._steps = SnapshotSteps(context)

    def ask(self, member: Id, since: int, wanted: int, proven: int, can_save: bool, verifies: bool = True) -> list[Any]:
        """Respond to a member that polls for a patch from index `since` to at least `wanted`.

        Args:
            member: the requesting member.
            since: the last index at which the member's state was correct.
            wanted: the minimum index that the patch must reach.
            proven: the index up to which this replica's state is known to be correct.
            can_save: whether this replica could take a new checkpoint of that state.
            verifies: whether to check all rows first, because the member does not compare their sum with its own.

        Returns: `[]` while the patch is being created, and `[since]` for a refusal.  Once the patch is complete,
            `since` followed by the metadata needed to download it.  The list is sent as `Report.patch`.
        """
        now = self._raft.now
        patch = self._store.patches.get(member)
        if patch is None or (patch.since, patch.wanted, patch.verifies) != (since, wanted, verifies):
            wait_us = 1000 * _CHECKPOINT_WAIT_TIMEOUTS * self._context.settings.election_timeout_ms
            patch = Patch(since, wanted, waits_until=now + wait_us, used_us=now, verifies=verifies)
            self._store.patches[member] = patch
            self._accept_or_refuse(patch, proven, can_save)
        patch.used_us = now
        making = patch.making
        is_unproven = making is not None and making.index > proven  # Such a patch could spread a wrong state.
        if patch.is_refused or is_unproven:
            del self._store.patches[member]
            return [since]
        if making is None or not making.is_complete:
            return []
        return [since, *snapshot_transfer.fields_of(making.made())]

    def _accept_or_refuse(self, patch: Patch, proven: int, can_save: bool) -> None:
        """Start a newly requested patch from the last checkpoint, or request a newer checkpoint, or refuse the patch.

        `proven` is the index up to which this replica's state is known to be correct.  `can_save` says whether this
        replica could take a new checkpoint now.
        """
        if not self._checkpoints.are_kept or patch.wanted > proven:
            patch.is_refused = True
            return
        self._try_to_begin(patch)
        if patch.is_waiting():  # The last checkpoint is too old.  `turn` starts the patch once there is a new one.
            is_checkpoint_coming = can_save and self._compaction.want_checkpoint()
            patch.is_refused = not is_checkpoint_coming

    def _try_to_begin(self, patch: Patch) -> None:
        """Start building a patch that is waiting for a checkpoint, if the last one is at `patch.wanted` or later."""
        if not patch.is_waiting():
            return
        try:
            changes = self._applier.keyed.patches.make(patch.since, patch.verifies)
        except Exception as error:
            self._give_up(patch, error)
            return
        if changes is None:
            return
        note, rows = changes
        position, header = split_note(note)
        if has_skip(self._raft.log, patch.since):
            self._refuse(patch, "an entry is skipped")
        # The upper bound excludes a checkpoint of a state that is not yet known to match the group's.
        elif patch.wanted <= position.applied <= self._compaction.proven():
            piece_bytes = self._context.settings.snapshot_piece_bytes
            slot = 0  # A snapshot's storage location.  Unused, because a patch stays in memory here.
            patch.making = SnapshotBuilder(*position, slot, chain([header], rows), piece_bytes)

    def turn(self, now: int) -> None:
        """Start the patches whose checkpoint is ready, and serialize a little more of an incomplete patch."""
        for patch in list(self._store.patches.values()):
            if self._checkpoints.index >= patch.wanted:
                self._try_to_begin(patch)
            if patch.is_waiting() and now >= patch.waits_until:
                self._refuse(patch, "no checkpoint can be made")
            if patch.making is not None and not patch.making.is_complete and not self._steps.is_running:
                self._steps.run(patch.making, self._applier.applied, partial(self._end_step, patch))

    def deadline(self) -> int:
        """Return when to call `turn` next, to continue a patch or to check for its checkpoint, µs."""
        patches = self._store.patches.values()
        if not self._steps.is_running and any(patch.making and not patch.making.is_complete for patch in patches):
            return 0
        if any(map(Patch.is_waiting, patches)):
            return (self._raft.now // _POLL_US + 1) * _POLL_US
        return NEVER

    def _end_step(self, patch: Patch, error: BaseException | None) -> None:
        self._context.touch()
        snapshot = self._store.current
        snapshot_size = 0 if snapshot is None else snapshot.size
        if error is not None:
            self._give_up(patch, error)
        elif patch.making is not None and patch.making.taken > max(_MAX_BYTES, snapshot_size // _SHARE):
            self._refuse(patch, "too much has changed")

    def _give_up(self, patch: Patch, error: BaseException) -> None:
        """Refuse a patch, because the state machine raised `error` while reading its rows."""
        self._refuse(patch, described(error))
        if isinstance(error, StateDamaged):
            # The rows were corrupt, so trigger a check of the state machine's files.  The check stops the replica
            # immediately, unless the corrupt file has been replaced since the rows were read.
            self._context.damage.is_suspected = True
            self._context.touch()

    def _refuse(self, patch: Patch, reason: str) -> None:
        _logger.info("group %s: a member gets the whole state, not the changed rows: %s", self._context.group, reason)
        patch.making = None
        patch.is_refused = True
