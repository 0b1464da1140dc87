"""Judges a Flag whose members have moved since a state from before protocol 5, which records only their order.

If the numbers follow the present order, the stored ones may have followed the stored order.  Or lines with fixed
numbers were merely sorted, which changes nothing.  Two things rule that out: the numbers are automatic, or a stored
value has the number of a member that did not exist.
"""

from __future__ import annotations

import ast
import enum
import inspect
import sys
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import Any

from raftplug.classes.evolution.history import USAGE, Interface
from raftplug.classes.evolution.obstacles import Conflict


def suspects(classes: Mapping[str, type], stored: Interface) -> Iterator[Conflict]:
    """Yield the first moved member of each Flag whose numbers follow its order."""
    if USAGE in stored:
        return
    for name, had in stored["classes"].items():
        kind = classes.get(name, object)
        if not issubclass(kind, enum.Flag):
            continue
        numbers = {member: flag.value for member, flag in kind.__members__.items()}
        if [*numbers.values()] != [1 << position for position in range(len(numbers))]:
            continue
        for position, member in enumerate(had):
            if member in numbers and numbers[member] != 1 << position:
                text = (
                    f"{name}.{member} was stored as {1 << position}, and is {numbers[member]} now, so stored flags "
                    "would change their meaning: keep the order and the numbers of the members, and add new ones at "
                    "the end"
                )
                yield Conflict(name, member, text, concerns_all=True)
                break


def is_renumbered(kind: Any, had: list[str], values: Iterable[enum.Flag] = ()) -> bool:
    """Return whether a suspect, which `had` these members, cannot have kept its numbers."""
    new_bits = sum(flag.value for member, flag in kind.__members__.items() if member not in had)
    return not _has_written_numbers(kind) or any(type(flag) is kind and flag.value & new_bits for flag in values)


@cache
def _has_written_numbers(kind: type) -> bool:
    """Return whether the source of a Flag has numbers and no `auto`.  The class itself keeps no trace of that."""
    try:
        module = ast.parse(inspect.getsource(sys.modules[kind.__module__]))
    except (KeyError, OSError, TypeError, SyntaxError):
        return False
    parts: list[ast.AST] = []
    for node in ast.walk(module):
        match node:
            case ast.ClassDef(name=name) | ast.Call(args=[ast.Constant(str(name)), *_]) if name == kind.__name__:
                parts += ast.walk(node)
    if any(isinstance(part, ast.Call) and ast.unparse(part.func).endswith("auto") for part in parts):
        return False
    return any(isinstance(part, ast.Constant) and type(part.value) is int for part in parts)
