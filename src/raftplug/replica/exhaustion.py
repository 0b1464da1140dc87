"""Gets a replica past a job that has exhausted the stack or the memory, and may have left the state half changed.

The replica always reloads its state (`failure.py`) or copies another member's.  What else happens depends on the entry:

* If it is sealed, it has succeeded elsewhere.  After a RecursionError, the replica tries once more, with more stack.
* Otherwise the leader has it skipped (`skips.py`).  If a class's timer has failed, it logs an abort instead.

A caller may have many such calls in the log.  So before it reloads, the leader *scouts*: it tries the following entries
on the half-changed state, and has those calls of the same caller skipped that fail likewise.  They then share one
reload.  Other callers' calls are judged only on an intact state.

A `Replicated` class gets here only if it could not roll the work back by itself: see `machine/aborts.py`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftplug.base.constants import LEADER, SESSION_TRANSITION, TRANSITION
from raftplug.base.protocol import SKIPS_EXHAUSTING_CALLS
from raftplug.inspection.faults import place_of
from raftplug.inspection.foreign import is_interrupt
from raftplug.machine.failures import exhaustion_in
from raftplug.replica.apply.replay import entries_named

if TYPE_CHECKING:
    from raftplug.replica.agreement.reports import Reports
    from raftplug.replica.agreement.verifier import Verifier
    from raftplug.replica.apply.applier import Applier
    from raftplug.replica.apply.job import MachineJob
    from raftplug.replica.apply.replay import Replay
    from raftplug.replica.environment import Context
    from raftplug.replica.skips import Skips
    from raftplug.replica.snapshots.compaction import Compaction

_logger = logging.getLogger("raftplug")
_MAX_SCOUTED: Final = 4_096  # Entries.
_MAX_SKIPPED: Final = 250  # Each decision to skip makes the replicas search the log.
NO_EFFECT: Final = "The call has no effect, and the replica reloads its state automatically."
_MORE_STACK: Final = "The call has succeeded before, so the replica replays it with more stack."


class Exhaustion:
    """Decides what becomes of an entry that has exhausted the stack or the memory.  Event loop thread only.

    Attributes:
        needs_scouting: whether this leader must call `scout` before it hands over and reloads.
    """

    def __init__(
        self,
        context: Context,
        *,
        applier: Applier,
        job: MachineJob,
        replay: Replay,
        skips: Skips,
        compaction: Compaction,
        verifier: Verifier,
        reports: Reports,
    ) -> None:
        self.needs_scouting = False
        self._context = context
        self._raft = context.raft
        self._applier = applier
        self._job = job
        self._replay = replay
        self._skips = skips
        self._compaction = compaction
        self._verifier = verifier
        self._reports = reports
        self._skipped = 0  # The entry after which to scout.
        self._suspects: list[int] = []  # The later entries of its caller.

    def recovers(self, error: BaseException, reload: Callable[[str, str], None] | None) -> bool:
        """Handle a job's error.  Return False if the replica must stop.

        `reload` takes a reason and a remedy for `status`.  It is None if there is no snapshot to load.
        """
        verifier = self._verifier
        running = self._applier.running()
        cause = exhaustion_in(error)
        if running is None or cause is None or not verifier.is_strict():
            return False
        first, last = running
        place = place_of(error.__cause__ or error)
        what = f"{entries_named(first, last)} raised {cause}" + (f" at {place}" if place else "")
        sealed = verifier.sealed_by(self._raft.applicable())
        headroom = self._job.headroom
        if reload and cause == RecursionError.__name__ and headroom.until < first <= sealed:
            headroom.begin(sealed)
            self._compaction.want(last)
            reload(what, _MORE_STACK)
        elif first <= sealed and self._reports.others():
            _logger.error("group %s: %s, but not on the member that sealed it", self._context.group, what)
            verifier.differ(first, last, verifier.code)
        elif reload and verifier.is_undecided(first) and self._rule_out(first, last, cause):
            reload(what, NO_EFFECT)
        else:
            return False
        return True

    def _rule_out(self, first: int, last: int, cause: str) -> bool:
        """Keep the failure in these unsealed entries from recurring.  Return False if nothing can."""
        # A former leader with an earlier release would seal its own outcome of the entry, despite the decision.
        if self._applier.sessions.protocol.version < SKIPS_EXHAUSTING_CALLS:
            return False
        if first < last:
            self._replay.careful = first, last  # The next attempt finds out which entry of the batch is responsible.
            return True
        if any(abort.entry == first for abort in self._applier.aborts.found):
            self._skips.aborts.append_found(self._raft.term)
        elif (caller := self._caller_of(first)) is not None:
            self._skips.discard(first, cause)
            self._plan_scouting(first, caller)
        else:
            return False  # Skipping a tick would not help, since the next one would do the same work.
        # Without a new snapshot, each further such call would replay the same entries again.
        self._compaction.want(self._verifier.trail.verified)
        return True

    def _caller_of(self, index: int) -> int | None:
        """Return the session of a transition, or 0 if it has none.  Return None for any other entry."""
        log = self._raft.log
        kind = log.kind_at(index)
        if kind == SESSION_TRANSITION:
            return int(self._context.core.decode_transition(log.payload_at(index))[1])
        return 0 if kind == TRANSITION else None

    def _plan_scouting(self, skipped: int, caller: int) -> None:
        self._skipped = skipped
        later = range(skipped + 1, min(self._raft.log.last_index + 1, self._skips.next, skipped + _MAX_SCOUTED))
        self._suspects = [index for index in later if self._caller_of(index) == caller]
        # The calls of a class are rolled back, so they rarely get here twice in a row.
        is_useful = not self._applier.abilities.tracks or not self._applier.class_machine.aborts_calls()
        self.needs_scouting = bool(self._suspects) and self._raft.role == LEADER and is_useful

    def scout(self, then: Callable[[], None]) -> None:
        """Start a job that tries the entries after the skipped one, and call `then` once it has ended."""
        applier = self._applier
        clock = self._context.environment.clock
        first = self._skipped + 1
        suspects = {*self._suspects}
        last = min(max(suspects), self._raft.applicable())  # A `StateMachine` is given only committed entries.
        entries = self._raft.log.entries(first, last + 1) if self._raft.role == LEADER else []
        until = clock() + 500 * self._context.settings.election_timeout_ms  # The leader must hand over by then.
        applier.is_checked = False

        def find() -> dict[int, str]:
            causes: dict[int, str] = {}
            for index, entry in enumerate(entries, first):
                try:
                    applier.apply(index, [entry], until, False, False)
                except BaseException as error:
                    if is_interrupt(error):
                        raise
                    if index in suspects and (cause := exhaustion_in(error)):
                        causes[index] = cause
                if clock() >= until or len(causes) >= _MAX_SKIPPED:
                    break
            return causes

        def skip(causes: dict[int, str]) -> None:
            self.needs_scouting = False
            if self._raft.term == term:  # Otherwise these indexes may have other entries, or a seal.
                for index, cause in causes.items():
                    self._skips.discard(index, cause)
            then()

        term = self._raft.term
        self._job.run(find, skip)
