"""Decides at which entry the state of a `Replicated` class gets a new *schema*: its attributes and their defaults.

During a rollout replicas run different code, each with an id.  The *author* of an entry is the code which decides its
outcome: the one named in its seal, or this replica's while it has none.  All replicas must reach the author's state, so
only the author's schema may take effect.  A schema takes effect in two ways:

* A TICK entry brings it.  It counts if the code that logged it is the author, or if any code may be.
* It is *implied*: an entry comes before the TICK with this code's schema, and the code would miss attributes in the
  state.  Then the machine takes its own schema first.  Before a call or a timer it does so only as the named author:
  without one, replicas with different code would each change the state in their own way.  Before an upgrade no author
  need be named, since the migration needs the attributes of the new version.

The stored format calls a schema a *shape*.  Other state machines have none, and nothing here affects them.
"""

from typing import Any, Final

from raftplug._machine.apply_context import ApplyContext
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.replica.apply.guard import MachineGuard
    from raftplug.replica.apply.outcome_checksums import OutcomeChecksums

_ANY_AUTHOR: Final = b""
_OWN_SCHEMA: Final = b""  # In place of a logged schema: that of this replica's code.
_NO_CODE_ID: Final = bytes(8)


@cython.final
@cython.cclass
@cython.infer_types(True)
class SchemaApplier:
    """Give one machine's state the schemas that are logged or implied.  It runs in the machine's jobs.

    Args:
        machine: the state machine.
        guard: makes the error if the machine raises.
        checksums: gets the changes that a schema makes.
        max_bytes: the limit for this code's schema, which must fit into an entry.

    Attributes:
        code: the id of this replica's code.  The owner sets it.
        author: the id of the code that decides the next job's outcomes; empty if any code may.  The owner sets it.
        own: the schema of this code's class, which the leader logs in a tick; None for other machines.
        is_own_missing: whether the state needs that tick.
        calls_need_own: whether this code's calls would miss an attribute in the state until then.
        first_index: the index at which the state got its first schema, until the owner resets it to 0.
    """

    code: bytes = cython.declare(object, visibility="public")
    author: bytes = cython.declare(object, visibility="public")
    own: bytes | None = cython.declare(object, visibility="readonly")
    is_own_missing: bool = cython.declare(cython.bint, visibility="readonly")
    calls_need_own: bool = cython.declare(cython.bint, visibility="readonly")
    first_index: int = cython.declare(cython.longlong, visibility="public")
    _machine: Any
    _guard: MachineGuard
    _checksums: OutcomeChecksums
    _max_bytes: int

    def __init__(self, *, machine: Any, guard: MachineGuard, checksums: OutcomeChecksums, max_bytes: int) -> None:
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
        """Ask the machine for this code's schema.  That depends on the protocol version, so ask whenever it changes."""
        self.own = self._machine.own_schema(self._max_bytes)
        self.compare()

    @cython.cfunc
    def compare(self) -> None:
        """Note how the state's schema relates to this code's."""
        machine = self._machine
        self.is_own_missing = machine.lacks_schema()
        self.calls_need_own = self.is_own_missing and machine.has_schema() and machine.lacks_schema(False)

    @cython.cfunc
    def apply_logged(self, index: cython.longlong, logged_by: bytes, schema: bytes, context: ApplyContext) -> None:
        """Apply the schema in the TICK entry `index`, which the code with the id `logged_by` has logged."""
        # Rule Author: a schema counts only if its code decides this entry.  So a node with edited code that is
        # elected, and hands over at once, leaves nothing in the state.
        if self._may_decide(logged_by):
            self._change(index, schema, context)

    @cython.cfunc
    def imply_before_call(self, index: cython.longlong, context: ApplyContext) -> None:
        """Apply this code's schema if the call or the timer of the entry `index` needs it."""
        # Rule Imply: this code decides an entry that was logged before its schema, and would miss its own attributes.
        if self.calls_need_own and self.author == self.code:
            self._change(index, _OWN_SCHEMA, context)

    @cython.cfunc
    def imply_before_upgrade(self, index: cython.longlong, context: ApplyContext) -> None:
        """Apply this code's schema if the migration at the entry `index` needs it."""
        if self.calls_need_own and self._may_decide(self.code):
            self._change(index, _OWN_SCHEMA, context)

    @cython.cfunc
    def _may_decide(self, code: bytes) -> cython.bint:
        """Return whether the code with this id is the author of the present entries, or any code may be."""
        return self.author in (_ANY_AUTHOR, code)

    @cython.cfunc
    def _change(self, index: cython.longlong, schema: bytes, context: ApplyContext) -> None:
        """Give the state a schema, as a part of the entry `index`."""
        had_schema = self._machine.has_schema()
        context.index = index
        with self._guard.calling("apply_schema"):
            self._machine.apply_schema(schema, context)
        self._checksums.add_schema_change(index)
        self.compare()
        if self._machine.has_schema() and not had_schema:
            self.first_index = index
