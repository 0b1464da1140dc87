"""What the replica may ask of a `Replicated` class's state machine, beyond the methods of a `StateMachine`.

The implementations, `ReplicatedMachine` and `KeyedMachine`, document the members.  Only type checkers import this file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

from raftplug.classes.indexes.indexer import Indexer
from raftplug.classes.keyed.machine import KeyedMachine
from raftplug.classes.keyed.object_check import ObjectCheck
from raftplug.classes.keyed.patches import Patches
from raftplug.classes.machine import ReplicatedMachine
from raftplug.classes.store.store import Store
from raftplug.machine.aborts import Aborts
from raftplug.machine.apply_context import ApplyContext


class ClassMachine(Protocol):
    """The state machine of any class.  `Abilities.tracks` says whether a replica has one."""

    # Outcomes
    aborts: Aborts

    def aborts_calls(self) -> bool: ...
    def effects_for(self, is_sealed: bool, protocol: int) -> Callable[[], int]: ...

    # Timers
    def alarm(self) -> int | None: ...
    def state_notes(self) -> Iterator[str]: ...

    # Schemas
    is_author: bool

    def own_schema(self, most_bytes: int) -> bytes | None: ...
    def expect_schema(self, data: bytes) -> None: ...
    def has_schema(self) -> bool: ...
    def lacks_schema(self, has_values: bool = True) -> bool: ...
    def apply_schema(self, data: bytes, at: ApplyContext) -> None: ...

    # Migrations
    is_corrected: bool

    def is_call(self, request: Any) -> bool: ...
    def guard_migrations(self) -> None: ...
    def awaits_migration(self) -> bool: ...
    def migration_advice(self) -> str | None: ...
    def try_migration(self, at: ApplyContext) -> str | None: ...


class KeyedObjects(ClassMachine, Protocol):
    """The state machine of keyed objects, which keeps them in a file.  See `Abilities.is_keyed`."""

    store: Store
    patches: Patches
    object_check: ObjectCheck
    indexer: Indexer | None

    def expect(self, requests: Iterable[Any]) -> None: ...

    # Checkpoints
    def needs_preparation(self) -> bool: ...
    def prepare_to_save(self) -> None: ...
    def begin_checkpoint(self, index: int, term: int, note: bytes) -> None: ...
    def last_checkpoint(self) -> tuple[bytes, bytes] | None: ...


def _implementations(single: ReplicatedMachine, keyed: KeyedMachine) -> tuple[ClassMachine, KeyedObjects]:
    """Make mypy check that the implementations offer all of this."""
    return single, keyed
