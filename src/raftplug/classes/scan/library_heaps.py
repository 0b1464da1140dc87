"""Finds the calls of `heapq` in a library function that may change a list in the replicated state.

`heapq` bypasses change tracking, so a keyed object would lose such a change, and a failed call would keep it.  A list
that the function has created itself, as in a shortest-path search, is not part of the state.
"""

from __future__ import annotations

import inspect
from types import CodeType

from raftplug.classes.scan.hazards import changes_heap
from raftplug.classes.scan.steps import Step, is_comprehension


class LibraryHeaps:
    """Follows the variables of one code object, to tell its own lists from those that it may have been given."""

    def __init__(self, code: CodeType) -> None:
        arguments = inspect.getargs(code)
        # By variable or attribute, as in "heap" or "self.heap": whether each value assigned so far was a new list.
        self._is_new = dict.fromkeys([*arguments.args, *code.co_freevars], False)
        # The variables that may lead to the caller's values, and the steps whose results do not.
        self._given = {*self._is_new, arguments.varargs, arguments.varkw}
        self._unrelated: set[Step] = set()

    def may_change_state(self, step: Step) -> bool:
        """Take the code's next step, and return whether it calls `heapq` on a list that it may have been given."""
        if self._is_unrelated(step):
            self._unrelated.add(step)
        if step.opname in ("STORE_FAST", "STORE_DEREF"):
            self._assign(step.argval, step.inputs[0])
            self._note_holder(step.argval, step.inputs[0])
        elif step.opname == "STORE_ATTR":
            value, owner = step.inputs
            self._assign(f"{owner.text}.{step.argval}", value)
            self._note_holder(owner.text, value)
        elif step.opname == "STORE_SUBSCR":
            value, container, _ = step.inputs
            self._note_holder(container.text, value)
        if step.opname != "CALL" or len(step.inputs) < 2:
            return False
        function, heap, *_ = step.inputs
        is_own = heap.opname != "EITHER" and self._is_new.get(heap.text, False)
        return changes_heap(function.value) and not is_own and heap not in self._unrelated

    def _is_unrelated(self, step: Step) -> bool:
        """Return whether a step's result is computed without any parameter or free variable, except as an index."""
        if "LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF":
            return step.argval not in self._given
        if step.opname == "FOR_ITER":  # It is not linked to its iterable.
            return False
        sources = step.inputs[:1] if step.opname == "BINARY_SUBSCR" else step.inputs
        return self._unrelated.issuperset(sources)

    def _note_holder(self, variable: str, value: Step) -> None:
        if value not in self._unrelated:
            self._given.add(variable)

    def _assign(self, name: str, value: Step) -> None:
        self._is_new[name] = self._is_new.get(name, True) and _is_new_list(value)


def _is_new_list(step: Step) -> bool:
    """Return whether a step yields a list display, a comprehension, or the result of `list` or `sorted`."""
    if step.opname == "CALL" and step.inputs:
        function = step.inputs[0]
        return function.value is list or function.value is sorted or is_comprehension(function)
    return step.opname == "BUILD_LIST"
