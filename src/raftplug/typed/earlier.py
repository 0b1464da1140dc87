"""Decodes values that were kept since before an edit of their classes."""

from __future__ import annotations

from functools import cache
from types import SimpleNamespace
from typing import Any

from raftplug.errors import InvalidTransition
from raftplug.typed.shapes import EXTRA, needs_arguments, shape_of
from raftplug.typed.types import Known, Types


class _Completing(Types):
    """Gives an object the fields that its class has gained, also those of any default factory."""

    def _decode_object(self, name: str, plain: dict[str, Any], known: Known | None) -> Any:
        if name in self.classes():
            factories = shape_of(self.declared(name)).factories
            new = [key for key, each in factories.items() if key not in plain and not needs_arguments(each)]
            plain = plain | {key: self.encode(factories[key]()) for key in new if key not in plain.get(EXTRA, ())}
        return super()._decode_object(name, plain, known)


class _Substituting(_Completing):
    """An object that no class can hold becomes a namespace with its fields, and such a member of an Enum its name."""

    def _decode_tagged(self, tag: str, body: Any, known: Known | None) -> Any:
        try:
            value = super()._decode_tagged(tag, body, known)
            if tag != "~object" or not self._is_renamed(type(value), body[1]):
                return value
        except (InvalidTransition, LookupError):
            if tag not in ("~object", "~enum"):
                raise
        if tag == "~enum":
            return body[1]
        fields = {**body[1], **(body[1].get(EXTRA) or {})}
        return _namespace(body[0])(**{key: self.decode(each) for key, each in fields.items() if key[0] != "~"})

    def _is_renamed(self, kind: type, fields: dict[str, Any]) -> bool:
        """Whether a class needs a field that an object lacks, and lacks one that it has."""
        if not self.name_of(kind):
            return False
        shape, names = shape_of(kind), {key for key in fields if key[0] != "~"}
        return bool(names.difference(shape.names) and {*shape.required} - names)


@cache
def _namespace(name: str) -> type:
    return type(name, (SimpleNamespace,), {"__hash__": lambda self: hash(name)})  # It may be in a set.


def tolerant(types: Types, *, substitutes: bool) -> Types:
    """Return a copy of `types` that completes objects, and with `substitutes` never fails for a class or a field."""
    types.classes()
    copy = object.__new__(_Substituting if substitutes else _Completing)
    vars(copy).update(vars(types))
    return copy
