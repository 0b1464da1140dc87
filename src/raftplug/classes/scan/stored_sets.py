"""Follows the sets that a call has just stored, as in `self.players = set(names)`, through the rest of that call.

A stored set gets its fixed order only when the call ends, since a local variable may still refer to it.  Until then, a
loop over `self.players` is as hazardous as a loop over `set(names)`.

A *place* names where a set is stored.  It is an attribute's name, whichever object has that attribute, with "[]"
appended for each subscript.  So `self.teams[color]` has the place "teams[]".
"""

from __future__ import annotations

from typing import Final

from raftplug.classes.scan.set_order import is_unordered
from raftplug.classes.scan.steps import ATTRIBUTES, Step
from raftplug.typed.kinds import has_fields
from raftplug.typed.shapes import shape_of

_MANY: Final = 2  # A set with fewer items has only one order.
_LOOKUPS: Final = ("get", "setdefault")
_BULK_ADDITIONS: Final = ("update", "symmetric_difference_update")

Sizes = dict[str, int]
"""For each place that holds a new set: how many items the set may have, up to `_MANY`."""


class StoredSets:
    """Reads the steps of one function in a thorough scan, and tells which of them produce a newly stored set.

    Args:
        sizes: the new sets so far.  The callers and callees of the function share and update this dict.
    """

    def __init__(self, sizes: Sizes) -> None:
        self.sizes = sizes
        self._aliases: dict[str, str | None] = {}  # The place that each local variable refers to.
        self._may_loop = False
        self._looped_over: str | None = None  # The place of the items, if the latest loop is over a dict's values.

    def step(self, step: Step) -> bool:
        """Note what `step` stores or adds.  Return whether its result is a new set whose order may differ."""
        operands = step.inputs
        self._may_loop |= step.opname == "FOR_ITER"
        if step.opname == "GET_ITER" and operands:
            is_of_values = _method_of(operands[0]) == "values"
            self._looped_over = self._item_of(operands[0].inputs[0].inputs[0]) if is_of_values else None
        if step.opname in ("STORE_FAST", "STORE_DEREF") and operands:
            self._aliases[step.argval] = self._place(operands[0])
            return False
        if step.opname == "STORE_ATTR" and operands:
            self._assign(step.argval, operands[0], replaces=True)
            return False
        if step.opname == "STORE_SUBSCR" and len(operands) == 3:
            self._assign(self._item_of(operands[1]), operands[0])
        elif step.opname == "BINARY_OP" and step.argrepr in ("|=", "^="):
            self._grow(operands[0], _MANY)
        elif step.opname == "CALL" and operands:
            self._call(step, operands[0], operands[1:])
        return self.sizes.get(self._place(step) or "", 0) >= _MANY

    def _call(self, call: Step, callee: Step, arguments: list[Step]) -> None:
        method = _method_of(call)
        if isinstance(callee.value, type) and has_fields(callee.value):  # A constructor, which fills the fields.
            names = [*shape_of(callee.value).names[: len(arguments) - len(call.keywords)], *call.keywords]
            for name, argument in zip(names, arguments, strict=False):
                self._assign(name, argument)
        elif method in ("setdefault", "append") and arguments:
            self._assign(self._item_of(callee.inputs[0]), arguments[-1])
        elif method == "add":
            self._grow(callee.inputs[0], _MANY if self._may_loop else 1)
        elif method in _BULK_ADDITIONS:
            self._grow(callee.inputs[0], _MANY)

    def _assign(self, place: str | None, value: Step, replaces: bool = False) -> None:
        """Note that `value` is stored at `place`.  With `replaces`, what the place held before is gone."""
        if place is None:
            return
        if value.opname == "CALL" and len(value.inputs) == 1 and value.inputs[0].value is set:
            self.sizes[place] = 0 if replaces else self.sizes.get(place, 0)
        elif is_unordered(value.value):
            self.sizes[place] = _MANY
        elif replaces and value.opname != "BINARY_OP":  # `self.names |= more` stores the same set again.
            self.sizes.pop(place, None)

    def _grow(self, target: Step, count: int) -> None:
        if (place := self._place(target)) in self.sizes:
            self.sizes[place] = min(_MANY, self.sizes[place] + count)

    def _place(self, step: Step) -> str | None:
        """Return the place that `step` reads, or None if it reads no attribute and no item of one."""
        if step.opname in ATTRIBUTES:
            return str(step.argval)
        if step.opname.startswith(("LOAD_FAST", "LOAD_DEREF")):
            return self._aliases.get(step.argval)
        if step.opname == "BINARY_SUBSCR" and step.inputs:
            return self._item_of(step.inputs[0])
        if step.opname == "FOR_ITER":
            return self._looped_over
        if _method_of(step) in _LOOKUPS:
            return self._item_of(step.inputs[0].inputs[0])
        return None

    def _item_of(self, container: Step) -> str | None:
        place = self._place(container)
        return place and f"{place}[]"


def _method_of(step: Step) -> str | None:
    """If `step` calls a method, return the method's name."""
    is_method_call = step.opname == "CALL" and step.inputs and step.inputs[0].opname in ATTRIBUTES
    return step.inputs[0].argval if is_method_call else None
