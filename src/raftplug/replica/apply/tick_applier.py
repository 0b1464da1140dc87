"""Applies TICK entries, by which a leader gives all replicas the same time and the same versions.

A state machine may not read a clock, since each replica would see another time.  So the leader logs its own
(`raftplug.replica.leader.ticks`).  There are two forms of TICK entry:

* The usual one advances the logged time.  It may also raise the machine's version, or bring a schema.
* The other has the group's protocol version, its epoch, which rises at a restore from a backup, and its limits.

The machine sees these values in the `ApplyContext` of each call.  At a tick it is also told what has happened, in this
order: the schema, `upgraded` for a new version, `restored` for a new epoch, and `tick` if a deadline has passed.
"""

import logging
from typing import Any

from raftplug._base.constants import NEVER
from raftplug._base.ids import Name
from raftplug._base.protocol import SUPPORTED, Protocol, StateLimits
from raftplug._machine.adapters import MigrationFailed
from raftplug._machine.apply_context import ApplyContext, Tick, shape_in
from raftplug._machine.state_machine import Abilities
from raftplug._util.foreign import log_raised, short, text_of, type_name
from raftplug.core import _cy as cython
from raftplug.errors import MachineFailed

if not cython.compiled:
    from raftplug.replica.apply.guard import MachineGuard
    from raftplug.replica.apply.outcome_checksums import OutcomeChecksums
    from raftplug.replica.apply.schema_applier import SchemaApplier

_logger = logging.getLogger("raftplug")


@cython.final
@cython.cclass
@cython.infer_types(True)
class TickApplier:
    """Keep one machine's logged time and version, and know when it next needs a tick.  It runs in the machine's jobs.

    The last tick belongs to the replicated state, so it is recorded in the table `Sessions`, which snapshots contain.
    Loading a snapshot replaces that table; that is why the methods take it as an argument.

    Attributes:
        context: what the machine is given with each call.
        deadline: the index of an entry, and the logged time at which something expires in the state there, µs; NEVER
            if nothing does.
        alarm: the wall-clock time at which a timer of a `Replicated` class expires, µs; NEVER if none is ahead.
        count: how many ticks with a time were applied since the start.
        failed_migration: why the machine's version has not taken effect; None unless its migration raised.
    """

    context: ApplyContext = cython.declare(object, visibility="readonly")
    deadline: tuple[int, int] = cython.declare(object, visibility="readonly")
    alarm: int = cython.declare(cython.longlong, visibility="readonly")
    count: int = cython.declare(cython.longlong, visibility="readonly")
    failed_migration: str | None = cython.declare(object, visibility="readonly")
    _group: Name
    _machine: Any
    _abilities: Abilities
    _tracks: cython.bint  # A copy of `abilities.tracks`, which compiled code reads faster.
    _guard: MachineGuard
    _checksums: OutcomeChecksums
    _schemas: SchemaApplier

    def __init__(
        self,
        *,
        group: Name,
        machine: Any,
        abilities: Abilities,
        guard: MachineGuard,
        checksums: OutcomeChecksums,
        schemas: SchemaApplier,
    ) -> None:
        self.count = 0
        self.failed_migration = None
        self._group = group
        self._machine = machine
        self._abilities = abilities
        self._tracks = abilities.tracks
        self._guard = guard
        self._checksums = checksums
        self._schemas = schemas
        self.rewind()

    @cython.cfunc
    def rewind(self) -> None:
        """Go back to the time before the first tick, for a machine with an empty state."""
        self.context = ApplyContext()
        self.deadline = (0, NEVER)
        self.alarm = NEVER

    @cython.cfunc
    def before_load(self, sessions: Any) -> None:
        """Take the time and the versions of a snapshot, from its table of sessions.

        Raises:
            MachineFailed: the snapshot has a later version than this release or this machine.
        """
        self._set_protocol(sessions.protocol, sessions.state_limits)
        if self._abilities.has_time:
            self._set_tick(sessions.tick)

    @cython.cfunc
    def after_load(self, sessions: Any) -> None:
        """Forget a failed migration if the loaded state has this machine's version."""
        if sessions.tick.version >= self._abilities.version:
            self.failed_migration = None

    # ---------------------------------------------------------------- entries

    @cython.cfunc
    def apply(
        self,
        index: cython.longlong,
        payload: bytes,
        sessions: Any,
        is_checked: cython.bint,
        is_sealed: cython.bint,
    ) -> None:
        """Apply a TICK entry: take its schema, upgrade the machine, and let it expire what is due.

        `is_checked` and `is_sealed` are the attributes of `Applier`.
        """
        context = self.context
        hears_of = self._abilities.hears_of
        version_before = context.version
        epoch_before = context.epoch
        self.record(index, payload, sessions, is_checked)

        logged = shape_in(payload) if self._tracks else None
        if logged is not None:
            logged_by, schema = logged
            self._schemas.apply_logged(index, logged_by, schema, context)
        if context.version > version_before and "upgraded" in hears_of:
            self._schemas.imply_before_upgrade(index, context)
            self._upgrade(index, version_before, sessions, is_sealed)
            if self._tracks:
                self._schemas.compare()
        if context.epoch > epoch_before and "restored" in hears_of:
            self._notify_machine("restored", index)
        if self._abilities.has_deadlines and self._next_deadline() <= context.time_us:
            self._schemas.imply_before_call(index, context)
            self._notify_machine("tick", index)

    @cython.cfunc
    def record(self, index: cython.longlong, payload: bytes, sessions: Any, is_checked: cython.bint) -> None:
        """Record the content of a TICK entry in `sessions` and `context`, without a call of the machine."""
        protocol = Protocol.in_tick(payload)
        if protocol is not None:
            sessions.protocol = sessions.protocol.after(protocol)
            sessions.state_limits = StateLimits.in_tick(payload) or sessions.state_limits
            self._set_protocol(sessions.protocol, sessions.state_limits)
            return
        self.count += 1
        tick = sessions.take_tick(Tick.decode(payload))
        if is_checked and self._tracks and tick.version > self._abilities.version:
            # This code lacks the new version.  It need not stop for that: the migration may have failed on the leader
            # and changed nothing, and the seal will show whether it has.
            self._keep_version(index, self.context.version, sessions)
        elif self._abilities.has_time:
            self._set_tick(tick)

    @cython.cfunc
    def _notify_machine(self, method: str, index: cython.longlong) -> None:
        """Call the machine's `tick`, `upgraded` or `restored` for an entry, and add what it does to the checksum."""
        self.context.index = index
        self.context.client = 0
        try:  # Not `MachineGuard.calling`, which costs more than most ticks.
            value = getattr(self._machine, method)(self.context)
            self._checksums.add_call(index, value, has_raised=False)
        except BaseException as raised:
            self._guard.fail(method, raised)

    # --------------------------------------------------------------- versions

    @cython.cfunc
    def _set_protocol(self, protocol: Protocol, limits: StateLimits) -> None:
        """Apply later entries by this protocol version and these limits, or stop if this release lacks the version."""
        if protocol.version > SUPPORTED:
            raise MachineFailed(
                f"group {self._group} uses protocol version {protocol.version}, and this release is too old for it "
                f"(version {SUPPORTED}): upgrade raftplug, and start this node again"
            )
        self.context.epoch = protocol.epoch
        self.context.max_state_bytes, self.context.history_bytes = limits

    @cython.cfunc
    def _set_tick(self, tick: Tick) -> None:
        """Apply later entries at this time and machine version, or stop if this machine lacks the version."""
        if tick.version > self._abilities.version:
            shown = self._abilities.shown_version
            raise self._guard.error(
                f"it applies at version {shown(tick.version)}, and {type_name(self._machine)} here has "
                f"version {shown(self._abilities.version)}: install the plugin's new version, and start this node again"
            )
        self.context.set_tick(tick)

    @cython.cfunc
    def _upgrade(self, index: cython.longlong, version_before: int, sessions: Any, is_sealed: cython.bint) -> None:
        """Call the machine's `upgraded`.  If its migration fails, and has changed nothing, stay at the old version.

        Without seals a member may run release 0.3.0, which stops at a failed migration.  Then this replica stops too.
        """
        try:
            self._notify_machine("upgraded", index)
            self.failed_migration = None
        except MachineFailed as error:
            if not (is_sealed and type(error.__cause__) is MigrationFailed):
                raise
            if self.failed_migration is None:
                log_raised(_logger, error.__cause__, "group %s: the migration failed and changed nothing", self._group)
            self.failed_migration = text_of(error.__cause__)
            self._keep_version(index, version_before, sessions)

    @cython.cfunc
    def _keep_version(self, index: cython.longlong, version: int, sessions: Any) -> None:
        """Undo the increase of the version by the tick `index`, and make its checksum say so."""
        sessions.tick = sessions.tick._replace(version=version)
        self.context.set_tick(sessions.tick)
        self._checksums.add_failed_migration(index)

    # -------------------------------------------------------------- deadlines

    @cython.cfunc
    def update_deadline(self, applied: cython.longlong) -> None:
        """Set `deadline` and `alarm` for the state at the entry `applied`.  A correction ends a failed migration."""
        if self.failed_migration is not None and self._tracks and self._machine.is_corrected:
            self.failed_migration = None  # So the leader's next tick is due, and tries the migration again.
        if self._abilities.has_deadlines:
            self.deadline = (applied, self._next_deadline())

    @cython.cfunc
    def _next_deadline(self) -> Any:
        """Return the logged time at which the machine next needs a tick, µs, and set `alarm`."""
        try:  # Not `MachineGuard.calling`, which costs more than most calls of `due`.
            due = self._machine.due()
            alarm = self._machine.alarm() if self._tracks else None
        except BaseException as raised:
            self._guard.fail("due", raised)
        if alarm is not None and alarm <= self.context.wall_us:
            # The logged wall clock has passed it already, so it is due now.
            alarm = None
            due = self.context.time_us
        self.alarm = NEVER if alarm is None else alarm
        if due is None:
            return NEVER
        if type(due) is not int:
            text = f"due of {type_name(self._machine)} returned {short(due)}: it must return microseconds or None"
            raise self._guard.error(text)
        return due
