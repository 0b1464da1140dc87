"""Decides at which entry the state of a `Replicated` class gets a new schema.

During a rollout, replicas run different code, and each code has an id.  The *author* of an entry is the code that
decides its outcome: the code named in the entry's seal, or this replica's code while there is no seal.  All replicas
must reach the author's state, so only the author's schema may take effect.  That happens in one of two ways:

* The schema is *logged* in a TICK entry.  It takes effect if the code that logged it is the author, or if any code may
  be the author.
* The schema is *implied*: an entry precedes the TICK that carries this code's schema, and the state lacks attributes
  that the code needs.  The state machine then applies its own schema first.  Before a call or a timer, it does so only
  if its code is the named author: without a named author, replicas with different code would each change the state
  differently.  Before an upgrade, no author needs to be named, since the migration needs the new version's attributes.

The stored format calls a schema a *shape*.  Other state machines have no schema, and nothing here affects them.
"""

from typing import TYPE_CHECKING, Final

from raftplug.core import _cy as cython
from raftplug.machine.apply_context import ApplyContext

if not cython.compiled:
    from raftplug.replica.apply.guard import MachineGuard
    from raftplug.replica.apply.outcome_checksums import OutcomeChecksums

    if TYPE_CHECKING:
        from raftplug.replica.classes.interface import ClassMachine

_ANY_AUTHOR: Final = b""
_OWN_SCHEMA: Final = b""  # Passed instead of a logged schema, to apply the schema of this replica's code.
_NO_CODE_ID: Final = bytes(8)


@cython.final
@cython.cclass
@cython.infer_types(True)
class SchemaApplier:
    """Applies schemas to one state.  During a rollout, replicas run different *code* (source), each with its schema.

    Runs in the state machine's jobs.

    Args:
        machine: the state machine.
        guard: builds the error if the state machine raises.
        checksums: receives the state changes that a schema makes.
        max_bytes: the size limit for this code's schema, which must fit in a log entry.

    Attributes:
        code: the id of this replica's code.  Set by the owner.
        author: the id of the code that decides the next job's outcomes; empty if any code may.  Set by the owner.
        own: the schema of this code's class, which the leader logs in a tick; None for other state machines.
        is_own_missing: whether the state still needs the tick that carries `own`.
        calls_need_own: whether, until that tick, the state lacks an attribute that this code's calls need.
        first_index: the index at which the state got its first schema, until the owner resets it to 0.
    """

    code: bytes = cython.declare(object, visibility="public")
    author: bytes = cython.declare(object, visibility="public")
    own: bytes | None = cython.declare(object, visibility="readonly")
    is_own_missing: bool = cython.declare(cython.bint, visibility="readonly")
    calls_need_own: bool = cython.declare(cython.bint, visibility="readonly")
    first_index: int = cython.declare(cython.longlong, visibility="public")
    _machine: "ClassMachine"
    _guard: MachineGuard
    _checksums: OutcomeChecksums
    _max_bytes: int

    def __init__(
        self, *, machine: "ClassMachine", guard: MachineGuard, checksums: OutcomeChecksums, max_bytes: int
    ) -> None:
        self.code = _NO_CODE_ID
        self.author = _ANY_AUTHOR
        self.own = None
        self.is_own_missing = False
        self.calls_need_own = False
        self.first_index = 0
        self._machine = machine
        self._guard = guard
        self._checksums = checksums
        self._max_bytes = max_bytes

    @cython.cfunc
    def read_own(self) -> None:
        """Fetch the schema of this replica's code into `own`.

        Call this again whenever the group's protocol version changes, because the schema depends on that version.
        """
        self.own = self._machine.own_schema(self._max_bytes)
        self.compare()

    @cython.cfunc
    def compare(self) -> None:
        """Compare the state's schema with the schema of this replica's code, and update two flags.

        `is_own_missing` says that the code's schema has yet to be logged.  `calls_need_own` says that the difference
        also affects method calls, for example because the state lacks an attribute that the code uses.
        """
        machine = self._machine
        self.is_own_missing = machine.lacks_schema()
        self.calls_need_own = self.is_own_missing and machine.has_schema() and machine.lacks_schema(False)

    @cython.cfunc
    def apply_logged(self, index: cython.longlong, logged_by: bytes, schema: bytes, context: ApplyContext) -> None:
        """Apply a schema that a leader logged in the TICK entry `index`.  `logged_by` identifies that leader's code."""
        # For each entry, the group agrees on which code determines the outcome.  Ignore the schema unless that is the
        # code that logged it.  So if a node with different code is elected and immediately transfers leadership, it
        # leaves no trace in the state.  (This is rule Author in docs/internals/agreement.md.)
        if self._may_decide(logged_by):
            self._change(index, schema, context)

    @cython.cfunc
    def imply_before_call(self, index: cython.longlong, context: ApplyContext) -> None:
        """Apply the schema of this replica's code early, if the method call or timer in entry `index` needs it."""
        # New code may have to execute an entry that was logged before the code's schema.  The state would then lack
        # attributes that the code uses, so add them first.  Do that only if the group has named this code (`author`)
        # to determine the entry's outcome.  Otherwise replicas with different code would each change the state
        # differently.  (This is rule Imply in docs/internals/agreement.md.)
        if self.calls_need_own and self.author == self.code:
            self._change(index, _OWN_SCHEMA, context)

    @cython.cfunc
    def imply_before_upgrade(self, index: cython.longlong, context: ApplyContext) -> None:
        """Apply the schema of this replica's code early, if the migration in entry `index` needs it.

        The migration needs the new version's attributes.  Do nothing if the group has named different code to
        determine this entry's outcome.
        """
        if self.calls_need_own and self._may_decide(self.code):
            self._change(index, _OWN_SCHEMA, context)

    @cython.cfunc
    def _may_decide(self, code: bytes) -> cython.bint:
        """Return whether the code with this id may determine the current entries' outcomes for the whole group.

        That is true if `author` names this code, or names no particular code.
        """
        return self.author in (_ANY_AUTHOR, code)

    @cython.cfunc
    def _change(self, index: cython.longlong, schema: bytes, context: ApplyContext) -> None:
        """Apply a schema to the state, and include the resulting changes in the checksum of entry `index`."""
        had_schema = self._machine.has_schema()
        context.index = index
        with self._guard.calling("apply_schema"):
            self._machine.apply_schema(schema, context)
        self._checksums.add_schema_change(index)
        self.compare()
        if self._machine.has_schema() and not had_schema:
            self.first_index = index
