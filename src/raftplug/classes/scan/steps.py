"""The instructions of a code object: as compiled, or linked to their operands and alike on every Python."""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from types import CodeType
from typing import Any, Final

UNKNOWN: Final = object()
ATTRIBUTES: Final = ("LOAD_ATTR", "LOAD_METHOD")
ELEMENTS: Final = ("LIST_APPEND", "SET_ADD", "MAP_ADD")
COMPREHENSIONS: Final = ("<genexpr>", "<listcomp>", "<setcomp>", "<dictcomp>")

Start = tuple[int, Any]
"""Identifies and orders expressions.  A call, an attribute and an operation start where their first part does."""

_SKIPPED: Final = frozenset({"PUSH_NULL", "PRECALL", "EXTENDED_ARG", "NOP", "COPY", "POP_TOP", "NOT_TAKEN"})
_RENAMED: Final = {
    **dict.fromkeys(("LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT"), "LOAD_CONST"),
    **dict.fromkeys(("FORMAT_SIMPLE", "FORMAT_WITH_SPEC", "CONVERT_VALUE"), "FORMAT_VALUE"),
    "GET_YIELD_FROM_ITER": "GET_ITER",
    "CALL_KW": "CALL",
    "BINARY_SLICE": "BINARY_SUBSCR",
}
_NO_RESULT: Final = re.compile(
    r"STORE_|DELETE_|POP_|JUMP|RETURN_CONST|RAISE|RERAISE|END_FOR|RESUME|NOP|NOT_TAKEN|EXTENDED_ARG|KW_NAMES|PRECALL"
    r"|MAKE_CELL|COPY_FREE|.*_(APPEND|ADD|EXTEND|UPDATE|MERGE)$"
)
_ONE_OPERAND: Final = (*ATTRIBUTES, "GET_ITER", "UNPACK_SEQUENCE", "UNPACK_EX", "LOAD_SPECIAL", "RETURN_VALUE")
_NO_NEXT: Final = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE")
_FIRST_PART: Final = {  # Its position among the operands.
    **dict.fromkeys((*ATTRIBUTES, "CALL", "CALL_FUNCTION_EX", "BINARY_OP", "BINARY_SUBSCR", "GET_ITER"), 0),
    **dict.fromkeys(("DELETE_SUBSCR", "DELETE_ATTR"), 0),
    **dict.fromkeys(("STORE_SUBSCR", "STORE_SLICE", "STORE_ATTR"), 1),
    **dict.fromkeys(("MAKE_FUNCTION", "SET_FUNCTION_ATTRIBUTE"), -1),
}


@dataclass(slots=True, eq=False)
class Step:
    """An instruction, with the fields of `dis.Instruction`.

    Attributes:
        inputs: if linked, the steps that made its operands.  Those of a call are the function and the arguments.
        keywords: the names of a call's last arguments.
        value, text: its result and the name of that, as far as the reader knows them.
    """

    opname: str
    line: int
    start: Start
    arg: Any = None
    argval: Any = None
    argrepr: str = ""
    inputs: list[Step] = field(default_factory=list)
    keywords: tuple[str, ...] = ()
    value: Any = UNKNOWN
    text: str = ""


def compiled(code: CodeType) -> Iterator[Step]:
    """The instructions as this Python has them.  Expressions start at their line and column."""
    line = code.co_firstlineno
    for each in dis.get_instructions(code):
        if each.opname not in _SKIPPED:
            line = (each.positions and each.positions.lineno) or line
            start = line, each.positions.col_offset if each.positions else None
            yield Step(each.opname, line, start, each.arg, each.argval, each.argrepr)


def linked(code: CodeType) -> Iterator[Step]:
    """The instructions with their operands.  Where branches leave different values, a step `EITHER` has both."""
    stack: list[Step] = []
    jumps: dict[int, list[Step]] = {}
    keywords: tuple[str, ...] = ()
    for each, step, effect in _unoptimized(code):
        name, nothing = step.opname, Step("NOP", step.line, step.start)
        others = jumps.pop(each.offset, [])
        stack[:0] = others[: max(0, len(others) - len(stack))]
        if others and others[-1] is not stack[-1]:
            stack[-1] = replace(nothing, opname="EITHER", start=stack[-1].start, inputs=[others[-1], stack[-1]])
            yield stack[-1]
        if each.opcode in dis.hasjrel:
            change = dis.stack_effect(each.opcode, each.arg, jump=True)
            jumps.setdefault(each.argval, stack[:change] if change < 0 else stack + [nothing] * change)
        count = step.arg if name in ("COPY", "SWAP") else _operands(name, effect)
        stack[:0] = [nothing] * (count - len(stack))  # An exception handler begins with unknown values.
        if name == "COPY":
            stack.append(stack[-count])
        elif name == "SWAP":
            stack[-1], stack[-count] = stack[-count], stack[-1]
        elif name == "KW_NAMES":
            keywords = code.co_consts[step.arg]
        else:
            operands = [stack.pop() for _ in range(count)][::-1]
            step.inputs = [one for one in operands if one.opname != "PUSH_NULL"]
            if name == "CALL":
                step.keywords, keywords = step.inputs.pop().argval if each.opname == "CALL_KW" else keywords, ()
                if not step.arg and len(step.inputs) == 2 and _is_comprehension(step.inputs[0]):
                    yield replace(step.inputs[1], opname="GET_ITER", argval=None, inputs=step.inputs[1:])
            if name in _FIRST_PART and len(step.inputs) > max(0, _FIRST_PART[name]):
                step.start = step.inputs[_FIRST_PART[name]].start
            elif name in ELEMENTS and 1 < step.arg <= len(stack):  # A comprehension starts with its first iterable.
                step.start = stack[-step.arg].start = min(one.start for one in stack[-step.arg :])
            elif name == "SET_UPDATE" and stack:
                stack[-1].inputs += step.inputs
            further = replace(nothing, opname="PUSH_NULL") if name.startswith("LOAD") else nothing
            results = [step, *[further] * (count + effect)][: count + effect]
            stack += results[::-1] if name == "LOAD_GLOBAL" and sys.version_info < (3, 13) else results
            if name not in _SKIPPED:
                yield step
        if name.startswith(_NO_NEXT):
            stack = []
    yield Step("NOP", 0, (0, 0))


def _operands(name: str, effect: int) -> int:
    if name == "LOAD_SUPER_ATTR":
        return 3
    return 1 if name in _ONE_OPERAND else max(0, (not _NO_RESULT.match(name)) - effect)


def _is_comprehension(step: Step) -> bool:
    while "FUNCTION" in step.opname and step.inputs:
        step = step.inputs[-1]
    return isinstance(step.argval, CodeType) and step.argval.co_name in COMPREHENSIONS


def _unoptimized(code: CodeType) -> Iterator[tuple[dis.Instruction, Step, int]]:
    """Each step with its effect on the stack.  Fused instructions are split, and inlined built-ins left out."""
    line, resume = code.co_firstlineno, 0
    found = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG" or each.is_jump_target]
    for number, each in enumerate(found):
        match found[number : number + 4]:
            case _ if each.offset < resume:
                continue
            case [_, builtin, _, jump] if (
                each.opname == "COPY" and builtin.opname == "LOAD_COMMON_CONSTANT" and jump.opcode in dis.hasjrel
            ) and each.positions == builtin.positions == found[number - 1].positions:
                resume = jump.argval  # The ordinary call, such as `any(… for …)`, follows there.
                continue
        line = (each.positions and each.positions.lineno) or line
        if len(fused := re.findall("(?:LOAD|STORE)_FAST", each.opname)) == 2:
            for part, name in enumerate(fused):
                yield each, Step(name, line, (number, part), argval=each.argval[part]), 1 if "LOAD" in name else -1
            continue
        name = "BINARY_SUBSCR" if (each.opname, each.argrepr) == ("BINARY_OP", "[]") else each.opname
        effect = dis.stack_effect(each.opcode, each.arg, jump=False)
        if sys.version_info < (3, 12) and name in ("PRECALL", "CALL"):
            effect = 0 if name == "PRECALL" else -1 - each.argval
        yield each, Step(_RENAMED.get(name, name), line, (number, 0), each.arg, each.argval, each.argrepr), effect
