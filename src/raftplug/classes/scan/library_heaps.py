"""Finds the calls of `heapq` in a library function that may change a list in the replicated state.

`heapq` bypasses change tracking, so a keyed object would lose such a change, and a failed call would keep it.  A list
that the function has created itself, as in a shortest-path search, is not part of the state.
"""

from __future__ import annotations

import inspect
from types import CodeType

from raftplug.classes.scan.hazards import changes_heap
from raftplug.classes.scan.instructions import Instruction, is_comprehension


class LibraryHeaps:
    """Follows the variables of one code object, to tell its own lists from those that it may have been given."""

    def __init__(self, code: CodeType) -> None:
        arguments = inspect.getargs(code)
        # By variable or attribute, as in "heap" or "self.heap": whether each value assigned so far was a new list.
        self._is_new = dict.fromkeys([*arguments.args, *code.co_freevars], False)
        # The variables that may lead to the caller's values, and the instructions whose results do not.
        self._given = {*self._is_new, arguments.varargs, arguments.varkw}
        self._unrelated: set[Instruction] = set()

    def may_change_state(self, instruction: Instruction) -> bool:
        """Take the next instruction, and return whether it calls `heapq` on a list that it may have been given."""
        if self._is_unrelated(instruction):
            self._unrelated.add(instruction)
        if instruction.opname in ("STORE_FAST", "STORE_DEREF"):
            self._assign(instruction.argval, instruction.inputs[0])
            self._note_holder(instruction.argval, instruction.inputs[0])
        elif instruction.opname == "STORE_ATTR":
            value, owner = instruction.inputs
            self._assign(f"{owner.text}.{instruction.argval}", value)
            self._note_holder(owner.text, value)
        elif instruction.opname == "STORE_SUBSCR":
            value, container, _ = instruction.inputs
            self._note_holder(container.text, value)
        if instruction.opname != "CALL" or len(instruction.inputs) < 2:
            return False
        function, heap, *_ = instruction.inputs
        is_own = heap.opname != "EITHER" and self._is_new.get(heap.text, False)
        return changes_heap(function.value) and not is_own and heap not in self._unrelated

    def _is_unrelated(self, instruction: Instruction) -> bool:
        """Return whether the result is computed without any parameter or free variable, except as an index."""
        if "LOAD_FAST" in instruction.opname or instruction.opname == "LOAD_DEREF":
            return instruction.argval not in self._given
        if instruction.opname == "FOR_ITER":  # It is not linked to its iterable.
            return False
        sources = instruction.inputs[:1] if instruction.opname == "BINARY_SUBSCR" else instruction.inputs
        return self._unrelated.issuperset(sources)

    def _note_holder(self, variable: str, value: Instruction) -> None:
        if value not in self._unrelated:
            self._given.add(variable)

    def _assign(self, name: str, value: Instruction) -> None:
        self._is_new[name] = self._is_new.get(name, True) and _is_new_list(value)


def _is_new_list(instruction: Instruction) -> bool:
    """Return whether an instruction yields a list display, a comprehension, or the result of `list` or `sorted`."""
    if instruction.opname == "CALL" and instruction.inputs:
        function = instruction.inputs[0]
        return function.value is list or function.value is sorted or is_comprehension(function)
    return instruction.opname == "BUILD_LIST"
