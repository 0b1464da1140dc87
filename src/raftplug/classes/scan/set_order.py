"""Finds the places in a function where the order of a built-in set, which differs between processes, is used."""

from __future__ import annotations

import inspect
import itertools
from collections import Counter, OrderedDict, deque
from copy import copy, deepcopy
from functools import reduce
from types import CodeType
from typing import Any, Final

from raftplug.classes.scan.steps import ATTRIBUTES, ELEMENTS, Start, Step

SET: Final = object()
"""In place of a value: a set that the code has built."""

SETTLED: Final = (-1, 0)
"""In place of the start of a use: it lies within no expression that could discard the order."""

_FUNCTIONS: Final[dict[Any, str]] = {
    **dict.fromkeys((set, frozenset), "set"),
    **dict.fromkeys((list, tuple, enumerate, iter), "ordered"),
    **dict.fromkeys((sorted, len, sum, min, max, any, all), "orderless"),
}
_METHODS: Final = {"join": "ordered", "fromkeys": "ordered", "keys": "view", "items": "view"}
_OPERATIONS: Final = frozenset({"union", "intersection", "difference", "symmetric_difference", "copy"})
_CONSUMERS: Final = (zip, map, filter, enumerate, dict, deque, Counter, OrderedDict, str, repr, format, reduce)
_CONSUMING_METHODS: Final = ("fromkeys", "format", "from_iterable")


class SetOrder:
    """Follows the instructions of one code object.

    Attributes:
        uses: where the order of a set is used, with the line.
    """

    def __init__(self) -> None:
        self.uses: list[tuple[Start, int]] = []
        self._roles: dict[Start, str] = {}  # What the expression that starts there is, or calls.

    def step(self, step: Step, before: Any, after: Any) -> bool:
        """Take an instruction with the values on top of the stack around it; returns whether it builds a set."""
        start = step.start
        name, role, was_set = step.opname, self._roles.get(start), is_unordered(before)
        was_set &= not (name == "GET_ITER" and any(map(_is_literal_of_integers, step.inputs)))
        is_call = name.startswith("CALL") and "INTRINSIC" not in name
        if isinstance(step.argval, CodeType) and step.argval.co_name == "<setcomp>":
            self._roles[start] = "set"
        elif (isinstance(after, type) or inspect.isbuiltin(after)) and after in _FUNCTIONS:
            self._roles[start] = _FUNCTIONS[after]
        elif is_unordered(after):
            self._roles[start] = "set"
        elif name in ATTRIBUTES:
            self._roles[start] = "set" if was_set and step.argval in _OPERATIONS else _METHODS.get(step.argval, "")
        if step.inputs and name in (*ELEMENTS, "YIELD_VALUE", "BINARY_SUBSCR"):
            self._settle(step)
        if (
            (name == "BUILD_SET" and not step.arg)
            or (name == "SET_ADD" and step.inputs)
            or (is_call and role in ("set", "orderless"))
        ):
            self.uses = [each for each in self.uses if each[0] < start]  # They are within this expression.
        is_ordered_call = is_call and role == "ordered" and step.arg == 1
        is_pop = name in ATTRIBUTES and step.argval == "pop"
        if was_set and start[1] is not None and (name in ("GET_ITER", "LIST_EXTEND") or is_ordered_call or is_pop):
            self.uses.append((start, step.inputs[-1].line if step.inputs else step.line))
        self.uses += [(start, each.line) for each in _consumed(step) if is_unordered(each.value)]
        if is_call and step.inputs and _is_one_of(step.inputs[0], next, zip, enumerate, itertools.islice):
            self._settle(step)
        is_operation = name == "BINARY_OP" and step.argrepr in ("|", "&", "-", "^") and role in ("set", "view")
        if is_operation or _passes_a_set_on(step) or (is_call and role == "set") or name in ("BUILD_SET", "SET_UPDATE"):
            self._roles[start] = "set"
            return True
        return False

    def _settle(self, step: Step) -> None:
        """The uses within a step's operands count, even if its result is sorted afterwards."""
        if self.uses:
            parts = list(step.inputs)
            for each in parts:
                parts += [one for one in each.inputs if one not in parts]
            first = min(each.start for each in parts)
            self.uses = [(SETTLED if start >= first else start, line) for start, line in self.uses]


def _consumed(step: Step) -> list[Step]:
    """The further operands whose order shows in the result."""
    if step.opname in ("UNPACK_EX", "FORMAT_VALUE") or (step.opname == "UNPACK_SEQUENCE" and step.arg > 1):
        return step.inputs
    if step.opname == "BINARY_OP" and (step.argrepr == "%" or (step.argrepr == "+=" and _is_on_a_local(step))):
        return step.inputs[1:]
    if step.opname not in ("CALL", "CALL_FUNCTION_EX") or not step.inputs:
        return []
    function, *arguments = step.inputs
    positional = arguments[: len(arguments) - len(step.keywords)]
    if _is_one_of(function, sorted, min, max):  # These keys have ties.
        keys = arguments[len(positional) :]
        is_used = len(positional) == 1 and any(each.value is len or each.argval in ("count", "get") for each in keys)
    elif step.opname == "CALL_FUNCTION_EX":
        is_used = function.value is not print and function.argval not in _OPERATIONS
    else:
        is_method = function.opname in ATTRIBUTES and function.argval in _CONSUMING_METHODS
        is_method |= function.argval in ("extend", "extendleft") and _is_on_a_local(function)
        is_used = is_method or _is_one_of(function, *_CONSUMERS, *vars(itertools).values())
    return positional if is_used else []


def _is_on_a_local(step: Step) -> bool:
    """A list of the state sorts a set that extends it."""
    return any(each.opname.startswith(("LOAD_FAST", "LOAD_DEREF")) for each in step.inputs[:1])


def _passes_a_set_on(step: Step) -> bool:
    sets = [is_unordered(each.value) for each in step.inputs]
    if step.opname == "BINARY_OP" and sets:
        is_view = step.inputs[-1].opname == "CALL" and step.inputs[-1].inputs[0].argval in ("keys", "items")
        are_local = "=" not in step.argrepr and all(each.opname.startswith("LOAD_FAST") for each in step.inputs)
        is_set = sets[0] or (sets[-1] and are_local) or (is_view and step.argrepr == "&")
        return is_set and step.argrepr.rstrip("=") in ("|", "&", "-", "^")
    if step.opname.startswith("CALL") and sets:
        function = step.inputs[0]
        is_unbound = function.argval in _OPERATIONS and any(
            _is_one_of(each, set, frozenset) for each in function.inputs
        )
        return is_unbound or (_is_one_of(function, copy, deepcopy) and sets[-1])
    return step.opname == "EITHER" and any(
        is_unordered(each.value) and not _is_literal_of_integers(each) for each in step.inputs
    )


def _is_literal_of_integers(step: Step) -> bool:
    items = [each.argval if each.opname == "LOAD_CONST" else None for each in step.inputs]
    are_integers = all(type(each) in (int, frozenset) and not is_unordered(each) for each in items)
    return step.opname == "BUILD_SET" and bool(items) and are_integers


def _is_one_of(step: Step, *values: Any) -> bool:
    return any(step.value is each for each in values)


def is_unordered(value: Any) -> bool:
    """The hashes of integers are the same in every process."""
    return value is SET or (type(value) in (set, frozenset) and any(type(each) is not int for each in value))
