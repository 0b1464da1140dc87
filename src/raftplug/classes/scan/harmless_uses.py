"""Finds the places where a function names a hazardous class or function in a way that cannot run the hazard."""

from __future__ import annotations

from types import CodeType
from typing import Any

from raftplug.classes.scan import hazards
from raftplug.classes.scan.steps import Step, is_comprehension, linked


class HarmlessUses:
    """Says how the result of each step of one code object is used.  Steps are identified by their offsets.

    Args:
        code: the code.
        names: its globals.
    """

    def __init__(self, code: CodeType, names: dict[str, Any]) -> None:
        self._names = names
        steps = list(linked(code, joins_all_branches=True))
        calls = [step for step in steps if step.opname == "CALL" and step.inputs]
        own_lists = self._own_lists(code, steps)
        self._tested = _offsets(self._tested_classes(steps))
        self._called = _offsets([call.inputs[0] for call in calls])
        self._called_on_own_list = _offsets([call.inputs[0] for call in calls if _first_variable(call) in own_lists])

    def only_tests_for(self, step: Step, value: Any) -> bool:
        """Return whether `value` is a class that `isinstance`, `case` or `except` compares with, and never creates."""
        return step.offset in self._tested and isinstance(value, type)

    def calls_safely(self, step: Step, value: Any) -> bool:
        """Return whether `value` is called at once, and only a call's arguments could make it a hazard."""
        if hazards.changes_heap(value):
            return step.offset in self._called_on_own_list
        return step.offset in self._called and bool(hazards.needed_arguments(value))  # `Code` checks those.

    def _tested_classes(self, steps: list[Step]) -> list[Step]:
        tested = []
        for step in steps:
            is_isinstance = step.opname == "CALL" and len(step.inputs) == 3 and self._calls(step, "isinstance")
            if step.opname == "MATCH_CLASS":
                tested += step.inputs[-2:-1]
            elif step.opname == "CHECK_EXC_MATCH" or is_isinstance:
                tested += step.inputs[-1:]
        for step in tested:  # This also visits the parts that it adds.
            if step.opname == "BUILD_TUPLE" or (step.opname, step.argrepr) == ("BINARY_OP", "|"):
                tested += step.inputs
        return tested

    def _own_lists(self, code: CodeType, steps: list[Step]) -> set[str]:
        """Return the local variables that hold nothing but lists which this code has created.

        Such a list is not tracked until the call ends, even if the call stores it.
        """
        stores = [step for step in steps if step.opname in ("STORE_FAST", "STORE_DEREF")]
        others = {step.argval for step in stores if not self._is_new_list(step.inputs[0])}
        parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        return {step.argval for step in stores} - others - {*parameters, *code.co_freevars, *_assigned_inside(code)}

    def _is_new_list(self, step: Step) -> bool:
        if step.opname == "CALL" and step.inputs:
            return self._calls(step, "list") or self._calls(step, "sorted") or is_comprehension(step.inputs[0])
        return step.opname == "BUILD_LIST"

    def _calls(self, call: Step, builtin: str) -> bool:
        function = call.inputs[0]
        return (function.opname, function.argval) == ("LOAD_GLOBAL", builtin) and builtin not in self._names


def _assigned_inside(code: CodeType) -> set[str]:
    """Return the variables of enclosing functions that the functions nested in `code` assign."""
    assigned: set[str] = set()
    for inner in code.co_consts:
        if isinstance(inner, CodeType) and inner.co_freevars:
            steps = linked(inner, joins_all_branches=True)
            assigned |= {step.argval for step in steps if step.opname == "STORE_DEREF"} | _assigned_inside(inner)
    return assigned


def _first_variable(call: Step) -> str | None:
    """Return the variable that is a call's first argument, if it is one."""
    first = call.inputs[1] if len(call.inputs) > 1 else call
    return first.argval if "LOAD_FAST" in first.opname or first.opname == "LOAD_DEREF" else None


def _offsets(steps: list[Step]) -> set[int]:
    return {step.offset for step in steps} - {-1}
