"""Tells whether the class of a proxy stands for the class that its group runs.

The two need not be the same: a caller may have a subclass, another edit, or a stub with some of the methods.  Nothing
declares that relation, so it is judged by what the classes have in common.
"""

from __future__ import annotations

import dis
import inspect
from typing import NamedTuple

from raftplug.classes.definition import definition_of


class Outline(NamedTuple):
    """What a node tells a proxy of its class.

    Attributes:
        names: of the class, and then of its bases.
        attributes: those with a value in the class body, and those that `__init__` assigns.
    """

    names: list[str]
    version: int
    methods: list[str]
    attributes: list[str]

    def is_related_to(self, other: Outline) -> bool:
        """Return whether one of two classes may be a subclass, an edit or a stub of the other."""
        if self.names[0] in other.names or other.names[0] in self.names:
            return True
        if _one_has_all(self.methods, other.methods):
            # A stub has no attributes, and only a migration can replace them all.
            have_state = self.attributes and other.attributes
            return not have_state or self.version != other.version or _overlap(self.attributes, other.attributes)
        # Unrelated classes may well share a method such as `clear`, so that alone is not enough.
        return _overlap(self.methods, other.methods) and _one_has_all(self.attributes, other.attributes)


def outline_of(kind: type) -> Outline:
    """Return the outline of a `Replicated` class, without running its `__init__`."""
    definition = definition_of(kind)
    attributes = set(definition.defaults)
    for base in kind.__mro__:
        constructor = inspect.unwrap(inspect.getattr_static(base, "__init__"))
        if inspect.isfunction(constructor):
            attributes.update(step.argval for step in dis.get_instructions(constructor) if step.opname == "STORE_ATTR")
    names = [base.__name__ for base in kind.__mro__]
    return Outline(names, definition.version, sorted(definition.arities), sorted(attributes))


def _one_has_all(first: list[str], second: list[str]) -> bool:
    return {*first} <= {*second} or {*second} <= {*first}


def _overlap(first: list[str], second: list[str]) -> bool:
    return not {*first}.isdisjoint(second)
