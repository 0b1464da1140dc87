"""A leader's TICK entries, from which a state machine with `apply_at` takes its time.

A leader appends one after its no-op, one before the first proposal of a turn if logged time has passed by a
`Settings.tick_ms`, and one when something expires in the state, by that time or the wall clock.
While a deadline in logged time is pending it also logs its time now and then, since the next leader goes on from the
last logged time.  An idle group without deadlines has none.  Nor has a leader while its wall clock is in doubt: see
`raftplug.node.peers.timekeeper`.

Once in a term, a tick carries the shape of a `Replicated` class if the state lacks it; so does each that upgrades.
"""

from random import Random
from typing import Final

from raftplug._base.constants import LEADER, NEVER, TICK
from raftplug._base.ids import Name
from raftplug._base.protocol import HAS_SHAPES
from raftplug._machine.apply_context import Tick
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.core import Raft
    from raftplug.replica.apply.applier import Applier
    from raftplug.replica.environment import Context
    from raftplug.replica.leader.leadership import Leadership
    from raftplug.replica.leader.upgrades import Upgrades
    from raftplug.replica.leader.versions import Versions

_BEHIND: Final = 1_000
"""After so many ticks in a row that leave something overdue the next ones follow more slowly, and `status` says it."""
_PAUSE_US: Final = 100_000  # Between two ticks then.
_SOONEST_US: Final = 250_000
_USUAL_US: Final = 1_000_000
_SHARE: Final = 8
"""While a deadline is pending, ticks are apart by an eighth of the time that this leader has led, but at least by
`_SOONEST_US`; and at most by `_USUAL_US`, or an eighth of the time that is left.  A change of the leader loses that."""


@cython.final
@cython.cclass
@cython.infer_types(True)
class Ticks:
    """Appends TICK entries.  The loop's thread calls all of it.

    Args:
        context: see `Context`.
        applier: the state machine.
        leadership: knows logged time.
        versions: of the members' state machines.
        upgrades: logs the epoch and the limits, which come before the first tick.
    """

    _raft: Raft
    _group: Name
    _every_us: cython.longlong
    _generator: Random
    _applier: Applier
    _leadership: Leadership
    _versions: Versions
    _upgrades: Upgrades
    _term: cython.longlong
    _limits_term: cython.longlong
    _shape_term: cython.longlong
    _shape: bytes | None  # The one that was logged in that term.
    _index: cython.longlong
    _time_us: cython.longlong
    _led_us: cython.longlong
    _version: cython.longlong
    _behind: cython.longlong

    def __init__(
        self, context: Context, applier: Applier, leadership: Leadership, versions: Versions, upgrades: Upgrades
    ) -> None:
        self._raft = context.raft
        self._group = context.group
        self._every_us = 1000 * context.settings.tick_ms
        self._generator = context.environment.generator
        self._applier = applier
        self._leadership = leadership
        self._versions = versions
        self._upgrades = upgrades
        self._limits_term = self._shape_term = 0
        self._shape = None
        self._term = 0  # In which the last one was appended …
        self._index = 0  # … and where,
        self._time_us = 0  # … with this time,
        self._led_us = 0  # … so long after the election,
        self._version = 0  # … at this version,
        self._behind = 0  # … after so many in a row that left something overdue.

    @cython.ccall
    def begin_proposals(self) -> None:
        """Proposals follow: they need the present time."""
        is_due = self._raft.term != self._term or self._leadership.logged_us() - self._time_us >= self._every_us
        if (is_due or self._owes_shape()) and self._leadership.knows_time():
            self._append()

    @cython.cfunc
    def _owes_shape(self) -> cython.bint:
        if not (self._applier.lacks_shape and self._applier.is_sealed):
            return False
        # The shape of one code changes within a term if the protocol rises.
        return self._shape_term != self._raft.term or self._shape != self._applier.shape

    @cython.ccall
    def turn(self) -> None:
        """Append a tick if this leader has none yet, or something expires."""
        if self.deadline() <= self._raft.now:
            _, due = self._applier.deadline
            self._behind = self._behind + 1 if due <= self._time_us else 0
            self._append()

    @cython.ccall
    def deadline(self) -> cython.longlong:
        """When the next tick is due if there is no proposal: µs of the clock."""
        return self._due(True)

    def required_at(self) -> int:
        """As `deadline`, without the ticks that only save the time for the next leader."""
        return self._due(False)

    @cython.cfunc
    def _due(self, saves_time: cython.bint) -> cython.longlong:
        raft = self._raft
        if raft.role != LEADER or raft.transferee is not None or not self._leadership.may_acknowledge():
            return NEVER
        if not self._leadership.knows_time():
            return NEVER  # The node visits this group again when it may know.
        if raft.term != self._term or self._versions.agreed() > self._version or self._owes_shape():
            return 0
        seen, due = self._applier.deadline
        if seen < self._index:
            return NEVER  # The state machine has not seen the last one yet.
        alarm: cython.longlong = NEVER if self._applier.alarm == NEVER else self._alarm()
        if due == NEVER:
            return alarm
        if self._behind >= _BEHIND:
            due = max(due, self._time_us + _PAUSE_US)
        if saves_time:
            pause_us = min(max(_SOONEST_US, self._led_us // _SHARE), max(_USUAL_US, (due - self._time_us) // _SHARE))
            due = min(due, self._time_us + pause_us)
        return min(alarm, max(0, raft.now + due - self._leadership.logged_us()))

    @cython.cfunc
    def _alarm(self) -> cython.longlong:
        """When the wall clock, which counts whole ms, reaches the machine's alarm unless it is set meanwhile."""
        left_us = (self._applier.alarm + 999) // 1000 * 1000 - self._leadership.wall_us
        return self._raft.now + left_us if left_us > 0 else 0

    def has_alarm(self) -> bool:
        """Whether `deadline` depends on the wall clock."""
        return self._applier.alarm != NEVER

    def problem(self) -> str | None:
        """The state machine's fault, for `status`."""
        if self._behind < _BEHIND or self._applier.deadline[1] > self._time_us:
            return None
        return f"the state machine is behind: {self._behind} calls of tick have left overdue deadlines"

    def _append(self) -> None:
        self._upgrades.begin_epoch()
        raft, time_us = self._raft, self._leadership.logged_us()
        if self._limits_term != raft.term and self._upgrades.log_limits():
            self._limits_term = raft.term
        self._led_us = raft.now - self._leadership.elected_us
        applier, logged = self._applier, self._version if self._term == raft.term else 0
        self._version = max(self._versions.agreed(), applier.sessions.tick.version)
        tick = Tick(time_us, self._leadership.wall_us, self._generator.randbytes(8), self._version)
        is_upgrade = self._version > max(logged, applier.sessions.tick.version)
        has_shapes = applier.is_sealed and applier.sessions.protocol.version >= HAS_SHAPES
        if applier.shape is not None and has_shapes and (is_upgrade or self._owes_shape()):
            self._index, self._shape_term = raft.propose(TICK, tick.with_shape(applier.code, applier.shape)), raft.term
            self._shape = applier.shape
        else:
            self._index = raft.propose(TICK, tick.encode())
        self._term, self._time_us = raft.term, time_us
