"""Finds the bytecode instructions that depend on a set's iteration order, which differs between processes.

String hashes differ between processes, and so does the order of a set.  `list({"a", "b"})` would therefore give
replicas different results.  (Sets that earlier calls have stored are safe, since they iterate in a defined order.)

`SetOrder` makes one pass over the instructions.  It tracks which expressions are sets, and records a *use* wherever a
set's order becomes observable: in a loop, in `list(…)`, in `str.join`, and so on.  A use is canceled if an enclosing
expression discards the order again, as `sorted(x for x in names)` does.  An expression is identified by its `Start`;
all of its subexpressions start at the same position or later.

Only the thorough scan fills in each instruction's `inputs`.  In the basic scan, the rules that need them have no
effect.
"""

from __future__ import annotations

import enum
import inspect
import itertools
from collections import Counter, OrderedDict, deque
from copy import copy, deepcopy
from functools import reduce
from types import CodeType
from typing import Any, Final, NamedTuple

from raftplug.classes.scan.instructions import ATTRIBUTES, ELEMENTS, Instruction, Start

SET: Final = object()
"""Placeholder for a set that the code builds at runtime."""

SETTLED: Final = (-1, 0)
"""Replaces the `start` of a use that is final: no enclosing expression can cancel it by discarding the order."""


class _Role(enum.Enum):
    """What an expression is, or what calling it does to the order of its argument."""

    SET = "it is a set, or its call makes one"
    ORDERED = "its result has the order of its argument"
    ORDERLESS = "its result does not depend on that order"
    VIEW = "its call makes a view of a dict, on which the operators of sets make a set"


class OrderUse(NamedTuple):
    """A place where a set's iteration order becomes observable."""

    start: Start
    line: int


_FUNCTIONS: Final[dict[Any, _Role]] = {
    **dict.fromkeys((set, frozenset), _Role.SET),
    **dict.fromkeys((list, tuple, enumerate, iter), _Role.ORDERED),
    **dict.fromkeys((sorted, len, sum, min, max, any, all), _Role.ORDERLESS),
}
_METHODS: Final = {"join": _Role.ORDERED, "fromkeys": _Role.ORDERED, "keys": _Role.VIEW, "items": _Role.VIEW}
_SET_METHODS: Final = frozenset({"union", "intersection", "difference", "symmetric_difference", "copy"})
_SET_OPERATORS: Final = ("|", "&", "-", "^")
# The results of these functions depend on the iteration order of every argument.
_CONSUMERS: Final = (zip, map, filter, enumerate, dict, deque, Counter, OrderedDict, str, repr, format, reduce)
_CONSUMING_METHODS: Final = ("fromkeys", "format", "from_iterable")


class SetOrder:
    """Tracks sets through one function, and collects the uses of their order.

    Attributes:
        uses: the uses of a set's order found so far, excluding those that an enclosing expression has canceled.
    """

    def __init__(self) -> None:
        self.uses: list[OrderUse] = []
        # For each expression, keyed by its start position: whether it is a set, or else what calling it does to the
        # order of its argument.  For example, `list` keeps the order, and `sorted` discards it.
        self._roles: dict[Start, _Role | None] = {}

    def instruction(self, instruction: Instruction, before: Any, after: Any) -> bool:
        """Process one instruction, and update `uses`.  Return whether the instruction creates a set.

        `before` and `after` are the values on top of the stack before and after the instruction, as far as known.
        """
        role = self._roles.get(instruction.start)
        takes_set = is_unordered(before)
        if instruction.opname == "GET_ITER" and any(map(is_literal_of_integers, instruction.inputs)):
            takes_set = False
        self._note_role(instruction, takes_set, after)

        # If a comprehension's element or a subscript depends on a set's order, as in `list(names)[0]`, then the value
        # itself differs between processes.  Sorting the enclosing result cannot fix that, so make those uses final.
        if instruction.inputs and instruction.opname in (*ELEMENTS, "YIELD_VALUE", "BINARY_SUBSCR"):
            self._settle(instruction)
        if _discards_order(instruction, role):
            # An expression such as `sorted(…)` hides the order again, so cancel the uses inside it.  Final uses stay,
            # because their start is `SETTLED`, which is less than any real position.
            self.uses = [use for use in self.uses if use.start < instruction.start]
        self._note_uses(instruction, role, takes_set)
        # These functions select or number items by position, so sorting afterwards does not help either.
        if (
            _is_call(instruction)
            and instruction.inputs
            and _is_one_of(instruction.inputs[0], next, zip, enumerate, itertools.islice)
        ):
            self._settle(instruction)

        if _makes_set(instruction, role):
            self._roles[instruction.start] = _Role.SET
            return True
        return False

    def _note_role(self, instruction: Instruction, takes_set: bool, result: Any) -> None:
        """Record the *role* of the instruction's expression: whether it is a set, or how calling it affects an order.

        For example, `list` keeps its argument's order, and `sorted` discards it.  `result` is the instruction's value,
        if known.  `takes_set` says whether the instruction's operand is a set.
        """
        is_builtin = isinstance(result, type) or inspect.isbuiltin(result)  # Other values may not be hashable.
        if isinstance(instruction.argval, CodeType) and instruction.argval.co_name == "<setcomp>":
            self._roles[instruction.start] = _Role.SET
        elif is_builtin and result in _FUNCTIONS:
            self._roles[instruction.start] = _FUNCTIONS[result]
        elif is_unordered(result):
            self._roles[instruction.start] = _Role.SET
        elif instruction.opname in ATTRIBUTES:
            is_set_method = takes_set and instruction.argval in _SET_METHODS
            self._roles[instruction.start] = _Role.SET if is_set_method else _METHODS.get(instruction.argval)

    def _note_uses(self, instruction: Instruction, role: _Role | None, takes_set: bool) -> None:
        """Append to `uses` if `instruction` exposes a set's order, as in a loop, `list(names)` or `names.pop()`.

        `takes_set` says whether the instruction's operand is a set.  For a call, `role` says whether the called
        function keeps the order of its argument.
        """
        iterates = instruction.opname in ("GET_ITER", "LIST_EXTEND")
        is_ordered_call = _is_call(instruction) and role is _Role.ORDERED and instruction.arg == 1
        is_pop = instruction.opname in ATTRIBUTES and instruction.argval == "pop"
        has_column = instruction.start[1] is not None  # Without columns, an enclosing `sorted` cannot be detected.
        if takes_set and has_column and (iterates or is_ordered_call or is_pop):
            line = instruction.inputs[-1].line if instruction.inputs else instruction.line
            self.uses.append(OrderUse(instruction.start, line))
        for operand in _consumed_operands(instruction):
            if is_unordered(operand.value):
                self.uses.append(OrderUse(instruction.start, operand.line))

    def _settle(self, instruction: Instruction) -> None:
        """Make the uses inside the operands final, so that an enclosing `sorted(…)` cannot cancel them."""
        if not self.uses:
            return
        parts = list(instruction.inputs)
        for part in parts:  # The list grows during the loop.
            parts += [operand for operand in part.inputs if operand not in parts]
        first = min(part.start for part in parts)
        for position, use in enumerate(self.uses):
            if use.start >= first:
                self.uses[position] = use._replace(start=SETTLED)


def _is_call(instruction: Instruction) -> bool:
    return instruction.opname.startswith("CALL") and "INTRINSIC" not in instruction.opname


def _discards_order(instruction: Instruction, role: _Role | None) -> bool:
    """Return whether the result is independent of its input's order, as with `sorted(…)` or building a set.

    For a call, `role` classifies the called function.
    """
    begins_set = instruction.opname == "BUILD_SET" and not instruction.arg
    adds_to_set = instruction.opname == "SET_ADD" and bool(instruction.inputs)
    return begins_set or adds_to_set or (_is_call(instruction) and role in (_Role.SET, _Role.ORDERLESS))


def _makes_set(instruction: Instruction, role: _Role | None) -> bool:
    if instruction.opname == "BINARY_OP" and instruction.argrepr in _SET_OPERATORS and role in (_Role.SET, _Role.VIEW):
        return True
    if _passes_a_set_on(instruction):
        return True
    return (_is_call(instruction) and role is _Role.SET) or instruction.opname in ("BUILD_SET", "SET_UPDATE")


def _consumed_operands(instruction: Instruction) -> list[Instruction]:
    """Return the operands whose order affects an instruction's result without an explicit loop, as in unpacking."""
    unpacks = instruction.opname == "UNPACK_EX" or (instruction.opname == "UNPACK_SEQUENCE" and instruction.arg > 1)
    if unpacks or instruction.opname == "FORMAT_VALUE":
        return instruction.inputs
    if instruction.opname == "BINARY_OP":
        formats = instruction.argrepr == "%"
        extends_list = instruction.argrepr == "+=" and _is_on_a_local(instruction)
        return instruction.inputs[1:] if formats or extends_list else []
    if instruction.opname in ("CALL", "CALL_FUNCTION_EX") and instruction.inputs:
        return _consumed_arguments(instruction)
    return []


def _consumed_arguments(call: Instruction) -> list[Instruction]:
    """Return the arguments whose iteration order affects the result of `call`."""
    function, *arguments = call.inputs
    positional = arguments[: len(arguments) - len(call.keywords)]
    if _is_one_of(function, sorted, min, max):
        # With a `key` such as `len`, different items can compare equal, and the set's order then breaks the tie.
        keywords = arguments[len(positional) :]
        has_ties = any(keyword.value is len or keyword.argval in ("count", "get") for keyword in keywords)
        shows_order = len(positional) == 1 and has_ties
    elif call.opname == "CALL_FUNCTION_EX":  # `function(*items)`
        shows_order = function.value is not print and function.argval not in _SET_METHODS
    else:
        is_method = function.opname in ATTRIBUTES and function.argval in _CONSUMING_METHODS
        extends_list = function.argval in ("extend", "extendleft") and _is_on_a_local(function)
        shows_order = is_method or extends_list or _is_one_of(function, *_CONSUMERS, *vars(itertools).values())
    return positional if shows_order else []


def _is_on_a_local(instruction: Instruction) -> bool:
    """Return whether the first operand is a local variable, as in `items += names` or `items.extend(names)`.

    Extending a local list with a set makes the list's order unpredictable.  A list in the replicated state is safe,
    because it sorts the set's items first.
    """
    return bool(instruction.inputs) and instruction.inputs[0].opname.startswith(("LOAD_FAST", "LOAD_DEREF"))


def _passes_a_set_on(instruction: Instruction) -> bool:
    """Return whether an instruction's result is a set because one of its operands is a set."""
    if not instruction.inputs:
        return False
    first = instruction.inputs[0]
    last = instruction.inputs[-1]
    if instruction.opname == "BINARY_OP":
        is_view = last.opname == "CALL" and last.inputs[0].argval in ("keys", "items")
        # The left operand determines the result's type.  If that operand is an attribute, it may be a set in the
        # replicated state, whose order is well defined.  So a set on the right counts only if both operands are locals.
        are_local = "=" not in instruction.argrepr and all(
            operand.opname.startswith("LOAD_FAST") for operand in instruction.inputs
        )
        has_set = is_unordered(first.value) or (is_unordered(last.value) and are_local)
        intersects_view = is_view and instruction.argrepr == "&"
        return (has_set or intersects_view) and instruction.argrepr.rstrip("=") in _SET_OPERATORS
    if instruction.opname.startswith("CALL"):
        is_of_set_class = any(_is_one_of(owner, set, frozenset) for owner in first.inputs)  # `set.union(a, b)`
        is_copy = _is_one_of(first, copy, deepcopy) and is_unordered(last.value)
        return (first.argval in _SET_METHODS and is_of_set_class) or is_copy
    if instruction.opname == "EITHER":
        return any(is_unordered(branch.value) and not is_literal_of_integers(branch) for branch in instruction.inputs)
    return False


def is_literal_of_integers(instruction: Instruction) -> bool:
    """Return whether an instruction builds a set such as `{1, 2, 3}`, whose order is the same in every process."""
    if instruction.opname != "BUILD_SET" or not instruction.inputs:
        return False
    for item in instruction.inputs:
        # Python may have folded the items into one frozenset.
        is_integers = type(item.argval) in (int, frozenset) and not is_unordered(item.argval)
        if item.opname != "LOAD_CONST" or not is_integers:
            return False
    return True


def _is_one_of(instruction: Instruction, *values: Any) -> bool:
    return any(instruction.value is value for value in values)


def is_unordered(value: Any) -> bool:
    """Return whether `value` is a set whose order may differ between processes.  Integer sets have a stable order."""
    if value is SET:
        return True
    return type(value) in (set, frozenset) and any(type(item) is not int for item in value)
