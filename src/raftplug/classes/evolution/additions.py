"""Gives stored objects the fields that their classes have gained."""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import cache
from types import SimpleNamespace
from typing import Any
from zlib import crc32

from raftplug.classes.scan.scan import Scan
from raftplug.classes.tracking.containers import tracked_copy
from raftplug.classes.tracking.current import MASK, here, warn
from raftplug.classes.tracking.records import Record
from raftplug.typed.scalars import SCALARS
from raftplug.typed.shapes import EXTRA, PRIVATE, Shape, is_constant, needs_arguments, shape_of
from raftplug.typed.types import ATOMS, Types


class Additions:
    """Completes the objects of one snapshot.  A field that an object lacked under its own class stays absent.

    Args:
        types: the declared classes.
        stored: the interface in the snapshot.
        are_hidden: whether the new fields belong to a version that is not in effect; early ones are not hidden.
        is_edit: whether the class has the snapshot's version.

    Attributes:
        adds_private: whether models get their new private attributes.
        calls_factories: whether records get values from default factories that are not constant.
    """

    def __init__(self, types: Types, stored: dict[str, Any], are_hidden: bool, is_edit: bool) -> None:
        self._types, self._are_hidden, self._is_edit = types, are_hidden, is_edit
        self.adds_private = self.calls_factories = True
        self._early = early_fields(types, stored)
        self._had = {
            kind: {*stored["classes"].get(name, ()), *stored.get("private", {}).get(name, ())}.difference(
                stored.get("required", {}).get(name, ())
            )
            for name, kind in types.classes().items()
            if name in stored["classes"]
        }
        self._is_pure, self._is_deterministic = cache(is_pure), cache(_is_deterministic)
        self._private: list[tuple[Shape, Any]] = []
        self._extended: list[tuple[Record, list[str]]] = []
        self._incomplete: list[Record] = []

    def completed(self, shape: Shape, fields: dict[str, Any], record: Record | None = None) -> dict[str, Any]:
        """Add the defaults to the fields of a record, or of a frozen object."""
        had, tag = self._had.get(shape.kind, set()), 0 if record is None else record._tag_
        if lacking := self._lacks(shape, fields):
            if record is not None and shape.has_extra and self._is_edit:
                self._extended.append((record, lacking))
            accepts = self._is_pure if self.calls_factories or record is None else is_constant
            hidden = {*lacking}.difference(self._early.get(shape.kind, ())) if self._are_hidden else ()
            fields.update(self._tracked(shape.defaults(fields, had, accepts), tag, hidden))
            if record is not None and self._lacks(shape, fields):
                self._incomplete.append(record)
        if shape.has_extra and EXTRA not in fields:
            fields.update(self._tracked({EXTRA: {}}, tag))
        if shape.private and self.adds_private and not had.issuperset(shape.private):
            if PRIVATE not in fields:
                fields.update(self._tracked({PRIVATE: {}}, tag))
            self._private.append((shape, fields[PRIVATE]))
        return fields

    def loaded(self) -> None:
        """All objects are filled, and so the dicts of private attributes and extra fields."""
        for record, names in self._extended:  # After a rollback, pydantic takes a field for an extra one.
            fields = record._content_()
            record._fill_(fields | {name: dict.pop(fields[EXTRA], name) for name in names if name in fields[EXTRA]})
        self._add_private(self._is_pure)

    def clear(self) -> None:
        """Forget the objects, before those of another snapshot with the same interface."""
        self._private, self._extended, self._incomplete = [], [], []

    def has_incomplete(self) -> bool:
        """Whether `migrated` may add something."""
        return bool(self._incomplete or self._private)

    def migrated(self) -> None:
        """Within the call that ends an upgrade: add the defaults that need `logged`, unless `migrate` gave a value."""
        lacking: set[str] = set()
        for record in self._incomplete:
            shape, fields = record._shape_, record._content_()
            found = shape.defaults(fields, self._had.get(shape.kind, ()), self._is_deterministic)
            fields.update(self._tracked(found, record._tag_))
            record._fill_(fields)
            lacking.update(f"{shape.kind.__name__}.{name}" for name in self._lacks(shape, fields))
        self._add_private(self._is_deterministic)
        if lacking:
            warn("migrate left stored objects without the field %s", ", ".join(sorted(lacking)))

    def _lacks(self, shape: Shape, fields: dict[str, Any]) -> list[str]:
        return [name for name in shape.names if name not in fields and name not in self._had.get(shape.kind, ())]

    def _add_private(self, accepts: Callable[[Any], bool]) -> None:
        for shape, held in self._private:
            found = shape.private_defaults({*held, *self._had.get(shape.kind, ())}, accepts)
            dict.update(held, self._tracked(found, getattr(held, "_tag_", None)))

    def _tracked(self, values: dict[str, Any], tag: int | None, hidden: Container[str] = ()) -> dict[str, Any]:
        origin, path = divmod(tag or 0, MASK + 1)
        return {
            name: tracked_copy(each, None if name in hidden else origin << 32 | crc32(name.encode(), path), self._types)
            for name, each in values.items()
        }


def early_fields(types: Types, stored: dict[str, Any], *, lacking: bool = False) -> dict[type, frozenset[str]]:
    """The early fields in an interface by class; with `lacking`, only those that the class does not have."""
    classes = types.classes()
    return {
        classes[name]: frozenset(fields).difference(shape_of(classes[name]).names if lacking else ())
        for name, fields in stored.get("early_fields", {}).items()
        if name in classes
    }


def is_pure(factory: Any) -> bool:
    """Whether a default factory gives the same value on every replica, at any index."""
    if is_constant(factory):
        return True
    if not _is_deterministic(factory):
        return False
    outer, here.state = here.state, SimpleNamespace(at=None, random=None, log=None, subject=None)  # `logged` raises.
    try:
        one, other = factory(), factory()
    except Exception:
        return False
    finally:
        here.state = outer
    return type(one) not in (*ATOMS, *SCALARS) or bool(one == other)


def _is_deterministic(factory: Any) -> bool:
    """Whether a replicated method could call a factory, without arguments."""
    if needs_arguments(factory):
        return False
    members = {"make": staticmethod(factory), "__module__": getattr(factory, "__module__", None) or __name__}
    return not Scan(type("Default", (), members), ["make"]).thorough().findings
