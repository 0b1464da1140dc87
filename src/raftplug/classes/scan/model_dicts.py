"""Finds writes through an object's `__dict__` or `vars()`, in a class whose state may hold pydantic models.

The `__dict__` of any other stored object is read-only or tracked.  pydantic needs a model's real dict, so a write to it
bypasses the undo log: a failed call does not undo it, and a keyed object may not be saved.  Tracking the write would
change the outcomes of logged calls, so these findings only ever cause a warning.

The types of variables are unknown.  So every object is assumed to be a model, except for the `self` of another class.
"""

from __future__ import annotations

import inspect
import operator
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType
from typing import Any, Final

from raftplug._util.libraries import is_application
from raftplug._util.sources import MUTATORS
from raftplug.classes.scan.bytecode import CONSTRUCTORS
from raftplug.classes.scan.scan import UNCHECKED, Finding, Scan
from raftplug.classes.scan.steps import ATTRIBUTES, Step, linked
from raftplug.typed.kinds import is_model

_ADVICE: Final = "if that is a pydantic model, a keyed object can lose the change; assign to the field, or use setattr"
# These run on a new object, or during an assignment that has already put the object's fields in the undo log.
_HARMLESS: Final = (*CONSTRUCTORS, "__delattr__", "__set__", "__delete__", "__copy__", "__deepcopy__", "__setstate__")
_OPERATORS: Final = ("__setitem__", "__delitem__", "__iadd__", "__isub__", "__ior__")  # No caller names these.
_CHANGERS: Final = (operator.setitem, operator.delitem, operator.ior)

_Aliases = dict[str, str]
"""Maps each variable that holds an object's `__dict__` to the source text of that `__dict__`."""


def untracked_writes(scan: Scan, declared: Iterable[type]) -> list[Finding]:
    """Return the writes to a `__dict__` in the code that `scan` has read.  `declared` are the storable classes."""
    classes = [scan.machine, *scan.named, *declared]
    models = list(filter(is_model, classes))
    return list(_Search(_with_methods(scan.functions, models), classes).findings) if models else []


def _with_methods(functions: Iterable[FunctionType], models: list[type]) -> list[FunctionType]:
    """Return `functions`, and the methods of `models` that they may call.

    The scan reads only the class's own packages, and a model is often defined in another.
    """
    unread = [
        (name, method)
        for base in dict.fromkeys(base for model in models for base in model.__mro__)
        for name, method in list(vars(base).items())
        if type(method) is FunctionType and is_application(method.__globals__) and not hasattr(method, UNCHECKED)
    ]
    found = list(functions)
    for function in found:  # The loop appends to this list.
        names = {*_names_in(function.__code__), *_OPERATORS}
        found += [method for name, method in unread if name in names]
        unread = [(name, method) for name, method in unread if name not in names]
    return list(dict.fromkeys(found))


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _names_in(inner)


class _Search:
    """Reads functions, and follows each `__dict__` through variables and into the functions that it is passed to.

    Args:
        functions: the functions to read.
        classes: the classes that may own these functions.
    """

    def __init__(self, functions: Iterable[FunctionType], classes: list[type]) -> None:
        self.findings: dict[Finding, None] = {}
        self._functions = list(functions)
        self._read_already: set[tuple[CodeType, frozenset[str]]] = set()
        methods = {code for kind in classes for code, _ in _methods(kind)}
        self._of_other_classes = methods - {code for kind in filter(is_model, classes) for code, _ in _methods(kind)}
        harmless = {code for kind in classes for code, is_harmless in _methods(kind) if is_harmless}
        for function in self._functions:
            if function.__code__ not in harmless and function.__code__.co_name not in _HARMLESS:
                self._read(function, function.__code__, {})

    def _read(self, function: FunctionType, code: CodeType, aliases: _Aliases) -> None:
        """Record the writes in `code`, which is that of `function` or is nested in it."""
        if (code, frozenset(aliases)) in self._read_already:
            return
        self._read_already.add((code, frozenset(aliases)))
        dicts: dict[Step, str] = {}  # The steps that produce a `__dict__`, with its source text.
        for step in linked(code, joins_all_branches=True):
            step.text = _text_of(step)
            if text := self._dict_from(step, function, aliases, dicts):
                dicts[step] = text
            changed = _changed_by(step, function)
            if changed in dicts:
                what = f"a change of {dicts[changed]}, which is not tracked"
                self.findings[Finding(code.co_filename, step.line, what, _ADVICE)] = None
            if step.opname in ("STORE_FAST", "STORE_DEREF"):
                aliases[step.argval] = dicts.get(step.inputs[0], "") if step.inputs else ""
            elif step.opname == "CALL" and not dicts.keys().isdisjoint(step.inputs[1:]):
                self._follow(step, function, dicts)
        for inner in code.co_consts:
            if isinstance(inner, CodeType):
                self._read(function, inner, {name: aliases[name] for name in inner.co_freevars if aliases.get(name)})

    def _dict_from(self, step: Step, function: FunctionType, aliases: _Aliases, dicts: dict[Step, str]) -> str | None:
        """If `step` produces the `__dict__` of what may be a model, return that dict's source text."""
        if _loads_variable(step):
            return aliases.get(step.argval)
        if step.opname == "EITHER":
            return next(filter(None, map(dicts.get, step.inputs)), None)
        owner = _owner_of_dict(step)
        code = function.__code__
        if owner is None or (code in self._of_other_classes and owner.text in code.co_varnames[:1]):
            return None
        return f"{owner.text or 'an object'}.__dict__"

    def _follow(self, call: Step, caller: FunctionType, dicts: dict[Step, str]) -> None:
        """Read the functions that `call` may call, knowing which of their parameters receive a `__dict__`."""
        callee, *arguments = call.inputs
        keywords = {name: arguments.pop() for name in reversed(call.keywords)}
        value = _global_value(callee, caller)
        for function in self._functions:
            code = function.__code__
            if function is value or (callee.opname in ATTRIBUTES and code.co_name == callee.argval):
                is_bound = function is not value and code.co_varnames[:1] in (("self",), ("cls",))
                given = dict(zip(code.co_varnames[is_bound : code.co_argcount], arguments, strict=False), **keywords)
                self._read(function, code, {name: dicts[step] for name, step in given.items() if step in dicts})


def _methods(kind: type) -> Iterator[tuple[CodeType, bool]]:
    """Yield the code of each method that receives an instance of `kind`, and whether it may write to its `__dict__`.

    A property's setter may, and so may a validator: they run only during an assignment, or on a new object.
    """
    validators = getattr(getattr(kind, "__pydantic_decorators__", None), "model_validators", ())
    for base in kind.__mro__:
        for name, member in list(vars(base).items()):
            parts = [(member, name in validators)]
            if type(member) is property:
                parts = [(member.fget, False), (member.fset, True), (member.fdel, True)]
            for part, is_harmless in parts:
                if type(part) is FunctionType:
                    yield getattr(inspect.unwrap(part), "__code__", part.__code__), is_harmless


def _owner_of_dict(step: Step) -> Step | None:
    """If `step` is `x.__dict__`, `vars(x)` or `getattr(x, "__dict__")`, return the step that produced `x`."""
    if step.opname in ATTRIBUTES and step.argval == "__dict__":
        return step.inputs[0]
    if step.opname != "CALL" or len(step.inputs) < 2:
        return None
    callee, first, *others = step.inputs
    names_dict = bool(others) and others[0].opname == "LOAD_CONST" and others[0].argval == "__dict__"
    is_getter = callee.text in ("getattr", "object.__getattribute__")
    return first if callee.text == "vars" or (is_getter and names_dict) else None


def _changed_by(step: Step, function: FunctionType) -> Step | None:
    """If `step` changes a container in place, return the step that produced the container."""
    operands = step.inputs
    if step.opname == "STORE_SUBSCR":
        return operands[1]
    is_mutator = step.opname in ATTRIBUTES and step.argval in MUTATORS
    if is_mutator or step.opname == "DELETE_SUBSCR" or (step.opname == "BINARY_OP" and step.argrepr == "|="):
        return operands[0]
    if step.opname == "CALL" and len(operands) > 1:
        value = _global_value(operands[0], function)
        if any(value is changer for changer in _CHANGERS):
            return operands[1]
    return None


def _loads_variable(step: Step) -> bool:
    return step.opname.startswith("LOAD_FAST") or step.opname == "LOAD_DEREF"


def _text_of(step: Step) -> str:
    """Return the source text of a name such as `self.profile`, or "" for any other expression."""
    if step.opname in ATTRIBUTES and step.inputs[0].text:
        return f"{step.inputs[0].text}.{step.argval}"
    return str(step.argval) if _loads_variable(step) or step.opname == "LOAD_GLOBAL" else ""


def _global_value(step: Step, function: FunctionType) -> Any:
    """Return the value of a global or of its attribute, such as `operator.setitem`, without running code; or None."""
    if step.opname in ATTRIBUTES:
        return inspect.getattr_static(_global_value(step.inputs[0], function), step.argval, None)
    return function.__globals__.get(step.argval) if step.opname == "LOAD_GLOBAL" else None
