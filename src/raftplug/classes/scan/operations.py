"""Names the operations in a function's bytecode, and lists those that round a `Decimal` by the current context.

The types of the operands are unknown, so a division of two floats counts too.
"""

from __future__ import annotations

from typing import Final

from raftplug.classes.scan.steps import ATTRIBUTES, Step

# For each method that takes a rounding mode, the number of arguments that precede it.
_BEFORE_MODE: Final = {"quantize": 1, "to_integral": 0, "to_integral_value": 0, "to_integral_exact": 0}

ROUNDING: Final = frozenset({"/", "**", "pow", "round", "format", "sqrt", "exp", "ln", "log10", *_BEFORE_MODE})
"""The operations that round ordinary amounts at any precision."""
ARITHMETIC: Final = ROUNDING | {"+", "-", "*", "%", "sum", "prod", "abs", "fma", "normalize"}
"""The operations that round them at a low precision."""


def operation_of(step: Step) -> str | None:
    """Return a step's operator, or the name of what it calls.  Return None if the call chooses a rounding mode."""
    if step.opname == "BINARY_OP":
        return step.argrepr.removesuffix("=")
    if step.opname == "FORMAT_VALUE" and len(step.inputs) == 2:  # The second operand is a format such as ".2f".
        return "format"
    if step.opname != "CALL" or not step.inputs or step.inputs[0].opname not in (*ATTRIBUTES, "LOAD_GLOBAL"):
        return None
    function, *arguments = step.inputs
    name: str = function.argval
    positional = len(arguments) - len(step.keywords)
    has_mode = name in _BEFORE_MODE and ("rounding" in step.keywords or positional > _BEFORE_MODE[name])
    return None if has_mode else name
