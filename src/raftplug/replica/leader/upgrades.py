"""A leader's entries that raise the protocol version, set limits, or begin an epoch: see `raftplug._base.protocol`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftplug._base.constants import CONFIGURATION, LEADER, NEVER, SESSION_TRANSITION, TICK, TRANSITION
from raftplug._base.ids import Id
from raftplug._base.protocol import CLASS_RULES, FENCES, HAS_LIMITS, HAS_SEALS, StateLimits, new_epoch
from raftplug.replica.apply.applier import Applier
from raftplug.replica.environment import Context

_PATIENCE: Final = 60
"""Election timeouts for which any silent member holds the protocol version back, in a group that serves meanwhile."""


class Upgrades:
    """Logs a protocol version when it is first needed, and the epoch after a restore.  The loop's thread calls it.

    Args:
        context: see `Context`.
        applier: its sessions hold the group's `Protocol`.
    """

    def __init__(self, context: Context, applier: Applier) -> None:
        self._raft = context.raft
        self._protocol_of = context.node.protocol_of
        self._wall_us = context.environment.wall_us
        self._applier = applier
        self._logged = 0, 0  # The term in which this leader last appended a version, and that version.
        self._epoch_term = 0
        self._asked_at, self._election_us = NEVER, 1000 * context.settings.election_timeout_ms
        self._needs_seals = bool(context.settings.strict_outcomes or applier.abilities.is_keyed)
        self._has_state = False
        self._limits = StateLimits(context.settings.max_state_bytes, context.settings.history_bytes)

    def reach(self, version: int) -> bool:
        """Whether this leader may append an entry of that protocol version; logs the version if all members have it.

        Raises:
            NotLeader: nothing was appended.
        """
        raft = self._raft
        if self._applier.sessions.protocol.version >= version or self._logged >= (raft.term, version):
            return True
        if not self.is_known(version):
            return False
        raft.propose(CONFIGURATION, next(fence for fence, begun in FENCES.items() if begun == version))
        self._logged = raft.term, version
        return True

    def is_known(self, version: int) -> bool:
        """Whether the group has that protocol version, or all of its members support it."""
        if self._applier.sessions.protocol.version >= version:
            return True
        return all(map(self._protocol_of, self._awaited(version))) and not self.is_missing(version)

    def _awaited(self, version: int) -> Iterable[Id]:
        """The members that must have answered: at first all, then those that may have a state of an earlier release."""
        raft, members = self._raft, self._raft.configuration.members()
        self._asked_at = min(self._asked_at, raft.now)
        patience = 1 if version <= HAS_SEALS and self.waits_for_seals() else _PATIENCE
        if raft.now - self._asked_at < patience * self._election_us:
            return members
        if not self._may_predate(version):
            return ()
        have_run = raft.configuration.directory_ids
        return have_run.keys() & members if raft.id in have_run else members

    def _may_predate(self, version: int) -> bool:
        """Whether a release without that version may have made the state.  None without seals runs keyed objects."""
        return self.has_state() and not (self._applier.abilities.is_keyed and version <= HAS_SEALS)

    def has_state(self) -> bool:
        """Whether this leader's log has had a transition, or begins with a snapshot."""
        if not self._has_state:
            log = self._raft.log
            self._has_state = bool(log.base_index or log.find(TRANSITION, 1) or log.find(SESSION_TRANSITION, 1))
        return self._has_state

    def waits_for_seals(self) -> bool:
        """Whether the group takes no transition before it has seals: a new one that is strict, or has keyed objects."""
        return self._needs_seals and not self._may_predate(HAS_SEALS) and not self.is_missing(HAS_SEALS)

    def is_missing(self, version: int) -> bool:
        """Whether this node, or a member that has answered, does not support that protocol version."""
        others = filter(None, map(self._protocol_of, self._raft.configuration.members()))
        return min([self._protocol_of(self._raft.id), *others]) < version

    def reach_rules(self) -> bool:
        """Whether the machine follows its present rules in this leader's next entry; logs their version if it can."""
        if not self._applier.abilities.tracks:
            return True
        version = self.common_rules()
        return version > 0 and self.reach(version) and version == CLASS_RULES[-1]

    def common_rules(self) -> int:
        """The latest version with new rules for classes that no member is known to lack; 0 if there is none."""
        return max((version for version in CLASS_RULES if not self.is_missing(version)), default=0)

    def log_limits(self) -> bool:
        """Log this leader's limits; returns False if a member does not support that yet."""
        if not self.reach(HAS_LIMITS):
            return False
        self._raft.propose(TICK, self._limits.encode())
        return True

    def begin_epoch(self) -> None:
        """As the leader of a restored group, log its new epoch.  Call it before any other entry of the term."""
        raft = self._raft
        if not self._applier.sessions.protocol.restoring or self._epoch_term == raft.term:
            return
        if raft.role == LEADER and raft.transferee is None:
            raft.propose(TICK, new_epoch(self._wall_us(), restoring=True).encode())
            self._epoch_term = raft.term
