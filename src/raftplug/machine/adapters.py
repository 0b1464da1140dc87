"""`Adapter`: a state machine that wraps a user's object, and that raftplug calls instead of that object.

Adapters are used for `Replicated` classes, for other classes with `@replicated` methods, and for state machines that
declare `Types`.  As a result, the user's method names cannot clash with raftplug's, and the log and the snapshots
contain only plain data.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final, TypeGuard, TypeVar

from raftplug.errors import OutOfSpace

HOOK: Final = "_raftplug_adapter"
"""The name of the class attribute that, when called with an instance, returns the instance's adapter."""

A = TypeVar("A", bound="Adapter")


class MigrationFailed(Exception):
    """An adapter's `upgraded` failed without changing the state, so the state machine stays at its earlier version."""


# Clients of every release compare the end of the message with this text.
AFTER_FAILED_MIGRATION = "; if the migration has failed, roll one node back, or see `raftplug status`"
"""The suffix of the error message for a rejected read that could also succeed after a rollback of the code."""


class NotMigrated(Exception):
    """An adapter's code cannot answer a query until its migration has run.  A member with the old code can.

    Attributes:
        query: the encoded query, which the replica fills in.
    """

    query = b""


class StoreOutOfSpace(OutOfSpace):
    """The disk that holds an adapter's store is full.  If a read raises this, the user's query is not at fault."""


class Adapter:
    """Base class of adapters.  A subclass implements the `StateMachine` methods on behalf of a user's object.

    Attributes:
        subject: the user's object.
        guards_state: whether nothing but a logged entry can change the subject's state.
    """

    guards_state = False

    def __init__(self, subject: Any) -> None:
        self.subject = subject

    @classmethod
    def of(cls: type[A], subject: Any) -> A:
        """Create an adapter for `subject`.  Its class is named after the subject's, for messages and `status`."""
        named: type[A] = _named(cls, type(subject).__name__)  # type: ignore[arg-type]
        return named(subject)

    def attach(self) -> None:
        """Called when a replica starts using this adapter, and so takes control of the subject."""

    def check_new_group(self) -> None:
        """Raise InvalidArgument if the subject may run only in an existing group, until it is corrected."""

    def view(self) -> Any:
        """Return the object to pass to a read function, as in `Node.read`."""
        return self.subject


@cache
def _named(base: type, name: str) -> type:
    return type(name, (base,), {})


def is_adapter(machine: Any) -> TypeGuard[Adapter]:
    """Return whether `machine` is an `Adapter`, without reading its attribute `__class__`, which could raise."""
    return issubclass(type(machine), Adapter)


def driven(machine: Any) -> Any:
    """Return the object that raftplug should call: the adapter of `machine`, or `machine` itself if it needs none."""
    hook = getattr(type(machine), HOOK, None)
    return machine if hook is None else hook(machine)


def attached(machine: Any) -> Any:
    """Like `driven`, but also tell the adapter, if there is one, that a replica is about to use it."""
    found = driven(machine)
    if is_adapter(found):
        found.attach()
    return found


def view_of(machine: Any) -> Any:
    """Return the object to pass to a read function, given a state machine or an adapter."""
    return machine.view() if is_adapter(machine) else machine


def is_guarded(machine: Any) -> bool:
    """Return whether a state machine's state is protected from the program's own code, such as its cleanup."""
    if is_adapter(machine):
        return machine.guards_state is True
    return vars(type(machine)).get("_guards_state") is True  # Not inherited: a subclass may keep state of its own.


def subject_of(machine: Any) -> Any:
    """Return the user's object, given a state machine or an adapter.  This is the inverse of `driven`."""
    return machine.subject if is_adapter(machine) else machine
