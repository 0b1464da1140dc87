"""`Adapter`: the state machine that raftplug drives in place of a user's object.

A `Replicated` class, a class with bare `@replicated` methods, and a machine that declares `Types` each have one.  So
the names of their own methods mean nothing to raftplug, and the log and the snapshots hold plain data.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final, TypeVar

from raftplug.errors import OutOfSpace

HOOK: Final = "_raftplug_adapter"
"""The class attribute that returns the adapter of an instance."""

A = TypeVar("A", bound="Adapter")


class MigrationFailed(Exception):
    """An adapter's `upgraded` failed and changed nothing: the machine goes on at its earlier version."""


AFTER_FAILED_MIGRATION = "; if the migration has failed, roll one node back, or see `raftplug status`"
"""Ends the refusal of a read that a rollback would answer, too."""


class NotMigrated(Exception):
    """An adapter's code cannot answer a query before its migration.  A member with the earlier code can.

    Attributes:
        query: the encoded query, once the replica has added it.
    """

    query = b""


class StoreOutOfSpace(OutOfSpace):
    """The disk of an adapter's own store is full.  If a read meets that, the user's query is not at fault."""


class Adapter:
    """Has the methods of a `StateMachine`.

    Attributes:
        subject: the user's object.
    """

    def __init__(self, subject: Any) -> None:
        self.subject = subject

    @classmethod
    def of(cls: type[A], subject: Any) -> A:
        """Return an adapter whose class has the name of the subject's, which messages and `status` show."""
        named: type[A] = _named(cls, type(subject).__name__)  # type: ignore[arg-type]
        return named(subject)

    def attach(self) -> None:
        """A replica drives the subject from now on."""

    def view(self) -> Any:
        """What a function that reads receives."""
        return self.subject


@cache
def _named(base: type, name: str) -> type:
    return type(name, (base,), {})


def driven(machine: Any) -> Any:
    """Return the adapter of `machine`, or the machine itself if it needs none."""
    hook = getattr(type(machine), HOOK, None)
    return machine if hook is None else hook(machine)


def attached(machine: Any) -> Any:
    """Return `driven(machine)` for the replica that will drive it."""
    found = driven(machine)
    if issubclass(type(found), Adapter):
        found.attach()
    return found


def view_of(machine: Any) -> Any:
    """What a function that reads receives of a driven machine."""
    return machine.view() if issubclass(type(machine), Adapter) else machine


def subject_of(machine: Any) -> Any:
    """The inverse of `driven`."""
    return machine.subject if issubclass(type(machine), Adapter) else machine
