"""Finds the places in a function where the order of a built-in set, which differs between processes, is used."""

from __future__ import annotations

import dis
import inspect
from types import CodeType
from typing import Any, Final

SET: Final = object()
"""In place of a value: a set that the code has built."""

Start = tuple[int, Any]
"""Line and column of an expression.  A call, an attribute and an operation start where their first part does."""

_FUNCTIONS: Final[dict[Any, str]] = {
    **dict.fromkeys((set, frozenset), "set"),
    **dict.fromkeys((list, tuple, enumerate, iter), "ordered"),
    **dict.fromkeys((sorted, len, sum, min, max, any, all), "orderless"),
}
_METHODS: Final = {"join": "ordered", "fromkeys": "ordered", "keys": "view", "items": "view"}
_OPERATIONS: Final = frozenset({"union", "intersection", "difference", "symmetric_difference", "copy"})
_ATTRIBUTES: Final = ("LOAD_ATTR", "LOAD_METHOD")


class SetOrder:
    """Follows the instructions of one code object.

    Attributes:
        uses: where the order of a set is used.
    """

    def __init__(self) -> None:
        self.uses: list[Start] = []
        self._roles: dict[Start, str] = {}  # What the expression that starts there is, or calls.

    def step(self, step: dis.Instruction, start: Start, before: Any, after: Any) -> bool:
        """Take an instruction with the values on top of the stack around it; returns whether it builds a set."""
        name, role, was_set = step.opname, self._roles.get(start), _is_unordered(before)
        is_call = name.startswith("CALL") and "INTRINSIC" not in name
        if isinstance(step.argval, CodeType) and step.argval.co_name == "<setcomp>":
            self._roles[start] = "set"
        elif (isinstance(after, type) or inspect.isbuiltin(after)) and after in _FUNCTIONS:
            self._roles[start] = _FUNCTIONS[after]
        elif _is_unordered(after):
            self._roles[start] = "set"
        elif name in _ATTRIBUTES:
            self._roles[start] = "set" if was_set and step.argval in _OPERATIONS else _METHODS.get(step.argval, "")
        if (name == "BUILD_SET" and not step.arg) or (is_call and role in ("set", "orderless")):
            self.uses = [each for each in self.uses if each < start]  # They are within this expression.
        is_ordered_call = is_call and role == "ordered" and step.arg == 1
        is_pop = name in _ATTRIBUTES and step.argval == "pop"
        if was_set and start[1] is not None and (name in ("GET_ITER", "LIST_EXTEND") or is_ordered_call or is_pop):
            self.uses.append(start)
        is_operation = name == "BINARY_OP" and step.argrepr in ("|", "&", "-", "^") and role in ("set", "view")
        if is_operation or (is_call and role == "set") or name in ("BUILD_SET", "SET_UPDATE"):
            self._roles[start] = "set"
            return True
        return False


def _is_unordered(value: Any) -> bool:
    """The hashes of integers are the same in every process."""
    return value is SET or (type(value) in (set, frozenset) and any(type(each) is not int for each in value))
