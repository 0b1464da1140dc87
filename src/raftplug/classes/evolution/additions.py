"""Gives stored objects the defaults that the running code has for their new fields.

Usually defaults come from a logged schema (`fills.py`).  The running code supplies them in two cases:

* In an upgrade, for the defaults that no schema can carry because they differ between objects, such as
  `default_factory=logged.uuid4`.  They are made after `migrate`, within its call, where `logged` works.
* At each load of a state whose group has not logged a schema yet.

A default is used only if all replicas get the same value from it: see `is_pure`.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import cache
from types import SimpleNamespace
from typing import Any
from zlib import crc32

from raftplug.classes.scan.declarations import followed_in_050
from raftplug.classes.scan.scan import Scan
from raftplug.classes.tracking.containers import tracked_copy
from raftplug.classes.tracking.current import MASK, here, warn
from raftplug.classes.tracking.records import Record
from raftplug.typed.scalars import SCALARS
from raftplug.typed.shapes import EXTRA, PRIVATE, Shape, is_constant, needs_arguments, shape_of
from raftplug.typed.types import ATOMS, Types


class Additions:
    """Adds this code's defaults to each object that a `Loader` makes.

    Only new fields get one.  If an object lacks a field that its stored class had, a call has deleted that field.

    Args:
        types: the declared classes.
        stored: the interface in the snapshot.
        are_hidden: whether the new fields belong to a version that is not in effect.  Checksums then ignore their
            changes, unless the interface lists them as early.
        is_edit: whether the class has the snapshot's version.

    Attributes:
        adds_private: whether pydantic models get their new private attributes.
        calls_factories: whether mutable objects get values from default factories other than the built-in types.
    """

    def __init__(self, types: Types, stored: dict[str, Any], are_hidden: bool, is_edit: bool) -> None:
        self._types = types
        self._are_hidden = are_hidden
        self._is_edit = is_edit
        self.adds_private = True
        self.calls_factories = True
        self._early = early_fields(types, stored)
        self._had = _fields_given(types, stored)
        self._is_pure = cache(is_pure)
        self._is_deterministic = cache(_is_deterministic)
        self._private_dicts: list[tuple[Shape, Any]] = []  # Of the models whose class has new private attributes.
        self._with_extra: list[tuple[Record, list[str]]] = []  # Models with extra fields, and their new fields.
        self._incomplete: list[Record] = []  # Those that still lack a field.

    def completed(self, shape: Shape, fields: dict[str, Any], record: Record | None = None) -> dict[str, Any]:
        """Add the defaults to the fields of an object.  A frozen one has no `record`."""
        had = self._had.get(shape.kind, set())
        tag = 0 if record is None else record._tag_
        missing = self._missing(shape, fields)
        if missing:
            if record is not None and shape.has_extra and self._is_edit:
                self._with_extra.append((record, missing))
            is_frozen = record is None
            accepts = self._is_pure if self.calls_factories or is_frozen else is_constant
            hidden: set[str] = set()
            if self._are_hidden:
                hidden = set(missing).difference(self._early.get(shape.kind, ()))
            fields.update(self._tracked(shape.defaults(fields, had, accepts), tag, hidden))
            if record is not None and self._missing(shape, fields):
                self._incomplete.append(record)
        if shape.has_extra and EXTRA not in fields:
            fields.update(self._tracked({EXTRA: {}}, tag))
        if shape.private and self.adds_private and not had.issuperset(shape.private):
            if PRIVATE not in fields:
                fields.update(self._tracked({PRIVATE: {}}, tag))
            self._private_dicts.append((shape, fields[PRIVATE]))
        return fields

    def loaded(self) -> None:
        """Finish the models, now that the loader has filled their dicts of extra fields and private attributes."""
        for record, names in self._with_extra:
            promote_extra_fields(record, names)
        self._add_private(self._is_pure)

    def clear(self) -> None:
        """Forget the objects, before those of another snapshot with the same interface."""
        self._private_dicts = []
        self._with_extra = []
        self._incomplete = []

    def has_incomplete(self) -> bool:
        """Return whether `complete_after_migrate` may add something."""
        return bool(self._incomplete or self._private_dicts)

    def complete_after_migrate(self) -> None:
        """Within the call that ends an upgrade: add the defaults that need `logged`, unless `migrate` gave a value."""
        still_missing: set[str] = set()
        for record in self._incomplete:
            layout = record._shape_
            fields = record._content_()
            defaults = layout.defaults(fields, self._had.get(layout.kind, ()), self._is_deterministic)
            fields.update(self._tracked(defaults, record._tag_))
            record._fill_(fields)
            still_missing.update(f"{layout.kind.__name__}.{name}" for name in self._missing(layout, fields))
        self._add_private(self._is_deterministic)
        if still_missing:
            warn("migrate left stored objects without the field %s", ", ".join(sorted(still_missing)))

    def _missing(self, layout: Shape, fields: dict[str, Any]) -> list[str]:
        """Return the new fields that an object lacks."""
        return [name for name in layout.names if name not in fields and name not in self._had.get(layout.kind, ())]

    def _add_private(self, accepts: Callable[[Any], bool]) -> None:
        for layout, private in self._private_dicts:
            skipped = {*private, *self._had.get(layout.kind, ())}
            defaults = layout.private_defaults(skipped, accepts)
            dict.update(private, self._tracked(defaults, getattr(private, "_tag_", None)))

    def _tracked(self, values: dict[str, Any], holder_tag: int | None, hidden: Container[str] = ()) -> dict[str, Any]:
        """Return copies of new values that can be a part of the state.  Hidden ones get no tag, and so no checksum."""
        copies = {}
        for name, value in values.items():
            tag = None if name in hidden else field_tag(holder_tag, name)
            copies[name] = tracked_copy(value, tag, self._types)
        return copies


def _fields_given(types: Types, stored: dict[str, Any]) -> dict[type, set[str]]:
    """Return, by class, the fields that every stored object once had.  `migrate` may have left out a required one."""
    given = {}
    for name, kind in types.classes().items():
        if name in stored["classes"]:
            fields = {*stored["classes"][name], *stored.get("private", {}).get(name, ())}
            given[kind] = fields.difference(stored.get("required", {}).get(name, ()))
    return given


def field_tag(holder_tag: int | None, name: str) -> int:
    """Return the tag that identifies the value of a new field in checksums: its holder's, with the name in the path."""
    # The lowest 32 bits of a tag are a checksum of a path, and the others are its origin; see `Tracked`.
    origin, path = divmod(holder_tag or 0, MASK + 1)
    return origin << 32 | crc32(name.encode(), path)


def promote_extra_fields(record: Record, names: list[str]) -> None:
    """Move the values that a model has as extra fields into its new fields of these names.

    While a field was rolled back, pydantic took it for an extra one.  The default must not replace that value.
    """
    fields = record._content_()
    extra = fields[EXTRA]
    promoted = {name: dict.pop(extra, name) for name in names if name in extra}
    record._fill_(fields | promoted)


def early_fields(types: Types, stored: dict[str, Any], *, only_unknown: bool = False) -> dict[type, frozenset[str]]:
    """Return, by class, the fields that a version which is not in effect has added to a state with this interface.

    With `only_unknown`, leave out those that this code declares.
    """
    classes = types.classes()
    early = {}
    for name, fields in stored.get("early_fields", {}).items():
        if name in classes:
            kind = classes[name]
            early[kind] = frozenset(fields)
            if only_unknown:
                early[kind] = early[kind].difference(shape_of(kind).names)
    return early


def is_pure(factory: Any) -> bool:
    """Return whether a default factory gives the same value on every replica, at any index."""
    if is_constant(factory):
        return True
    if not _is_deterministic(factory):
        return False
    # Try it as if no call were under way, so that a factory which needs the logged time or randomness raises.
    outer = here.state
    here.state = SimpleNamespace(at=None, random=None, log=None, subject=None)
    try:
        first = factory()
        second = factory()
    except Exception:
        return False
    finally:
        here.state = outer
    # Two results reveal a counter that the scan has missed.  Other objects may compare by identity.
    is_comparable = type(first) in (*ATOMS, *SCALARS)
    return not is_comparable or bool(first == second)


def _is_deterministic(factory: Any) -> bool:
    """Return whether a replicated method could call a factory, without arguments."""
    if needs_arguments(factory):
        return False
    # The scan reads classes, so the factory becomes the only method of one in its own module.
    module = getattr(factory, "__module__", None) or __name__
    holder = type("Default", (), {"make": staticmethod(factory), "__module__": module})
    # The answer decides what logged entries store, and whether the factory runs on a node at all.  So the scan reads
    # as much of other packages as it did in release 0.5.0.
    return not Scan(holder, ["make"], is_thorough=True, follows=followed_in_050(holder)).findings
