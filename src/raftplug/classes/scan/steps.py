"""Turns a code object into the instructions, here called *steps*, that the scan for hazards reads.

`compiled` gives them as this Python has them, for the basic scan.  `linked` serves the thorough scan, which must find
the same hazards on every Python, although each version compiles differently.  It undoes the optimizations of each
version, and simulates the stack, so that every step knows the steps that made its operands: in `a.b(c)`, the CALL has
the LOAD_ATTR and the load of `c` as its inputs.
"""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from types import CodeType
from typing import Any, Final, NamedTuple

UNKNOWN: Final = object()
"""In place of a value that the scan cannot know."""
ATTRIBUTES: Final = ("LOAD_ATTR", "LOAD_METHOD")
ELEMENTS: Final = ("LIST_APPEND", "SET_ADD", "MAP_ADD")  # These add an element to a comprehension.
COMPREHENSIONS: Final = ("<genexpr>", "<listcomp>", "<setcomp>", "<dictcomp>")

Start = tuple[int, Any]
"""Identifies and orders expressions.  A call, an attribute and an operation start where their first part does.

From `compiled` it is a line and a column, which may be None.  From `linked` it is the position of an instruction, and
the number of the part within a fused one.
"""

_SKIPPED: Final = frozenset({"PUSH_NULL", "PRECALL", "EXTENDED_ARG", "NOP", "COPY", "POP_TOP", "NOT_TAKEN"})
_RENAMED: Final = {  # The instructions of later Pythons, and the ones that the scan takes them for.
    **dict.fromkeys(("LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT"), "LOAD_CONST"),
    **dict.fromkeys(("FORMAT_SIMPLE", "FORMAT_WITH_SPEC", "CONVERT_VALUE"), "FORMAT_VALUE"),
    "GET_YIELD_FROM_ITER": "GET_ITER",
    "CALL_KW": "CALL",
    "BINARY_SLICE": "BINARY_SUBSCR",
}
# `dis` tells only the net effect on the stack.  These two tables tell how it divides into operands and results.
_NO_RESULT: Final = re.compile(
    r"STORE_|DELETE_|POP_|JUMP|RETURN_CONST|RAISE|RERAISE|END_FOR|RESUME|NOP|NOT_TAKEN|EXTENDED_ARG|KW_NAMES|PRECALL"
    r"|MAKE_CELL|COPY_FREE|.*_(APPEND|ADD|EXTEND|UPDATE|MERGE)$"
)
_ONE_OPERAND: Final = (*ATTRIBUTES, "GET_ITER", "UNPACK_SEQUENCE", "UNPACK_EX", "LOAD_SPECIAL", "RETURN_VALUE")
# The instruction after one of these is reached only by a jump.
_NO_NEXT: Final = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE")
_FIRST_PART: Final = {  # The position of the operand with which the expression begins in the source.
    **dict.fromkeys((*ATTRIBUTES, "CALL", "CALL_FUNCTION_EX", "BINARY_OP", "BINARY_SUBSCR", "GET_ITER"), 0),
    **dict.fromkeys(("DELETE_SUBSCR", "DELETE_ATTR"), 0),
    **dict.fromkeys(("STORE_SUBSCR", "STORE_SLICE", "STORE_ATTR"), 1),
    **dict.fromkeys(("MAKE_FUNCTION", "SET_FUNCTION_ATTRIBUTE"), -1),
}


@dataclass(slots=True, eq=False)
class Step:
    """An instruction, with the fields of `dis.Instruction`.

    Attributes:
        start: of the expression to which it belongs.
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


class _Decoded(NamedTuple):
    """An instruction, its step, and by how much it changes the height of the stack if it does not jump."""

    instruction: dis.Instruction
    step: Step
    effect: int


def compiled(code: CodeType) -> Iterator[Step]:
    """Yield the instructions as this Python has them.  Expressions start at their line and column."""
    line = code.co_firstlineno
    for instruction in dis.get_instructions(code):
        if instruction.opname in _SKIPPED:
            continue
        line = _line_of(instruction) or line
        column = instruction.positions.col_offset if instruction.positions else None
        yield Step(instruction.opname, line, (line, column), instruction.arg, instruction.argval, instruction.argrepr)


def linked(code: CodeType, joins_all_branches: bool) -> Iterator[Step]:
    """Yield the instructions with their operands.  Where branches leave different values, a step `EITHER` has both.

    Without `joins_all_branches`, only the first jump to a place counts, as in release 0.5.0: `a or b or c` lacks `b`.
    """
    linker = _Linker(code, joins_all_branches)
    for decoded in _unoptimized(code):
        yield from linker.take(decoded)
    yield Step("NOP", line=0, start=(0, 0))  # The reader looks one step ahead, and would miss the last real one.


class _Linker:
    """Simulates the stack of one code object, top to bottom.  In place of values, it has the steps that made them."""

    def __init__(self, code: CodeType, joins_all_branches: bool) -> None:
        self._code = code
        self._joins_all_branches = joins_all_branches
        self._stack: list[Step] = []
        self._stacks_at: dict[int, list[list[Step]]] = {}  # By the target of jumps, the stacks that arrive there.
        self._keywords: tuple[str, ...] = ()  # Of the next call.

    def take(self, decoded: _Decoded) -> Iterator[Step]:
        """Simulate one instruction, and yield the steps that stand for it."""
        instruction, step, effect = decoded
        name = step.opname
        placeholder = Step("NOP", step.line, step.start)  # For a value that no step has made.
        for jumped in self._stacks_at.pop(instruction.offset, []):
            yield from self._join_branch(jumped, placeholder)
        if instruction.opcode in dis.hasjrel:
            self._note_jump(instruction, placeholder)

        stack = self._stack
        count = step.arg if name in ("COPY", "SWAP") else _operand_count(name, effect)
        stack[:0] = [placeholder] * (count - len(stack))  # An exception handler begins with unknown values.
        if name == "COPY":
            stack.append(stack[-count])
        elif name == "SWAP":
            stack[-1], stack[-count] = stack[-count], stack[-1]
        elif name == "KW_NAMES":
            self._keywords = self._code.co_consts[step.arg]
        else:
            operands = [stack.pop() for _ in range(count)]
            step.inputs = [operand for operand in reversed(operands) if operand.opname != "PUSH_NULL"]
            if name == "CALL":
                yield from self._link_call(instruction, step)
            self._link_expression(step)
            self._push_results(step, count + effect, placeholder)
            if name not in _SKIPPED:
                yield step
        if name.startswith(_NO_NEXT):
            self._stack = []

    def _join_branch(self, jumped: list[Step], placeholder: Step) -> Iterator[Step]:
        """Merge the stack of a jump to this place into the present one, as after `a if b else c`."""
        stack = self._stack
        missing = max(0, len(jumped) - len(stack))
        stack[:0] = jumped[:missing]
        if jumped and jumped[-1] is not stack[-1]:  # The branches have left different values on top.
            stack[-1] = replace(placeholder, opname="EITHER", start=stack[-1].start, inputs=[jumped[-1], stack[-1]])
            yield stack[-1]

    def _note_jump(self, jump: dis.Instruction, placeholder: Step) -> None:
        effect = dis.stack_effect(jump.opcode, jump.arg, jump=True)
        after_jump = self._stack[:effect] if effect < 0 else self._stack + [placeholder] * effect
        arriving = self._stacks_at.setdefault(jump.argval, [])
        if self._joins_all_branches or not arriving:
            arriving.append(after_jump)

    def _link_call(self, instruction: dis.Instruction, call: Step) -> Iterator[Step]:
        """Give a call its keywords.  If it starts a comprehension, yield the GET_ITER that some Pythons leave out."""
        if instruction.opname == "CALL_KW":
            call.keywords = call.inputs.pop().argval
        else:
            call.keywords = self._keywords
        self._keywords = ()
        if not call.arg and len(call.inputs) == 2 and _is_comprehension(call.inputs[0]):
            iterable = call.inputs[1]
            yield replace(iterable, opname="GET_ITER", argval=None, inputs=[iterable])

    def _link_expression(self, step: Step) -> None:
        """Make a step a part of the expression that its operands have begun."""
        stack = self._stack
        name = step.opname
        if name in _FIRST_PART and len(step.inputs) > max(0, _FIRST_PART[name]):
            step.start = step.inputs[_FIRST_PART[name]].start
        elif name in ELEMENTS and 1 < step.arg <= len(stack):  # A comprehension starts with its first iterable.
            container = stack[-step.arg]
            step.start = container.start = min(part.start for part in stack[-step.arg :])
        elif name == "SET_UPDATE" and stack:  # A literal of constants is compiled as an empty set and an update.
            stack[-1].inputs += step.inputs

    def _push_results(self, step: Step, count: int, placeholder: Step) -> None:
        """Push a step and, if it has further results, fillers.  That of a load is the NULL that a call takes."""
        filler = replace(placeholder, opname="PUSH_NULL") if step.opname.startswith("LOAD") else placeholder
        results = [step, *[filler] * count][:count]
        if step.opname == "LOAD_GLOBAL" and sys.version_info < (3, 13):
            results.reverse()  # These Pythons push the NULL first.
        self._stack += results


def _operand_count(name: str, effect: int) -> int:
    """Return how many values an instruction takes from the stack."""
    if name == "LOAD_SUPER_ATTR":
        return 3
    if name in _ONE_OPERAND:
        return 1
    results = 0 if _NO_RESULT.match(name) else 1
    return max(0, results - effect)


def _is_comprehension(step: Step) -> bool:
    """Return whether a step makes the function of a comprehension."""
    while "FUNCTION" in step.opname and step.inputs:
        step = step.inputs[-1]
    return isinstance(step.argval, CodeType) and step.argval.co_name in COMPREHENSIONS


def _line_of(instruction: dis.Instruction) -> int | None:
    return instruction.positions.lineno if instruction.positions else None


def _unoptimized(code: CodeType) -> Iterator[_Decoded]:
    """Yield the instructions without the optimizations of later Pythons.  Expressions start at their position."""
    instructions = [
        instruction
        for instruction in dis.get_instructions(code)
        if instruction.opname != "EXTENDED_ARG" or instruction.is_jump_target
    ]
    line = code.co_firstlineno
    resume_at = 0
    for position, instruction in enumerate(instructions):
        if instruction.offset < resume_at:
            continue
        ordinary_call = _end_of_inlined_builtin(instructions, position)
        if ordinary_call is not None:
            resume_at = ordinary_call
            continue
        line = _line_of(instruction) or line
        fused = re.findall("(?:LOAD|STORE)_FAST", instruction.opname)
        if len(fused) == 2:  # Such as STORE_FAST_LOAD_FAST.
            for part, name in enumerate(fused):
                step = Step(name, line, (position, part), argval=instruction.argval[part])
                yield _Decoded(instruction, step, effect=1 if name == "LOAD_FAST" else -1)
            continue
        name = _RENAMED.get(instruction.opname, instruction.opname)
        if name == "BINARY_OP" and instruction.argrepr == "[]":
            name = "BINARY_SUBSCR"
        step = Step(name, line, (position, 0), instruction.arg, instruction.argval, instruction.argrepr)
        yield _Decoded(instruction, step, _stack_effect(instruction))


def _end_of_inlined_builtin(instructions: list[dis.Instruction], position: int) -> int | None:
    """If an inlined built-in begins at this position, return the offset of the ordinary call that follows it.

    Python 3.14 compiles `any(… for …)` twice: as a loop, and as a call in case `any` was redefined.  The scan needs
    only the call.
    """
    if position + 4 > len(instructions):
        return None
    copy, builtin, _, jump = instructions[position : position + 4]
    is_test = copy.opname == "COPY" and builtin.opname == "LOAD_COMMON_CONSTANT" and jump.opcode in dis.hasjrel
    if is_test and copy.positions == builtin.positions == instructions[position - 1].positions:
        return int(jump.argval)
    return None


def _stack_effect(instruction: dis.Instruction) -> int:
    if sys.version_info < (3, 12):  # It divides the effect of a call between two instructions.
        if instruction.opname == "PRECALL":
            return 0
        if instruction.opname == "CALL":
            return -1 - int(instruction.argval)
    return dis.stack_effect(instruction.opcode, instruction.arg, jump=False)
