"""Decodes only those instructions of a function that load or store a name, for a scan that merely looks for classes.

Such a scan may read thousands of a library's functions, and `dis` would take most of its time.  The result is that of
`instructions.compiled`, without positions, and with one instruction for each run of other instructions.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterator
from types import CodeType
from typing import Any, Final

from raftplug.classes.scan.instructions import SKIPPED, Instruction

# The low bits of these instructions' arguments are flags, and the others are the index of a name.
_FLAG_BITS: Final = {
    "LOAD_GLOBAL": 1,
    "LOAD_ATTR": 1 if sys.version_info >= (3, 12) else 0,
    "LOAD_SUPER_ATTR": 2,
    "IMPORT_NAME": 2 if sys.version_info >= (3, 15) else 0,
}
_IGNORED: Final = frozenset(dis.opmap[name] for name in (*SKIPPED, "CACHE") if name in dis.opmap)
_OF_NAMES: Final = frozenset(dis.hasname)
_OF_VARIABLES: Final = frozenset({*dis.haslocal, *dis.hasfree})
_FUSED: Final = frozenset(op for op in _OF_VARIABLES if dis.opname[op].count("_FAST") == 2)
_LOAD_CONST: Final = dis.opmap["LOAD_CONST"]
_NOWHERE: Final = (0, None)


def references(code: CodeType) -> Iterator[Instruction]:
    """Yield the instructions that refer to a global, attribute, module, variable or set constant, and some others."""
    variables = list(dict.fromkeys(code.co_varnames + code.co_cellvars)) + list(code.co_freevars)
    raw = code.co_code
    extension = 0
    follows_reference = False
    value: Any
    for op, arg in zip(raw[::2], raw[1::2], strict=True):
        if op in _IGNORED:
            extension = (extension | arg) << 8 if op == dis.EXTENDED_ARG else 0
            continue
        arg |= extension
        extension = 0
        if op in _OF_VARIABLES:
            value = (variables[arg >> 4], variables[arg & 15]) if op in _FUSED else variables[arg]
        elif op in _OF_NAMES:
            value = code.co_names[arg >> _FLAG_BITS.get(dis.opname[op], 0)]
        elif op == _LOAD_CONST and type(code.co_consts[arg]) is frozenset:
            value = code.co_consts[arg]
        elif follows_reference:
            value = None
        else:
            continue
        follows_reference = value is not None
        yield Instruction(dis.opname[op], 0, _NOWHERE, arg, value)
    yield Instruction("NOP", 0, _NOWHERE)
