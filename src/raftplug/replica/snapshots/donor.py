"""`Donor`: makes *patches* for members that differ, of the rows that have changed up to a new checkpoint.

A patch is offered, fetched and verified like a snapshot.  It is kept in memory, and only for the member that asks.
"""

from __future__ import annotations

import logging
from functools import partial
from itertools import chain
from typing import Any, Final

from raftplug._base.constants import NEVER
from raftplug._base.ids import Id
from raftplug._util.foreign import described
from raftplug.replica.apply.applier import Applier
from raftplug.replica.environment import Context
from raftplug.replica.skips import SKIP, decisions_in
from raftplug.replica.snapshots.checkpoints import Checkpoints, parts_of
from raftplug.replica.snapshots.compaction import Compaction
from raftplug.replica.snapshots.snapshot_steps import SnapshotSteps
from raftplug.replica.snapshots.snapshots import Patch, Snapshots
from raftplug.storage import snapshot_transfer
from raftplug.storage.snapshot_format import SnapshotBuilder

_logger = logging.getLogger("raftplug")
_WAIT_TIMEOUTS: Final = 4  # Election timeouts that a patch waits for its checkpoint …
_LOOK_US: Final = 5_000  # … and how often it looks.
_MOST_BYTES: Final = 64 << 20  # Of a patch; or, like the log in memory, the snapshot's size divided by this:
_SHARE: Final = 8


def has_skip(log: Any, since: int) -> bool:
    """Whether an entry after `since` is skipped.  Only a snapshot takes a replica past that."""
    decisions = decisions_in(log, log.base_index + 1, log.last_index)
    return any(verdict == SKIP and at > since for _, verdict, at in decisions)


class Donor:
    """Only the loop's thread uses it."""

    def __init__(
        self, context: Context, applier: Applier, store: Snapshots, compaction: Compaction, checkpoints: Checkpoints
    ) -> None:
        self._context, self._raft, self._applier = context, context.raft, applier
        self._store, self._compaction, self._checkpoints = store, compaction, checkpoints
        self._steps = SnapshotSteps(context)

    def ask(self, member: Id, since: int, wanted: int, proven: int, can_save: bool) -> list[Any]:
        """Have a patch made that leads from the index `since` to `wanted` or further, and return `Report.patch`."""
        patch, now = self._store.patches.get(member), self._raft.now
        if patch is None or (patch.since, patch.wanted) != (since, wanted):
            until = now + 1000 * _WAIT_TIMEOUTS * self._context.settings.election_timeout_ms
            patch = self._store.patches[member] = Patch(since, wanted, until, now)
            patch.is_refused = not (self._checkpoints.are_kept and wanted <= proven)
            self._begin(patch)
            if patch.is_waiting() and not (can_save and self._compaction.want_checkpoint()):
                patch.is_refused = True
        patch.used_us, making = now, patch.making
        if patch.is_refused or (making is not None and making.index > proven):
            del self._store.patches[member]
            return [since]
        return [since, *snapshot_transfer.fields_of(making.made())] if making and making.is_complete else []

    def _begin(self, patch: Patch) -> None:
        try:
            found = self._applier.machine.patches.make(patch.since) if patch.is_waiting() else None
        except Exception as error:
            self._refuse(patch, described(error))
            return
        if found is None:
            return
        place, beginning = parts_of(found[0])
        if has_skip(self._raft.log, patch.since):
            self._refuse(patch, "an entry is skipped")
        elif place[0] >= patch.wanted:
            piece_bytes = self._context.settings.snapshot_piece_bytes
            patch.making = SnapshotBuilder(*place, 0, chain([beginning], found[1]), piece_bytes)

    def turn(self, now: int) -> None:
        """Begin the patches whose checkpoint has come, and run a step of one."""
        for patch in list(self._store.patches.values()):
            if self._checkpoints.index >= patch.wanted:
                self._begin(patch)
            if patch.is_waiting() and now >= patch.waits_until:
                self._refuse(patch, "no checkpoint can be made")
            if patch.making is not None and not patch.making.is_complete and not self._steps.is_running:
                self._steps.run(patch.making, self._applier.applied, partial(self._stepped, patch))

    def deadline(self) -> int:
        """When `turn` is due: µs."""
        pending = self._store.patches.values()
        if not self._steps.is_running and any(each.making and not each.making.is_complete for each in pending):
            return 0
        return (self._raft.now // _LOOK_US + 1) * _LOOK_US if any(map(Patch.is_waiting, pending)) else NEVER

    def _stepped(self, patch: Patch, error: BaseException | None) -> None:
        self._context.touch()
        snapshot = self._store.current
        if error is not None:
            self._refuse(patch, described(error))
        elif patch.making and patch.making.taken > max(_MOST_BYTES, snapshot.size // _SHARE if snapshot else 0):
            self._refuse(patch, "too much has changed")

    def _refuse(self, patch: Patch, reason: str) -> None:
        _logger.info("group %s: a member gets the whole state, not the changed rows: %s", self._context.group, reason)
        patch.making, patch.is_refused = None, True
