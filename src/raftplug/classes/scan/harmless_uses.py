"""Finds the places where a function names a hazardous class or function in a way that cannot run the hazard."""

from __future__ import annotations

from types import CodeType
from typing import Any

from raftplug.classes.scan import hazards
from raftplug.classes.scan.instructions import Instruction, is_comprehension, linked


class HarmlessUses:
    """Says how the result of each instruction of one code object is used.  Offsets identify instructions.

    Args:
        code: the code.
        names: its globals.
    """

    def __init__(self, code: CodeType, names: dict[str, Any]) -> None:
        self._names = names
        instructions = list(linked(code, joins_all_branches=True))
        calls = [instruction for instruction in instructions if instruction.opname == "CALL" and instruction.inputs]
        own_lists = self._own_lists(code, instructions)
        self._tested = _offsets(self._tested_classes(instructions))
        self._called = _offsets([call.inputs[0] for call in calls])
        self._called_on_own_list = _offsets([call.inputs[0] for call in calls if _first_variable(call) in own_lists])

    def only_tests_for(self, instruction: Instruction, value: Any) -> bool:
        """Return whether `value` is a class that `isinstance`, `case` or `except` compares with, and never creates."""
        return instruction.offset in self._tested and isinstance(value, type)

    def calls_safely(self, instruction: Instruction, value: Any) -> bool:
        """Return whether `value` is called at once, and only a call's arguments could make it a hazard."""
        if hazards.changes_heap(value):
            return instruction.offset in self._called_on_own_list
        return instruction.offset in self._called and bool(hazards.needed_arguments(value))  # `Code` checks those.

    def _tested_classes(self, instructions: list[Instruction]) -> list[Instruction]:
        tested = []
        for instruction in instructions:
            is_isinstance = (
                instruction.opname == "CALL" and len(instruction.inputs) == 3 and self._calls(instruction, "isinstance")
            )
            if instruction.opname == "MATCH_CLASS":
                tested += instruction.inputs[-2:-1]
            elif instruction.opname == "CHECK_EXC_MATCH" or is_isinstance:
                tested += instruction.inputs[-1:]
        for instruction in tested:  # This also visits the parts that it adds.
            if instruction.opname == "BUILD_TUPLE" or (instruction.opname, instruction.argrepr) == ("BINARY_OP", "|"):
                tested += instruction.inputs
        return tested

    def _own_lists(self, code: CodeType, instructions: list[Instruction]) -> set[str]:
        """Return the local variables that hold nothing but lists which this code has created.

        Such a list is not tracked until the call ends, even if the call stores it.
        """
        stores = [instruction for instruction in instructions if instruction.opname in ("STORE_FAST", "STORE_DEREF")]
        others = {instruction.argval for instruction in stores if not self._is_new_list(instruction.inputs[0])}
        parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        return (
            {instruction.argval for instruction in stores}
            - others
            - {*parameters, *code.co_freevars, *_assigned_inside(code)}
        )

    def _is_new_list(self, instruction: Instruction) -> bool:
        if instruction.opname == "CALL" and instruction.inputs:
            return (
                self._calls(instruction, "list")
                or self._calls(instruction, "sorted")
                or is_comprehension(instruction.inputs[0])
            )
        return instruction.opname == "BUILD_LIST"

    def _calls(self, call: Instruction, builtin: str) -> bool:
        function = call.inputs[0]
        return (function.opname, function.argval) == ("LOAD_GLOBAL", builtin) and builtin not in self._names


def _assigned_inside(code: CodeType) -> set[str]:
    """Return the variables of enclosing functions that the functions nested in `code` assign."""
    assigned: set[str] = set()
    for inner in code.co_consts:
        if isinstance(inner, CodeType) and inner.co_freevars:
            instructions = linked(inner, joins_all_branches=True)
            assigned |= {
                instruction.argval for instruction in instructions if instruction.opname == "STORE_DEREF"
            } | _assigned_inside(inner)
    return assigned


def _first_variable(call: Instruction) -> str | None:
    """Return the variable that is a call's first argument, if it is one."""
    first = call.inputs[1] if len(call.inputs) > 1 else call
    return first.argval if "LOAD_FAST" in first.opname or first.opname == "LOAD_DEREF" else None


def _offsets(instructions: list[Instruction]) -> set[int]:
    return {instruction.offset for instruction in instructions} - {-1}
