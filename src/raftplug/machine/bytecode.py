"""Analyzes bytecode, to fingerprint code that has no source file, such as a class that was typed into a shell."""

from __future__ import annotations

import dis
from bisect import bisect_left
from collections.abc import Callable, Iterator
from functools import partial
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

from raftplug.inspection.sources import MUTATORS, Namespace
from raftplug.machine.identity import hashed


def digest_of(code: CodeType, describe_constant: Callable[[Any], Any]) -> bytes:
    """Return a hash of a code object that is not affected by changes to its formatting or its docstring.

    Such changes shift byte offsets and the indexes of constants.  So a jump is hashed by its target's position in the
    list of instructions, and a constant by its value.
    """
    bytecode: Any = dis.Bytecode(code)
    instructions = [instruction for instruction in bytecode if instruction.opname not in ("NOP", "EXTENDED_ARG")]
    position_of = partial(bisect_left, [instruction.offset for instruction in instructions])
    parts: list[Any] = [code.co_varnames, code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount]
    for instruction in instructions:
        if instruction.opcode in dis.hasconst:
            argument = describe_constant(code.co_consts[instruction.arg])
        elif instruction.opcode in dis.hasjrel:
            argument = position_of(instruction.argval)
        else:
            argument = instruction.arg
        parts.append((instruction.opname, argument))
    handlers = [
        (position_of(handler.start), position_of(handler.end), position_of(handler.target))
        for handler in bytecode.exception_entries
    ]
    return hashed(parts, handlers, code.co_names, code.co_freevars)


def used_features(instructions: list[dis.Instruction], values: Namespace) -> Iterator[str]:
    """Yield the names and operators that the instructions use, in the notation of `Syntax.uses`.

    `values` contains the code's globals and closure variables.  "assert" is never yielded: `python -O` removes asserts
    from the bytecode, which already changes the fingerprint.
    """
    owner = ""  # The most recently loaded name or module, which owns any attribute that is loaded next.
    for instruction in instructions:
        name = _name_in(instruction) or ""
        value = values.get(name)
        if instruction.opname in ("LOAD_ATTR", "LOAD_METHOD", "IMPORT_FROM"):
            yield f"{owner}.{name}"
        elif instruction.opname == "BINARY_OP":
            yield instruction.argrepr.rstrip("=")
        elif type(value) in (BuiltinFunctionType, FunctionType, type):
            yield f"{getattr(value, '__module__', '')}.{getattr(value, '__name__', '')}"
        elif name and instruction.opname.startswith(("LOAD", "IMPORT")):
            owner = value.__name__ if type(value) is ModuleType else name
            yield f".{name}"


def changed_names(instructions: list[dis.Instruction]) -> Iterator[str]:
    """Yield the names of the shared variables that the instructions assign, and of the containers that they mutate."""
    # The instructions of an expression such as `a.b[c].d` share a start position, so use that to group its names.
    names_by_start: dict[Any, list[str]] = {}
    for instruction in instructions:
        positions = instruction.positions
        start = positions and (positions.lineno, positions.col_offset)
        names = names_by_start.setdefault(start, [])
        opname = instruction.opname
        loads_name = opname.startswith("LOAD") and _name_in(instruction) is not None
        assigns_shared_attribute = opname == "STORE_ATTR" and any(name != "self" for name in names)
        if opname in ("STORE_GLOBAL", "STORE_DEREF") or assigns_shared_attribute:
            yield instruction.argval
        elif opname in ("STORE_SUBSCR", "DELETE_SUBSCR") or (loads_name and instruction.argval in MUTATORS):
            yield from names
        elif loads_name:
            names.append(instruction.argval)


def _name_in(instruction: dis.Instruction) -> str | None:
    """Return an instruction's argument if that is an identifier (not a string constant), or else None."""
    if type(instruction.argval) is str and instruction.opcode not in dis.hasconst:
        return instruction.argval
    return None
