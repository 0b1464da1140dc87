"""`Steps`: the shapes and upgrades that a group of keyed objects has logged, and on which its rows catch up."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftplug.classes.evolution.history import plain_attributes
from raftplug.classes.evolution.lineage import identities
from raftplug.classes.evolution.shapes import ClassShape, Interface

_COMMON: Final = ("writes", "reads", "classes", "required", "private", "fields", "shape", "usage")


class Step(NamedTuple):
    """An entry that changes every object.

    Attributes:
        shape, time_us: those of the entry.
        upgrade: if a version took effect there, the arguments of `KeyedMachine._migrate`.
    """

    shape: ClassShape
    time_us: int
    upgrade: list[Any] | None = None


class Steps:
    """A row's edition has the number of the steps that it has had.  A sweep takes all rows past them.

    Args:
        plain: the result of that method.

    Attributes:
        count: of all steps so far; 0 before the group's first shape.
        swept: `count` at the beginning of the present sweep.
        shape: the last one, which may have needed no step.
        common: the parts of the interface that are equal for all objects.
        base: the edition and the body of a new object, without what a later version adds.
        failed: the key of the object whose failed migration is reported.
        again_us: until this time a sweep tries only that object.
    """

    count: int
    swept: int
    shape: ClassShape | None
    common: Interface
    base: list[Any]
    failed: str | None
    again_us: int

    def __init__(self, plain: list[Any] | None = None) -> None:
        self.restore(plain or [0, 0, None, {}, [], [], None, 0])

    def restore(self, plain: list[Any]) -> None:
        self.count, self.swept, shape, self.common, self.base, pending, self.failed, self.again_us = plain
        self.shape = shape and ClassShape(*shape)
        self._pending = [Step(ClassShape(*each[0]), *each[1:]) for each in pending]

    def plain(self) -> list[Any]:
        pending = [[[*each.shape], *each[1:]] for each in self._pending]
        shape = self.shape and [*self.shape]
        return [self.count, self.swept, shape, self.common, self.base, pending, self.failed, self.again_us]

    def changes_objects(self, shape: ClassShape) -> bool:
        """Whether a shape needs a step.  New initial values, defaults, methods, classes and Enum members need none."""
        if self.shape is None:
            return True
        old, new = self.shape.interface, shape.interface
        had = self.common["fields"]
        plain = plain_attributes(new)
        if any(plain.get(name, names) != names for name, names in plain_attributes(old).items()):
            return True  # Each object's history must record the edit.
        return (
            (self.shape.version, {*old["given"]}, identities(old)) != (shape.version, {*new["given"]}, identities(new))
            or any({*had[name]} != {*each} for name, each in new["fields"].items() if name in had)
            or any(each != new["required"].get(name) for name, each in old["required"].items() if name in new["fields"])
        )

    def describe(self, shape: ClassShape, interface: Interface) -> None:
        """Note the last shape, and the interface that a new object has with it."""
        self.shape, self.common = shape, {key: interface[key] for key in _COMMON if key in interface}

    def add(self, step: Step) -> None:
        self._pending.append(step)
        self.count, self.again_us = self.count + 1, 0

    def passed(self) -> int:
        """Return the number of steps that every row has had."""
        return self.count - len(self._pending)

    def after(self, count: int) -> list[Step]:
        """Return the steps that a row with this number has not had."""
        return self._pending[max(0, count - self.passed()) :]

    def end_sweep(self) -> bool:
        """Forget the steps that all rows have had, and return whether others are left."""
        self._pending = self.after(self.swept)
        return bool(self._pending)

    def has_upgrades(self) -> bool:
        return any(each.upgrade for each in self._pending)
