"""Keeps edited code from replaying old entries if no digest can show that it reaches the same state.

Equal results do not prove equal states: a transition may return None, whatever it stores.  So such a replay counts as a
divergence.  The replica copies another member's state, or else names the code that it needs.  See Rule Replay in
docs/internals/agreement.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftplug.base.constants import NEVER, SEAL
from raftplug.base.protocol import REFUSES_EDITED_REPLAYS
from raftplug.machine.fingerprint import STABLE, Code, is_edit_of
from raftplug.replica.agreement.entries import Seal
from raftplug.replica.environment import Context

if TYPE_CHECKING:
    from raftplug.core import Applier


class EditedReplay:
    """Recognizes the seals that this replica's code cannot check, because it is an edit of the code that made them.

    Only *old* entries count: those that were in the log at startup, or precede the term of the first leader that this
    process has seen.  Later entries come from a running member, and only their results are compared.  Otherwise members
    whose source files always differ could never take over from each other.  Event loop thread only.

    Args:
        context: what the parts of a replica share.
        applier: calls the state machine.
        code: identifies the code of this replica's state machine.
    """

    def __init__(self, context: Context, applier: Applier, code: Code) -> None:
        abilities = applier.abilities
        # Without a final snapshot there is no way around a replay, so refusing it would forbid every edit.
        has_snapshots = abilities.snapshots and not abilities.on_disk and context.settings.snapshot_entries > 0
        # The checksums of a `Replicated` class cover its state changes.
        self._applies = has_snapshots and not abilities.tracks and code.id != STABLE
        self._has_digests = abilities.has_digest and context.settings.digest_entries > 0
        self._applier = applier
        self._code = code
        self._raft = context.raft
        self._may_change = context.core.may_change
        self._last_stored = context.raft.log.last_index
        self._first_term = NEVER

    def notice_leader(self) -> None:
        """Remember the term of the first leader that this process sees."""
        if self._first_term == NEVER and self._raft.leader is not None:
            self._first_term = self._raft.term

    def is_unproven(self, seal: Seal, first: int, granted_until: int) -> bool:
        """Return whether matching results are too weak to accept the state that this code has replayed up to `seal`.

        Args:
            seal: the seal that the state has reached.
            first: the first entry under that seal which this code has executed.
            granted_until: the index at which the last grant ends.  Under a grant, even a state machine with `digest`
                leaves it out of some seals, and a later seal has one.
        """
        if not self._applies or seal.code.id == self._code.id:
            return False
        if self._applier.sessions.protocol.version < REFUSES_EDITED_REPLAYS:
            return False  # What an earlier release has logged must replay as it did there.
        has_digest = seal.sums.digest >= 0 or seal.sums.index <= granted_until
        if self._has_digests and has_digest:
            return False
        return is_edit_of(self._code, seal.code) and self._has_old_change(first, seal.sums.index)

    def _has_old_change(self, first: int, last: int) -> bool:
        """Return whether an old entry from `first` to `last` may change the state."""
        log = self._raft.log
        for index in range(max(first, log.base_index + 1), last + 1):
            kind = log.kind_at(index)
            if self._may_change(kind, log.payload_at(index) if kind == SEAL else b""):
                return bool(index <= self._last_stored or log.term_at(index) < self._first_term)
        return False
