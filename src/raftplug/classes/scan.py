"""Reads the bytecode that some methods reach, for its hazards and for the classes that it names.

It follows global names, closures, defaults and imports into the application's own code, and into a library one call
deep.  It knows no types of local variables, so an attribute stands for the member of that name in every class seen.
"""

from __future__ import annotations

import builtins
import dis
import enum
import functools
import inspect
import random
import sys
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from importlib import import_module
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from raftplug.classes import hazards
from raftplug.libraries import is_library
from raftplug.typed.shapes import annotated, is_value_class, shape_of

UNCHECKED: Final = "_raftplug_unchecked"
"""The attribute of a function whose hazards do not count."""

_UNKNOWN: Final = object()
_SET: Final = object()  # The value is a set that the code has built.
_CONTAINERS: Final = (list, dict, set, deque, bytearray)
_CONSTRUCTORS: Final = ("__new__", "__init__", "__post_init__", "model_post_init", "__setattr__")
_NOT_IMPLIED: Final = ("__hash__", "__repr__", "__init_subclass__", "__getstate__", "__setstate__", "__annotate_func__")
_SKIPPED: Final = frozenset({"PUSH_NULL", "PRECALL", "EXTENDED_ARG", "NOP", "COPY", "POP_TOP", "NOT_TAKEN"})
_STORES: Final = frozenset({"STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE", "STORE_ATTR", "DELETE_ATTR"})
_ROLES: Final[dict[Any, str]] = {
    **dict.fromkeys((set, frozenset), "set"),
    **dict.fromkeys((list, tuple, enumerate, iter), "ordered"),
    **dict.fromkeys((sorted, len, sum, min, max), "orderless"),
}
_SORT: Final = "its order differs between processes; use sorted()"
_IN_LIBRARIES: Final = (hazards.CLOCK, hazards.RANDOM)


class Finding(NamedTuple):
    """A hazard in the code."""

    file: str
    line: int
    what: str
    advice: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line}: {self.what}: {self.advice}"


class Scan:
    """The code that some members of a class reach.

    Args:
        machine: the class.
        names: of the members.
        declared: further classes whose instances the code may get.

    Attributes:
        findings: the hazards.
        classes: the value classes and exceptions that the code or its annotations name.
    """

    def __init__(self, machine: type, names: Iterable[str], declared: Iterable[type] = ()) -> None:
        self.findings: dict[Finding, None] = {}
        self.classes: dict[type, None] = {}
        self.machine = machine
        self._packages = {_package(each) for each in machine.__mro__} - {"raftplug", *sys.stdlib_module_names}
        self._owners: dict[type, None] = {}
        self._names: set[str] = set()
        self._seen: dict[int, Any] = {}
        self._pending: deque[_Code] = deque()
        for kind in (machine, *declared):
            self._add_owner(kind)
        self._construct(machine, _place_of(machine))
        for name in names:
            self.name(name)
        while self._pending:
            self._pending.popleft().read()

    def name(self, name: str) -> None:
        """The code uses an attribute of that name."""
        if name not in self._names:
            self._names.add(name)
            for owner in list(self._owners):
                self._member(owner, name)

    def _is_own(self, thing: Any) -> bool:
        package = _package(thing)
        return package in self._packages or not is_library(package)

    def _add_owner(self, kind: type) -> None:
        for owner in kind.__mro__:
            if owner in self._owners or not self._is_own(owner):
                continue
            self._owners[owner] = None
            is_state = is_value_class(kind) or kind is self.machine
            for name, member in list(vars(owner).items()):
                is_cache = isinstance(member, functools.cached_property) or hasattr(type(member), "cache_info")
                if is_cache and is_state and not issubclass(kind, enum.Enum):
                    what = f"the cache of {owner.__name__}.{name}"
                    self._add(_place_of(getattr(member, "func", member)), what, "it would outlast changes; remove it")
                is_implied = name.startswith("__") and name not in (*_CONSTRUCTORS[:-1], *_NOT_IMPLIED)
                if name in self._names or (is_implied and type(member) is FunctionType):
                    self._member(owner, name)

    def _member(self, owner: type, name: str) -> None:
        member = vars(owner).get(name)
        if member is not None and (name not in _CONSTRUCTORS[:-1] or id(owner) in self._seen):
            self.use(member, _place_of(owner), f"{owner.__name__}.{name}")

    def _construct(self, kind: type, place: tuple[str, int]) -> None:
        for owner in filter(self._is_own, kind.__mro__):
            self._seen[id(owner)] = owner
            for name, member in list(vars(owner).items()):
                if name in _CONSTRUCTORS or name in _validators(owner):
                    self.use(member, place, f"{owner.__name__}.{name}")
        if is_value_class(kind) and not issubclass(kind, enum.Enum):
            for name, factory in shape_of(kind).factories.items():
                self.use(factory, place, f"the default of {kind.__name__}.{name}")

    def _add(self, place: tuple[str, int], what: str, advice: str) -> None:
        self.findings[Finding(*place, what, advice)] = None

    def use(self, value: Any, place: tuple[str, int], what: str, within: _Code | None = None) -> None:
        """The code at `place` uses a value."""
        advice = hazards.hazard(value, within is not None and within.is_constructor)
        if within is not None and within.caller is not None:
            if advice in _IN_LIBRARIES or (advice and what.endswith("uuid4")):
                self._add(within.caller[0], f"{within.caller[1]}, which uses {what}", advice)
        elif advice is not None:
            self._add(place, what, advice)
        elif isinstance(value, type):
            self._use_class(value, place)
        elif id(value) not in self._seen:
            self._seen[id(value)] = value
            self._follow(value, place, what)

    def _use_class(self, kind: type, place: tuple[str, int]) -> None:
        self._declare(kind)
        if self._is_own(kind) and id(kind) not in self._seen:
            self._construct(kind, place)

    def _declare(self, kind: type) -> None:
        if self._is_own(kind):
            self._add_owner(kind)
        is_error = issubclass(kind, Exception) and (self._is_own(kind) or kind.__module__ == "builtins")
        is_base = _package(kind) in ("enum", "pydantic") or kind is Exception or issubclass(self.machine, kind)
        if (is_error or is_value_class(kind)) and not is_base:
            self.classes[kind] = None

    def _follow(self, value: Any, place: tuple[str, int], what: str) -> None:
        parts: Iterable[Any] = ()
        if type(value) is FunctionType:
            if getattr(value, UNCHECKED, False):
                return
            if self._is_own(value):
                self._pending.append(_Code.of(self, value))
                for kind in annotated(value):
                    self._declare(kind)
            elif _package(value) not in ("raftplug", *sys.stdlib_module_names):
                self._pending.append(_Code.of(self, value, (place, what)))
            parts = [vars(value).get("__wrapped__")]
        elif isinstance(value, property):
            parts = value.fget, value.fset, value.fdel
        elif isinstance(value, functools.partial):
            parts = value.func, *value.args
        elif isinstance(value, dict | list | tuple):
            parts = [each for each in (value.values() if isinstance(value, dict) else value) if callable(each)]
        elif not isinstance(value, ModuleType):
            self._declare(type(value))
            is_bound = inspect.ismethod(value) or isinstance(value, staticmethod | classmethod)
            parts = [value.__func__ if is_bound else inspect.getattr_static(value, "__wrapped__", None)]
        for part in parts:
            if part is not None:
                self.use(part, place, what)


class _Code:
    """One code object, read from top to bottom.

    Args:
        scan: gets what it uses.
        code: the code.
        names: its globals.
        variables: the values of those of its variables that are known.
        caller: of a library's code, the place and the name of the call in the application.
    """

    def __init__(
        self, scan: Scan, code: CodeType, names: dict[str, Any], variables: dict[str, Any], caller: Any
    ) -> None:
        self.caller = caller
        self.is_constructor = code.co_name in _CONSTRUCTORS
        self._scan, self._code, self._globals, self._variables = scan, code, names, variables
        self._outer = set(variables).intersection(code.co_freevars)
        self._value: Any = _UNKNOWN  # What the last instruction has loaded …
        self._text = ""  # … and its name.
        self._module: Any = _UNKNOWN
        self._outside: dict[Any, tuple[str, Any]] = {}  # By the start of an expression: the object that it begins with.
        self._roles: dict[Any, str] = {}  # Likewise: the kind of built-in function that it calls.
        self._unordered: list[tuple[Any, Finding]] = []
        self._line = code.co_firstlineno

    @classmethod
    def of(cls, scan: Scan, function: FunctionType, caller: Any = None) -> _Code:
        code, defaults = function.__code__, function.__defaults__ or ()
        variables = dict(zip(reversed(code.co_varnames[: code.co_argcount]), reversed(defaults), strict=False))
        variables.update(function.__kwdefaults__ or {})
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # It is not assigned yet.
                variables[name] = cell.cell_contents
        variables.pop("__class__", None)
        if (
            code.co_name == "__init__" and "__dataclass_builtins_object__" in variables
        ) or "_HAS_DEFAULT_FACTORY" in variables:
            variables = {}  # Generated: `Scan` has the defaults.
        return cls(scan, code, function.__globals__, variables, caller)

    def read(self) -> None:
        steps = [each for each in dis.get_instructions(self._code) if each.opname not in _SKIPPED]
        for step, following in pairwise(steps):
            self._line = (step.positions and step.positions.lineno) or self._line
            start = (self._line, step.positions.col_offset if step.positions else None)
            self._check_change(step, start)
            before, self._value = self._value, self._load(step, start)
            self._check_order(step, following, start, before)
            if self._value is not _UNKNOWN and self._value is not _SET:
                self._use(following, start)
        for _, finding in self._unordered:
            self._scan.findings[finding] = None
        for constant in self._code.co_consts:
            if isinstance(constant, CodeType):
                inherited = {name: self._variables[name] for name in constant.co_freevars if name in self._variables}
                nested = _Code(self._scan, constant, self._globals, inherited, self.caller)
                nested._outer &= self._outer
                nested.is_constructor = self.is_constructor
                nested.read()

    def _load(self, step: dis.Instruction, start: Any) -> Any:
        """The value on top of the stack after an instruction, if it is known."""
        name, value = step.argval, self._value
        names = list(name) if type(name) is tuple and "FAST" in step.opname else [name]
        if step.opname.startswith(("STORE_FAST", "STORE_DEREF")):
            self._variables[names[0]] = value
        if step.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            self._text = name
            return self._globals.get(name, vars(builtins).get(name, _UNKNOWN))
        if "LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF":
            self._text = names[-1]
            return self._variables.get(names[-1], _UNKNOWN)
        if step.opname == "IMPORT_NAME":
            self._text, self._module = name, _imported(name)
            is_whole = "." in name and name not in sys.modules
            return _UNKNOWN if is_whole else self._module
        if step.opname == "IMPORT_FROM":
            self._text = name
            return getattr(self._module, name, _UNKNOWN)
        if step.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR", "STORE_ATTR"):
            if self.caller is None:
                self._scan.name(name)
            is_own, self._text = self._text in ("self", "cls"), f"{self._text}.{name}"
            if step.opname != "STORE_ATTR" and isinstance(value, ModuleType | type):
                with suppress(Exception):
                    return getattr(value, name)
            constant = inspect.getattr_static(self._scan.machine, name, None)
            if is_own and step.opname != "STORE_ATTR" and name.isupper() and isinstance(constant, _CONTAINERS):
                return constant
            if name == "__dict__" and not is_own:
                self._outside[start] = self._text, {}
            return _UNKNOWN
        self._text = ""
        return _UNKNOWN

    def _use(self, following: dis.Instruction, start: Any) -> None:
        value, place = self._value, (self._code.co_filename, self._line)
        is_prefix = following.opname in ("LOAD_ATTR", "LOAD_METHOD", "IMPORT_FROM")
        if isinstance(value, _CONTAINERS) or not (is_prefix or following.opname.startswith("CALL") or callable(value)):
            self._outside.setdefault(start, (self._text, value))
        elif following.opname in _STORES or is_prefix:
            self._outside[start] = self._text, value
        if isinstance(value, ModuleType):
            advice = hazards.of_module(value.__name__)
            if advice and not is_prefix and not following.opname.startswith("STORE_"):
                self._report(f"the module {value.__name__}", advice)
        elif value is random.Random and following.opname == "CALL" and not following.arg:
            self._report("random.Random without a seed", hazards.RANDOM)
        else:
            if (isinstance(value, type) or inspect.isbuiltin(value)) and value in _ROLES:
                self._roles[start] = _ROLES[value]
            self._scan.use(value, place, self._text, self)

    def _check_change(self, step: dis.Instruction, start: Any) -> None:
        """Report a change of an object outside the state."""
        if step.opname in ("STORE_GLOBAL", "DELETE_GLOBAL") or (
            step.opname == "STORE_DEREF" and step.argval in self._outer
        ):
            self._report(f"a change of the variable {step.argval}", hazards.IN_STATE)
        elif start in self._outside and start[1] is not None:
            text, value = self._outside[start]
            is_call = step.opname in ("LOAD_ATTR", "LOAD_METHOD") and step.argval in hazards.MUTATORS
            is_shared = isinstance(value, _CONTAINERS)
            if step.opname.startswith("CALL") and not is_shared:
                del self._outside[start]  # What a function returns may be a part of the state.
            if (is_call and is_shared) or (step.opname in _STORES and (is_shared or _holds_attributes(value))):
                self._report(f"a change of {text}, which is not tracked", hazards.IN_STATE)

    def _check_order(self, step: dis.Instruction, following: dis.Instruction, start: Any, before: Any) -> None:
        """Report a loop over a set that the code has built, and a list of it."""
        role = self._roles.get(start) if step.opname.startswith(("CALL", "BINARY_OP")) else None
        if isinstance(step.argval, CodeType) and step.argval.co_name == "<setcomp>":
            self._roles[start] = "set"
        elif role == "set" or step.opname in ("BUILD_SET", "SET_UPDATE"):
            self._value = _SET
        elif role == "orderless":
            self._unordered = [each for each in self._unordered if each[0] < start]
        elif before is _SET and start[1] is not None and self.caller is None:
            is_loop = (step.opname, following.opname) == ("GET_ITER", "FOR_ITER")
            if is_loop or (role == "ordered" and step.arg == 1):
                self._unordered.append(
                    (start, Finding(self._code.co_filename, self._line, "iteration over a set", _SORT))
                )

    def _report(self, what: str, advice: str) -> None:
        if self.caller is None:
            self._scan.findings[Finding(self._code.co_filename, self._line, what, advice)] = None


def _holds_attributes(value: Any) -> bool:
    return isinstance(value, ModuleType | type) or (hasattr(value, "__dict__") and not callable(value))


def _imported(name: str) -> Any:
    """The module that an import within a function names, if it is loaded or is one of Python's with a hazard."""
    if name not in sys.modules and name.partition(".")[0] in sys.stdlib_module_names and hazards.of_module(name):
        with suppress(ImportError):
            import_module(name)
    return sys.modules.get(name, _UNKNOWN)


def _validators(kind: type) -> set[str]:
    """The names of a pydantic model's validators."""
    decorators = getattr(kind, "__pydantic_decorators__", None)
    return {*getattr(decorators, "field_validators", ()), *getattr(decorators, "model_validators", ())}


def _package(thing: Any) -> str:
    module = thing.__globals__.get("__name__") if type(thing) is FunctionType else getattr(thing, "__module__", "")
    return str(module).partition(".")[0]


def _place_of(thing: Any) -> tuple[str, int]:
    code = getattr(inspect.unwrap(thing), "__code__", None)
    if code is not None:
        return code.co_filename, code.co_firstlineno
    functions = [each.__code__ for each in vars(thing).values() if type(each) is FunctionType]
    first = min(functions, key=lambda each: each.co_firstlineno, default=None)
    file = getattr(sys.modules.get(thing.__module__), "__file__", None) or (first.co_filename if first else "?")
    return file, getattr(thing, "__firstlineno__", first.co_firstlineno if first else 1)
