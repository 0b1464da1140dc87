"""Fills in new fields while a snapshot loads, with defaults from a schema.

The values come from the schema, not from the running code.  So every replica stores the same values, even for a field
or class that its code lacks.  Each object gets a separate copy, decoded from the schema's bytes.

Pydantic models need more care, since they keep three things besides their fields: the names of the fields that were
never set (UNSET), a dict of extra fields (EXTRA), and a dict of private attributes (PRIVATE).  The loader fills those
dicts only after it has created the model, so they are handled later, in `loaded`.
"""

from __future__ import annotations

import enum
from functools import cached_property
from typing import Any, NamedTuple

from raftplug.classes.evolution.additions import field_tag, promote_extra_fields
from raftplug.classes.evolution.schemas import PRIVATE_PREFIX, Defaults
from raftplug.classes.snapshots import Loader
from raftplug.classes.tracking.containers import TrackedDict
from raftplug.classes.tracking.records import Record
from raftplug.typed.shapes import EXTRA, PRIVATE, UNSET, Shape
from raftplug.typed.types import Types


class Use(enum.Enum):
    """The purpose for which a `Fills` adds defaults."""

    STORED = "they become a part of the state; the loader's `extend` adds them"
    SHOWN = "`migrate` sees them in place of stored values"
    PROVISIONAL = "only this replica's code has their fields, so they are no part of the state"


class _PrivateAttributes(NamedTuple):
    """A model that still needs the defaults of its private attributes."""

    target: Any  # The model's dict of private attributes.
    stored: Any  # The dict from the snapshot; often the same object as `target`.
    defaults: dict[str, bytes]


class Fills:
    """Adds a schema's defaults to each object that a snapshot `Loader` creates.

    Args:
        use: the purpose of the defaults.
        defaults: the encoded defaults of the fields that objects may lack.
        fields: by class, the `field_names` in the schema that the defaults come from.
        loader, subject, types: the snapshot's loader, the root object, and the declared classes.

    Attributes:
        takes_extra: whether a new field of a pydantic model takes over the value of an extra field of the same name.
    """

    def __init__(
        self, use: Use, defaults: Defaults, fields: dict[str, list[str]], loader: Loader, subject: Any, types: Types
    ) -> None:
        self._use = use
        self._defaults = defaults
        self._fields = fields
        self._loader = loader
        self._subject = subject
        self._types = types
        self.takes_extra = False
        # Pydantic models that allow extra (undeclared) fields, each with the names of its newly declared fields.
        self._with_extra: list[tuple[Record, list[str]]] = []
        self._with_private: list[_PrivateAttributes] = []

    @cached_property
    def _decoder(self) -> Loader:
        return self._loader.nested(is_whole=self._use is not Use.STORED)

    def completed(self, shape: Shape, fields: dict[str, Any], record: Record | None = None) -> dict[str, Any]:
        """Add temporary defaults to a loaded object's `fields`, and return `fields`.

        Temporary defaults are visible to the running code, but are not part of the replicated state.  The loader calls
        this after it has recorded what the object stores, so they stay out of snapshots.  With `Use.STORED`, this adds
        nothing: the loader adds such permanent defaults earlier, through `extend`.
        """
        if self._use is not Use.STORED:
            self.extend(self._types.name_of(shape.kind) or "", fields, record)
        return fields

    def extend(self, name: str, fields: dict[str, Any], record: Record | None) -> None:
        """Add the defaults that are missing from `fields`, the stored fields of an object of the class `name`.

        `record` is the object itself, or None if it is frozen.  Private attributes of pydantic models are only
        scheduled here; `loaded` adds them.
        """
        if name not in self._defaults:
            return
        defaults = self._defaults[name]
        tag = 0 if record is None else record._tag_
        missing = [field for field in defaults if field not in fields and not field.startswith(PRIVATE_PREFIX)]
        if missing and record is not None and EXTRA in fields and self.takes_extra:
            self._with_extra.append((record, missing))
        for field in missing:
            fields[field] = self._decode(defaults[field], tag, field)

        unset = set(missing) - {EXTRA, PRIVATE}
        if UNSET in self._fields[name] and unset:  # Pydantic regards a defaulted field as never set.
            fields[UNSET] = tuple(sorted(unset.union(fields.get(UNSET, ()))))

        private = {key.removeprefix("~"): body for key, body in defaults.items() if key.startswith(PRIVATE_PREFIX)}
        if private:
            stored = fields.get(PRIVATE, {})
            # Provisional attributes exist only in this replica's code, and must stay out of snapshots.  So put them in
            # a separate dict, because the stored dict is written back to snapshots.
            if self._use is Use.PROVISIONAL or PRIVATE not in fields:
                fields[PRIVATE] = TrackedDict.empty(self._tag(tag, PRIVATE))
            self._with_private.append(_PrivateAttributes(fields[PRIVATE], stored, private))

    def loaded(self) -> None:
        """After the load, handle the extra fields and private attributes of pydantic models.

        The loader fills in those dicts only after it has created a model.  An extra field whose name is now declared
        moves into the declared field, and new private attributes get their defaults.
        """
        for record, names in self._with_extra:
            promote_extra_fields(record, names)
        for target, stored, defaults in self._with_private:
            tag = getattr(target, "_tag_", None)
            added = {name: self._decode(body, tag, name) for name, body in defaults.items() if name not in stored}
            dict.update(target, {**stored, **added})
        self._with_extra = []
        self._with_private = []

    def _tag(self, holder_tag: int | None, name: str) -> int | None:
        """Return the tag that identifies the value of the new field `name` in the checksums that replicas compare.

        `holder_tag` is the tag of the containing object.  Returns None if only this replica's code has the field, so
        that checksums ignore the value.
        """
        if self._use is Use.PROVISIONAL:
            return None
        return field_tag(holder_tag, name)

    def _decode(self, body: bytes, holder_tag: int | None, name: str) -> Any:
        attributes, _ = self._decoder.part(body, self._subject, self._tag(holder_tag, name))
        (value,) = attributes.values()
        return value
