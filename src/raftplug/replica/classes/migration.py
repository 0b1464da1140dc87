"""Keeps newly deployed code from serving while its `migrate` method is pending: it has yet to convert the state.

Until then, the new code determines no call's or timer's outcome, and serves no query.  This is Rule Migrate in
docs/internals/agreement.md.

The new methods expect the migrated state.  So each acknowledged call runs either the old method before `migrate`, or
the new method after it.  The state machine enforces this by refusing calls whose outcome the new code would have to
determine (`classes/machine.py`).  The replica makes sure that callers rarely see this refusal:

* A member with the old code leads as long as there is one (`Sealer`), and receives the others' queries (`Reads`).
* Meanwhile, a member with the new code is not ready until `migrate` has succeeded on a copy of the state (`Trial`).
* The last voter with the old code saves its state before each seal (`EarlySave`), and lets the others copy that state
  before it shuts down (`Departure`).
* A leader with the new code then logs neither calls nor ticks until every member runs its version, or until it has
  waited for `migration_wait_ms`.  Its first tick runs `migrate`.

Migrating as soon as most members have the new code would avoid that pause, but would make a rollback impossible halfway
through the rollout.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from raftplug import codec
from raftplug.base.constants import LEADER
from raftplug.base.operations import Propose
from raftplug.base.protocol import AWAITS_MIGRATIONS, DECLARES_VERSIONS
from raftplug.errors import MalformedMessage
from raftplug.problems import Problem
from raftplug.replica.classes.trial import Trial
from raftplug.replica.environment import Context
from raftplug.replica.leader.upgrades import Upgrades

if TYPE_CHECKING:
    from raftplug.core import Applier, MachineJob, Versions

_logger = logging.getLogger("raftplug")
FAILURE_REMEDY: Final = (
    "Start one voter with the earlier code, and the group serves again. Or deploy a corrected migrate. If a stored "
    "value is at fault, correct it with `raftplug objects set`, and the group tries again."
)


class Migration:
    """Tracks whether a replica has a pending `migrate`.  A leader first waits for all members to run the new code.

    Event loop thread only.

    Args:
        was_granted: returns whether all voters have run this replica's code, and the group has served with it.
    """

    def __init__(
        self,
        context: Context,
        applier: Applier,
        job: MachineJob,
        versions: Versions,
        upgrades: Upgrades,
        was_granted: Callable[[], bool],
    ) -> None:
        self.trial = Trial(context, applier, job)
        self._group = context.group
        self._was_granted = was_granted
        self._has_advised = False
        self._raft = context.raft
        self._wait_us = 1000 * context.settings.migration_wait_ms
        self._applier = applier
        self._job = job
        self._versions = versions
        self._upgrades = upgrades
        self._is_pending = False
        self._term = 0  # The term in which this leader began to wait for the members.
        self._ends_at = 0  # When that wait times out, in µs.
        applier.class_machine.guard_migrations()
        upgrades.keeps_rules = self._serves_unmigrated

    def _serves_unmigrated(self) -> bool:
        """Return whether this code is serving on an unmigrated state, which an earlier raftplug release allowed.

        Earlier releases let the new code keep serving after its `migrate` had failed.  Later protocol versions forbid
        that, so merely upgrading raftplug would stop such a group.  The group therefore does not adopt the rules of
        those versions until it has migrated.
        """
        sessions = self._applier.sessions
        is_unmigrated = sessions.tick.version < self._applier.abilities.version
        if not is_unmigrated or sessions.protocol.version >= DECLARES_VERSIONS:
            return False
        # At protocol 7 (release 0.8.0), a code analysis may conclude that the new code can serve before `migrate`.
        # Such a group keeps that behavior even after a code change, when `_was_granted` is false.
        is_exempt = sessions.protocol.version == AWAITS_MIGRATIONS and not self._awaits_migration()
        return is_exempt or self._was_granted()

    def _awaits_migration(self) -> bool:
        """Ask the state machine whether `migrate` is pending.  While it is busy, return its previous answer."""
        if self._job.since is None:  # A running job may have changed the state's version only temporarily.
            self._is_pending = self._applier.class_machine.awaits_migration()
        return self._is_pending

    def is_pending(self) -> bool:
        """Return whether this replica has a pending `migrate`, and must therefore leave calls to the old code."""
        if not self._awaits_migration():
            return False
        if self._applier.sessions.protocol.version < AWAITS_MIGRATIONS and self._serves_unmigrated():
            return False
        # A `Replica` negotiates no protocol version, so it never gets this rule.
        return not self._upgrades.is_missing(AWAITS_MIGRATIONS)

    def advise(self) -> None:
        """Log a hint, once, if the new code seems able to serve the unmigrated state but does not declare that.

        A class declares it with `serves_versions`.
        """
        if not self._has_advised and self._job.since is None:
            self._has_advised = True
            if advice := self._applier.class_machine.migration_advice():
                _logger.warning("group %s: %s", self._group, advice)

    def has_failed(self) -> bool:
        """Return whether this replica is the leader and its `migrate` has raised.  Only an operator can fix that."""
        return self._raft.role == LEADER and self._applier.ticks.failed_migration is not None

    def wait(self, now: int, has_old_voter: bool) -> bool:
        """As the leader, update the wait for all members to run the new code.  Return whether it is time to migrate.

        The wait times out after `migration_wait_ms`.  `has_old_voter` says whether a running voter still has the old
        code.  That voter is about to take over leadership, so the timeout starts again.
        """
        if has_old_voter or self._term != self._raft.term:
            self._term = self._raft.term
            self._ends_at = now + self._wait_us
        self._versions.overdue_term = self._term if now > self._ends_at else 0
        return not has_old_voter and self._versions.confirmed() > self._applier.sessions.tick.version

    def needs_tick(self) -> bool:
        """Return whether the next tick would migrate."""
        return self._versions.agreed() > self._applier.sessions.tick.version

    def refusal(self, proposal: Propose) -> str | None:
        """After `migrate` has failed, return why the leader refuses to log a transition; None if it may be logged.

        Method calls are refused, while an operator's data corrections are allowed.  If a call were logged, the new code
        would refuse it when applying it.  After a rollback, the old code could not reproduce that refusal.
        """
        try:
            if not self._applier.class_machine.is_call(codec.decode(proposal.transition)):
                return None
        except MalformedMessage:
            return None
        return f"calls wait for a correction or a rollback: {self._applier.ticks.failed_migration}"

    def obstacle(self) -> Problem | None:
        """Return a problem if this leader accepts no calls because its `migrate` has raised."""
        if self.has_failed() and self.is_pending():
            return Problem("migration_failed", "calls wait, since the migration has failed", FAILURE_REMEDY)
        return None

    def problems(self) -> Iterator[Problem]:
        """Yield a problem while this leader is waiting for members to run the new version."""
        raft = self._raft
        if raft.role != LEADER or self._term != raft.term or not self.is_pending() or self.has_failed():
            return
        if members := ", ".join(map(str, self._versions.lagging())):
            abilities = self._applier.abilities
            version = abilities.shown_version(abilities.version)
            seconds = max(0, self._ends_at - raft.now) / 1e6
            text = f"calls wait for {members} to run version {version}, which takes effect anyway in {seconds:.0f} s"
            yield Problem("migration_waiting", text)
