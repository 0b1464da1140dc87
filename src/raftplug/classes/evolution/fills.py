"""`Fills`: gives the objects of a load the defaults of a `ClassShape`, also for fields that this code lacks."""

from __future__ import annotations

import enum
from functools import cached_property
from typing import Any
from zlib import crc32

from raftplug.classes.evolution.shapes import Defaults
from raftplug.classes.snapshots import Loader
from raftplug.classes.tracking.containers import TrackedDict
from raftplug.classes.tracking.current import MASK
from raftplug.classes.tracking.records import Record
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET, Shape
from raftplug.typed.types import Types


class Use(enum.Enum):
    """What the defaults are for."""

    STORED = "they become a part of the state; the loader's `extend` adds them"
    SHOWN = "`migrate` sees them in place of stored values"
    PROVISIONAL = "they are no part of the state"


class Fills:
    """A completer of a `Loader`.

    Args:
        use: of the defaults.
        defaults: for the fields that objects may lack.
        fields: the `field_names` of their shape.
        loader, subject, types: those of the load.

    Attributes:
        takes_extra: whether a new field of a model takes the value of an extra one with its name.
    """

    def __init__(
        self, use: Use, defaults: Defaults, fields: dict[str, list[str]], loader: Loader, subject: Any, types: Types
    ) -> None:
        self._defaults, self._fields, self._loader, self._subject = defaults, fields, loader, subject
        self._types, self._use, self.takes_extra = types, use, False
        self._extended: list[tuple[Record, list[str]]] = []
        self._private: list[tuple[Any, Any, dict[str, bytes]]] = []  # A model's dict, the stored one, and the defaults.

    @cached_property
    def _decoder(self) -> Loader:
        return self._loader.nested(is_whole=self._use is not Use.STORED)

    def completed(self, shape: Shape, fields: dict[str, Any], record: Record | None = None) -> dict[str, Any]:
        if self._use is not Use.STORED:
            self.extend(self._types.name_of(shape.kind) or "", fields, record)
        return fields

    def extend(self, name: str, fields: dict[str, Any], record: Record | None) -> None:
        """Add the defaults to the fields of an object whose class has this name."""
        if name not in self._defaults:
            return
        defaults, tag = self._defaults[name], 0 if record is None else record._tag_
        private = {key[1:]: body for key, body in defaults.items() if key.startswith("~_")}
        lacking = [key for key in defaults if key not in fields and not key.startswith("~_")]
        if lacking and record is not None and EXTRA in fields and self.takes_extra:
            self._extended.append((record, lacking))
        fields.update({key: self._value(defaults[key], tag, key) for key in lacking})
        if UNSET in self._fields[name] and (unset := {*lacking} - {EXTRA, PRIVATE}):
            fields[UNSET] = tuple(sorted(unset.union(fields.get(UNSET, ()))))
        if private:
            stored = fields.get(PRIVATE, {})
            if self._use is Use.PROVISIONAL or PRIVATE not in fields:
                fields[PRIVATE] = TrackedDict.empty(self._tag(tag, PRIVATE))
            self._private.append((fields[PRIVATE], stored, private))

    def loaded(self) -> None:
        """All objects are filled, and so the dicts of private attributes and extra fields."""
        for record, names in self._extended:  # After a rollback, pydantic takes a field for an extra one.
            fields = record._content_()
            record._fill_(fields | {name: dict.pop(fields[EXTRA], name) for name in names if name in fields[EXTRA]})
        for held, stored, defaults in self._private:
            tag = getattr(held, "_tag_", None)
            added = {key: self._value(body, tag, key) for key, body in defaults.items() if key not in stored}
            dict.update(held, {**stored, **added})
        self._extended, self._private = [], []

    def _tag(self, holder: int | None, name: str) -> int | None:
        origin, path = divmod(holder or 0, MASK + 1)
        return None if self._use is Use.PROVISIONAL else origin << 32 | crc32(name.encode(), path)

    def _value(self, body: bytes, holder: int | None, name: str) -> Any:
        (value,) = self._decoder.part(body, self._subject, self._tag(holder, name))[0].values()
        return value
