"""Follows the sets that a call has just stored, as in `self.players = set(names)`, through the rest of that call.

A stored set gets its fixed order only when the call ends, since a local variable may still refer to it.  Until then, a
loop over `self.players` is as hazardous as a loop over `set(names)`.

Only certain cases count: the set was assigned to an attribute of `self`, on every path that leads to the loop.  A
false refusal would stop a correct program, whereas replicas notice a missed case when they compare their outcomes.
"""

from __future__ import annotations

from raftplug.classes.scan.instructions import ATTRIBUTES, NO_NEXT, Instruction
from raftplug.classes.scan.set_order import is_literal_of_integers, is_unordered

Names = frozenset[str]
"""The attributes of `self` that hold a newly stored set."""


class StoredSets:
    """Reads the instructions of one function in a thorough scan, and tells which of them produce a newly stored set.

    Attributes:
        names: the new sets at the current instruction.
    """

    def __init__(self) -> None:
        self.names: Names = frozenset()
        self._falls_through = True  # Whether the previous instruction can continue with the next one.
        self._jumps: list[tuple[int, Names]] = []  # The target of each pending forward jump, and the new sets there.
        self._at_returns: list[Names] = []

    def at_end(self) -> Names:
        """Return the attributes that hold a new set wherever the function returns."""
        return _common(self._at_returns)

    def arrive(self, instruction: Instruction) -> None:
        """Merge the paths that lead to `instruction`.  Call this before the instruction is analyzed."""
        paths = [names for target, names in self._jumps if target <= instruction.offset]
        self._jumps = [(target, names) for target, names in self._jumps if target > instruction.offset]
        self.names = _common([*paths, self.names] if self._falls_through else paths)

    def instruction(self, instruction: Instruction) -> bool:
        """Note what `instruction` stores.  Return whether its result is a new set whose order may differ."""
        self._falls_through = not instruction.opname.startswith(NO_NEXT)
        if (
            "JUMP" in instruction.opname or instruction.opname == "FOR_ITER"
        ) and instruction.argval > instruction.offset:
            self._jumps.append((instruction.argval, self.names))
        elif instruction.opname in ("RETURN_VALUE", "RETURN_CONST"):
            self._at_returns.append(self.names)
        elif instruction.opname == "STORE_ATTR" and is_self(instruction.inputs[-1]):
            self.names = (
                self.names | {instruction.argval}
                if _has_any_order(instruction.inputs[0])
                else self.names - {instruction.argval}
            )
        return instruction.opname in ATTRIBUTES and instruction.argval in self.names and is_self(instruction.inputs[0])


def is_self(instruction: Instruction) -> bool:
    """Return whether `instruction` loads the variable `self`."""
    return instruction.opname.startswith(("LOAD_FAST", "LOAD_DEREF")) and instruction.argval == "self"


def _common(paths: list[Names]) -> Names:
    return frozenset.intersection(*paths) if paths else frozenset()


def _has_any_order(value: Instruction) -> bool:
    """Return whether `value` produces a set, other than `set()`, `set(range(n))`, `{1, 2}` or `{item}`."""
    if value.opname == "CALL" and any(value.inputs[0].value is kind for kind in (set, frozenset)):
        return any(not (items.opname == "CALL" and items.inputs[0].value is range) for items in value.inputs[1:])
    has_one_item = value.opname == "BUILD_SET" and value.arg == 1
    return is_unordered(value.value) and not has_one_item and not is_literal_of_integers(value)
