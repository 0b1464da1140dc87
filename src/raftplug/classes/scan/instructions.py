"""Converts a function's bytecode into `Instruction`s, the form that the check for nondeterminism analyzes.

`compiled` yields the instructions as the running Python version compiled them, for the basic scan.  `linked` is for the
thorough scan, which must find the same hazards on every Python version even though each one compiles differently.  It
undoes version-specific optimizations, and simulates the stack to link each instruction to the instructions that
produced its operands.  For example, in `a.b(c)`, the inputs of the CALL are the LOAD_ATTR and the load of `c`.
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
"""Placeholder for a value that the scan cannot determine."""
ATTRIBUTES: Final = ("LOAD_ATTR", "LOAD_METHOD")
ELEMENTS: Final = ("LIST_APPEND", "SET_ADD", "MAP_ADD")  # These add an element to a comprehension.
COMPREHENSIONS: Final = ("<genexpr>", "<listcomp>", "<setcomp>", "<dictcomp>")

Start = tuple[int, Any]
"""Identifies and orders expressions.  A call, attribute access or operation starts where its first operand starts.

`compiled` uses (line, column), where the column may be None.  `linked` uses (instruction index, index of the part
within a fused instruction such as STORE_FAST_LOAD_FAST).
"""

SKIPPED: Final = frozenset({"PUSH_NULL", "PRECALL", "EXTENDED_ARG", "NOP", "COPY", "POP_TOP", "NOT_TAKEN"})
_RENAMED: Final = {  # Maps opcodes of newer Python versions to the equivalents that the scan handles.
    **dict.fromkeys(("LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT"), "LOAD_CONST"),
    **dict.fromkeys(("FORMAT_SIMPLE", "FORMAT_WITH_SPEC", "CONVERT_VALUE"), "FORMAT_VALUE"),
    "GET_YIELD_FROM_ITER": "GET_ITER",
    "CALL_KW": "CALL",
    "BINARY_SLICE": "BINARY_SUBSCR",
}
# `dis` reports only an instruction's net stack effect.  These two tables split it into operands and results.
_NO_RESULT: Final = re.compile(
    r"STORE_|DELETE_|POP_|JUMP|RETURN_CONST|RAISE|RERAISE|END_FOR|RESUME|NOP|NOT_TAKEN|EXTENDED_ARG|KW_NAMES|PRECALL"
    r"|MAKE_CELL|COPY_FREE|.*_(APPEND|ADD|EXTEND|UPDATE|MERGE)$"
)
_ONE_OPERAND: Final = (*ATTRIBUTES, "GET_ITER", "UNPACK_SEQUENCE", "UNPACK_EX", "LOAD_SPECIAL", "RETURN_VALUE")
# These instructions never fall through to the next one.
NO_NEXT: Final = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE")
_FIRST_PART: Final = {  # For each opcode, the index of the operand that comes first in the source text.
    **dict.fromkeys((*ATTRIBUTES, "CALL", "CALL_FUNCTION_EX", "BINARY_OP", "BINARY_SUBSCR", "GET_ITER"), 0),
    **dict.fromkeys(("DELETE_SUBSCR", "DELETE_ATTR"), 0),
    **dict.fromkeys(("STORE_SUBSCR", "STORE_SLICE", "STORE_ATTR"), 1),
    **dict.fromkeys(("MAKE_FUNCTION", "SET_FUNCTION_ATTRIBUTE"), -1),
}


@dataclass(slots=True, eq=False)
class Instruction:
    """One bytecode instruction as the scan sees it.  Most fields are those of `dis.Instruction`.

    Attributes:
        start: the start of the expression that the instruction belongs to.
        inputs: the instructions that produced the operands; set only by `linked`.  For a call: the function and the
            arguments.
        keywords: for a call, the names of the keyword arguments, which come last in `inputs`.
        value, text: the instruction's result and its source text, if the reader could determine them.
    """

    opname: str
    line: int
    start: Start
    arg: Any = None
    argval: Any = None
    argrepr: str = ""
    inputs: list[Instruction] = field(default_factory=list)
    keywords: tuple[str, ...] = ()
    value: Any = UNKNOWN
    text: str = ""
    offset: int = -1  # Set only by `linked`, and not for a synthetic instruction.


class _Decoded(NamedTuple):
    """An instruction as `dis` reports it, the scan's form of it, and its net stack effect if it does not jump."""

    raw: dis.Instruction
    instruction: Instruction
    effect: int


def compiled(code: CodeType) -> Iterator[Instruction]:
    """Yield the instructions as this Python version compiled them, without linking them to their operands.

    Each instruction's `start` is its (line, column) in the source, which identifies the expression that it belongs to.
    """
    line = code.co_firstlineno
    for raw in dis.get_instructions(code):
        if raw.opname in SKIPPED:
            continue
        line = _line_of(raw) or line
        column = raw.positions.col_offset if raw.positions else None
        yield Instruction(raw.opname, line, (line, column), raw.arg, raw.argval, raw.argrepr)


def linked(code: CodeType, joins_all_branches: bool) -> Iterator[Instruction]:
    """Yield the instructions, each with its `inputs` set to the instructions that produced its operands.

    After a conditional expression such as `a or b`, the value may come from either branch.  A synthetic `EITHER`
    instruction is inserted there, with both branches as its inputs.

    If `joins_all_branches` is false, only the first jump to each target is considered, which reproduces the behavior of
    release 0.5.0.  The result of `a or b or c` then omits `b`.
    """
    linker = _Linker(code, joins_all_branches)
    for decoded in _unoptimized(code):
        yield from linker.take(decoded)
    # The consumer handles each instruction together with the next one, so it would miss the last instruction without
    # this padding.
    yield Instruction("NOP", line=0, start=(0, 0))


class _Linker:
    """Simulates one code object's stack, top to bottom.  It holds instructions in place of their results."""

    def __init__(self, code: CodeType, joins_all_branches: bool) -> None:
        self._code = code
        self._joins_all_branches = joins_all_branches
        self._stack: list[Instruction] = []
        self._stacks_at: dict[int, list[list[Instruction]]] = {}  # For each jump target, the stacks of the jumps to it.
        self._keywords: tuple[str, ...] = ()  # The keyword names for the next call.

    def take(self, decoded: _Decoded) -> Iterator[Instruction]:
        """Simulate one instruction, and yield it with any synthetic ones that precede it."""
        raw, instruction, effect = decoded
        name = instruction.opname
        placeholder = Instruction(
            "NOP", instruction.line, instruction.start
        )  # Represents a value that no instruction produced.
        for jumped in self._stacks_at.pop(raw.offset, []):
            yield from self._join_branch(jumped, placeholder)
        if raw.opcode in dis.hasjrel:
            self._note_jump(raw, placeholder)

        stack = self._stack
        count = instruction.arg if name in ("COPY", "SWAP") else _operand_count(name, effect)
        stack[:0] = [placeholder] * (count - len(stack))  # An exception handler begins with unknown values.
        if name == "COPY":
            stack.append(stack[-count])
        elif name == "SWAP":
            stack[-1], stack[-count] = stack[-count], stack[-1]
        elif name == "KW_NAMES":
            self._keywords = self._code.co_consts[instruction.arg]
        else:
            operands = [stack.pop() for _ in range(count)]
            instruction.inputs = [operand for operand in reversed(operands) if operand.opname != "PUSH_NULL"]
            if name == "CALL":
                yield from self._link_call(raw, instruction)
            self._link_expression(instruction)
            self._push_results(instruction, count + effect, placeholder)
            if name not in SKIPPED:
                yield instruction
        if name.startswith(NO_NEXT):
            self._stack = []

    def _join_branch(self, jumped: list[Instruction], placeholder: Instruction) -> Iterator[Instruction]:
        """Merge two branches that meet at the current instruction, as at the end of `a if b else c`.

        `jumped` is the stack of the branch that jumps here.  If its top differs from that of the current stack, yield a
        synthetic `EITHER` instruction that stands for both values.  `placeholder` supplies that instruction's line
        number.
        """
        stack = self._stack
        missing = max(0, len(jumped) - len(stack))
        stack[:0] = jumped[:missing]
        if jumped and jumped[-1] is not stack[-1]:  # The branches have left different values on top.
            stack[-1] = replace(placeholder, opname="EITHER", start=stack[-1].start, inputs=[jumped[-1], stack[-1]])
            yield stack[-1]

    def _note_jump(self, jump: dis.Instruction, placeholder: Instruction) -> None:
        effect = dis.stack_effect(jump.opcode, jump.arg, jump=True)
        after_jump = self._stack[:effect] if effect < 0 else self._stack + [placeholder] * effect
        arriving = self._stacks_at.setdefault(jump.argval, [])
        if self._joins_all_branches or not arriving:
            arriving.append(after_jump)

    def _link_call(self, raw: dis.Instruction, call: Instruction) -> Iterator[Instruction]:
        """Set `call.keywords` to the names of the call's keyword arguments.

        A comprehension may be compiled as a call to a hidden function.  Some Python versions omit the GET_ITER before
        that call, so yield one, to make the iteration visible on every version.
        """
        if raw.opname == "CALL_KW":
            call.keywords = call.inputs.pop().argval
        else:
            call.keywords = self._keywords
        self._keywords = ()
        if not call.arg and len(call.inputs) == 2 and is_comprehension(call.inputs[0]):
            iterable = call.inputs[1]
            yield replace(iterable, opname="GET_ITER", argval=None, inputs=[iterable])

    def _link_expression(self, instruction: Instruction) -> None:
        """Make `instruction` part of the expression that its operands began.

        The instructions of one expression share a `start` position.  In `a.b(c)`, for example, the attribute access and
        the call both get the `start` of the instruction that loads `a`.
        """
        stack = self._stack
        name = instruction.opname
        if name in _FIRST_PART and len(instruction.inputs) > max(0, _FIRST_PART[name]):
            instruction.start = instruction.inputs[_FIRST_PART[name]].start
        elif name in ELEMENTS and 1 < instruction.arg <= len(stack):  # A comprehension starts with its first iterable.
            container = stack[-instruction.arg]
            instruction.start = container.start = min(part.start for part in stack[-instruction.arg :])
        elif name == "SET_UPDATE" and stack:  # A constant set literal compiles to an empty set plus an update.
            stack[-1].inputs += instruction.inputs

    def _push_results(self, instruction: Instruction, count: int, placeholder: Instruction) -> None:
        """Push an instruction's `count` results: `instruction` itself, and copies of `placeholder` for any others.

        When a LOAD instruction has a second result, that is the NULL which CPython pushes for an upcoming call.
        """
        filler = replace(placeholder, opname="PUSH_NULL") if instruction.opname.startswith("LOAD") else placeholder
        results = [instruction, *[filler] * count][:count]
        if instruction.opname == "LOAD_GLOBAL" and sys.version_info < (3, 13):
            results.reverse()  # These Python versions push the NULL first.
        self._stack += results


def _operand_count(name: str, effect: int) -> int:
    """Return how many values the opcode `name` takes from the stack, given its net `effect` on the stack's depth."""
    if name == "LOAD_SUPER_ATTR":
        return 3
    if name in _ONE_OPERAND:
        return 1
    results = 0 if _NO_RESULT.match(name) else 1
    return max(0, results - effect)


def is_comprehension(instruction: Instruction) -> bool:
    """Return whether `instruction` creates the implicit function of a comprehension."""
    while "FUNCTION" in instruction.opname and instruction.inputs:
        instruction = instruction.inputs[-1]
    return isinstance(instruction.argval, CodeType) and instruction.argval.co_name in COMPREHENSIONS


def _line_of(raw: dis.Instruction) -> int | None:
    return raw.positions.lineno if raw.positions else None


def _unoptimized(code: CodeType) -> Iterator[_Decoded]:
    """Yield the instructions with newer Python versions' optimizations undone, so that all versions look alike.

    Each instruction's `start` is (index of the instruction, part).  `part` is 1 only for the second half of a fused
    instruction, which is split in two.
    """
    listing = [raw for raw in dis.get_instructions(code) if raw.opname != "EXTENDED_ARG" or raw.is_jump_target]
    line = code.co_firstlineno
    resume_at = 0
    for position, raw in enumerate(listing):
        if raw.offset < resume_at:
            continue
        ordinary_call = _end_of_inlined_builtin(listing, position)
        if ordinary_call is not None:
            resume_at = ordinary_call
            continue
        line = _line_of(raw) or line
        fused = re.findall("(?:LOAD|STORE)_FAST", raw.opname)
        if len(fused) == 2:  # Such as STORE_FAST_LOAD_FAST.
            for part, name in enumerate(fused):
                instruction = Instruction(name, line, (position, part), argval=raw.argval[part], offset=raw.offset)
                yield _Decoded(raw, instruction, effect=1 if name == "LOAD_FAST" else -1)
            continue
        name = _RENAMED.get(raw.opname, raw.opname)
        if name == "BINARY_OP" and raw.argrepr == "[]":
            name = "BINARY_SUBSCR"
        instruction = Instruction(name, line, (position, 0), raw.arg, raw.argval, raw.argrepr)
        instruction.offset = raw.offset
        yield _Decoded(raw, instruction, _stack_effect(raw))


def _end_of_inlined_builtin(listing: list[dis.Instruction], position: int) -> int | None:
    """If an inlined built-in begins at this position, return the offset of the ordinary call that follows it.

    Python 3.14 compiles `any(… for …)` twice: as a loop, and as a call in case `any` was redefined.  The scan needs
    only the call.
    """
    if position + 4 > len(listing):
        return None
    copy, builtin, _, jump = listing[position : position + 4]
    is_test = copy.opname == "COPY" and builtin.opname == "LOAD_COMMON_CONSTANT" and jump.opcode in dis.hasjrel
    if is_test and copy.positions == builtin.positions == listing[position - 1].positions:
        return int(jump.argval)
    return None


def _stack_effect(raw: dis.Instruction) -> int:
    """Return an instruction's net change to the stack's depth if it does not jump."""
    if sys.version_info < (3, 12):  # Python 3.11 splits a call's stack effect between PRECALL and CALL.
        if raw.opname == "PRECALL":
            return 0
        if raw.opname == "CALL":
            return -1 - int(raw.argval)
    return dis.stack_effect(raw.opcode, raw.arg, jump=False)
