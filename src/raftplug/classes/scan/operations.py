"""Names the operations in a function's bytecode, and lists those that round a `Decimal` by the current context.

The types of the operands are unknown, so a division of two floats counts too.
"""

from __future__ import annotations

from typing import Final

from raftplug.classes.scan.instructions import ATTRIBUTES, Instruction

# For each method that takes a rounding mode, the number of arguments that precede it.
_BEFORE_MODE: Final = {"quantize": 1, "to_integral": 0, "to_integral_value": 0, "to_integral_exact": 0}

ROUNDING: Final = frozenset({"/", "**", "pow", "round", "format", "sqrt", "exp", "ln", "log10", *_BEFORE_MODE})
"""The operations that round ordinary amounts at any precision."""
ARITHMETIC: Final = ROUNDING | {"+", "-", "*", "%", "sum", "prod", "abs", "fma", "normalize"}
"""The operations that round them at a low precision."""


def operation_of(instruction: Instruction) -> str | None:
    """Return an instruction's operator, or the name of what it calls.  None if the call chooses a rounding mode."""
    if instruction.opname == "BINARY_OP":
        return instruction.argrepr.removesuffix("=")
    if (
        instruction.opname == "FORMAT_VALUE" and len(instruction.inputs) == 2
    ):  # The second operand is a format such as ".2f".
        return "format"
    if (
        instruction.opname != "CALL"
        or not instruction.inputs
        or instruction.inputs[0].opname not in (*ATTRIBUTES, "LOAD_GLOBAL")
    ):
        return None
    function, *arguments = instruction.inputs
    name: str = function.argval
    positional = len(arguments) - len(instruction.keywords)
    has_mode = name in _BEFORE_MODE and ("rounding" in instruction.keywords or positional > _BEFORE_MODE[name])
    return None if has_mode else name
