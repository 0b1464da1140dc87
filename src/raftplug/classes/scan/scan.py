"""Reads the bytecode that some methods reach, for its hazards and for the classes that it names.

It follows global names, closures, defaults and imports through the class's own packages.  In other packages it looks
only for clocks and randomness, and only in the functions and classes that are named: which objects a library hands
out depends on how it is configured.

It knows no types of local variables, so an attribute stands for the member of that name in every class seen.
"""

from __future__ import annotations

import enum
import functools
import inspect
import sys
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from raftplug._util.libraries import is_application, own_packages
from raftplug._util.sources import Namespace, loaded
from raftplug.classes.decorators import held_by
from raftplug.classes.scan import hazards
from raftplug.classes.scan.bytecode import CONSTRUCTORS, CONTAINERS, Code
from raftplug.classes.scan.steps import UNKNOWN
from raftplug.classes.tracking.nested import MACHINE
from raftplug.errors import RaftplugError
from raftplug.typed.shapes import annotated, is_value_class, shape_of
from raftplug.typed.types import is_implied

UNCHECKED: Final = "_raftplug_unchecked"
"""The attribute of a function whose hazards do not count."""

_NOT_IMPLIED: Final = ("__hash__", "__repr__", "__init_subclass__", "__getstate__", "__setstate__", "__annotate_func__")
_IN_LIBRARIES: Final = (hazards.CLOCK, hazards.RANDOM)
_MOST_CALLS: Final = 1000
_MOST_DISTANT: Final = 200  # Functions and classes of other packages.


_Caller = tuple[tuple[str, int], str]
"""The place and the name of a call from the own code into another package."""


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
        is_thorough: also follow operands, arguments and results, and know more hazards.  Every new rule depends on
            this: what the basic scan finds decides whether an existing class runs, and what it stores.
        follows: tells which modules of other packages to read as if they were the class's own.  Such a scan serves
            to find classes; its findings mean nothing.
        most_functions: of those modules.

    Attributes:
        findings: the hazards in the own packages, and the clocks and randomness in the functions that those call.
        distant: the clocks and randomness that a thorough scan finds deeper in other packages.
        classes: the value classes and exceptions that the code or its annotations name.
        later: those, and the ones that release 0.3.0 did not declare.
        named: all classes that it names, other than the machine's own and its bases.
        containers: by id, the name and the value of each container outside the state that the code uses.
        assigned: the names of the attributes that it assigns.
        is_partial: whether it has passed over code of another package.
    """

    def __init__(
        self,
        machine: type,
        names: Iterable[str],
        declared: Iterable[type] = (),
        is_thorough: bool = False,
        follows: Callable[[Namespace], bool] | None = None,
        most_functions: int = sys.maxsize,
    ) -> None:
        names, declared = list(names), list(declared)
        self.is_thorough = is_thorough
        self.is_partial = False
        self._follows = follows
        self._functions_left = most_functions
        self._roots = names, declared
        self._results: dict[Any, Any] = {}
        self.findings: dict[Finding, None] = {}
        self.distant: dict[Finding, None] = {}
        self.classes: dict[type, None] = {}
        self.later: dict[type, None] = {}
        self.named: dict[type, None] = {}
        self.containers: dict[int, tuple[str, Any]] = {}
        self.assigned: set[str] = set()
        self.machine = machine
        self._packages = own_packages(machine)
        if not is_thorough:  # No release has refused a class for a module that has the name of one of Python's.
            self._packages -= sys.stdlib_module_names
        self._owners: dict[type, None] = {}
        self._names: set[str] = set()
        self._seen: dict[int, Any] = {}
        self._pending: deque[Code] = deque()
        self._others: deque[tuple[Any, _Caller]] = deque()  # What `_read_others` has yet to look at.
        for kind in (machine, *declared):
            self._add_owner(kind)
        self._construct(machine, _place_of(machine))
        for name in names:
            self.name(name)
        while self._pending:
            self._read(self._pending.popleft())
        if is_thorough:
            self._read_others()

    def thorough(self, declared: Iterable[type] = ()) -> Scan:
        """The thorough scan of the same code, with further declared classes."""
        return Scan(self.machine, self._roots[0], [*self._roots[1], *declared], is_thorough=True)

    def following(self, follows: Callable[[Namespace], bool]) -> Scan:
        """The scan of the same code that also reads these modules of other packages."""
        return Scan(self.machine, *self._roots, follows=follows)

    def _read(self, code: Code) -> None:
        try:
            code.read()
        except Exception:
            if self._follows is None:
                raise  # Otherwise, an odd object in another package must not keep a class from running.

    def _read_others(self) -> None:
        """Follow the functions and classes that were named in other packages, nearest first, to fill `distant`."""
        findings, self.findings = self.findings, self.distant
        seen: dict[int, Any] = {}
        while self._others and len(seen) < _MOST_DISTANT:
            value, caller = self._others.popleft()
            if id(value) not in seen and is_application(_module(value)) and not self._is_own(value):
                seen[id(value)] = value
                with suppress(Exception):
                    self._read_other(value, caller)
        self.findings = findings

    def _read_other(self, value: Any, caller: _Caller) -> None:
        if type(value) is FunctionType:
            if not getattr(value, UNCHECKED, False):
                Code.of(self, value, caller).read()
            return
        is_record = is_value_class(value) and not issubclass(value, enum.Enum)
        for name in (*CONSTRUCTORS[:-1], *(sorted(self._names) if is_record else ())):
            self._use_in_other(inspect.getattr_static(value, name, None), name, caller)
        for name, factory in shape_of(value).factories.items() if is_record else ():
            self._use_in_other(factory, f"the default of {value.__name__}.{name}", caller)

    def _use_in_other(self, value: Any, what: str, caller: _Caller) -> None:
        """Code of another package uses a value."""
        if isinstance(value, float | datetime):
            return  # It may be the time of the last flush, which is there in one process and not in another.
        advice = hazards.hazard(value, is_thorough=self.is_thorough)
        if advice in _IN_LIBRARIES or (advice and what.endswith("uuid4")):
            self.add(caller[0], f"{caller[1]}, which uses {what}", advice)
        elif advice is None:
            self._note_other(value, caller)

    def _note_other(self, value: Any, caller: _Caller) -> None:
        if inspect.ismethod(value) and isinstance(value.__self__, type):
            value = value.__func__
        if type(value) is FunctionType or isinstance(value, type):
            self._others.append((value, caller))

    def result(self, function: Any, arguments: list[Any], keywords: dict[str, Any]) -> Any:
        """Read a function of the application's with the arguments of one call; returns its result, if that is known."""
        function = inspect.unwrap(function, stop=lambda each: hasattr(each, UNCHECKED))
        if type(function) is not FunctionType or hasattr(function, UNCHECKED) or not self._is_own(function):
            return UNKNOWN
        names = function.__code__.co_varnames[: function.__code__.co_argcount]
        given = dict(zip(names, arguments, strict=False), **keywords)
        key = function, *((name, id(each)) for name, each in given.items())
        if key not in self._results and len(self._results) < _MOST_CALLS:
            self._results[key] = UNKNOWN  # For a recursive call.
            self._results[key] = Code.of(self, function, given=given).read()
        return self._results.get(key, UNKNOWN)

    def name(self, name: str, is_assigned: bool = False) -> None:
        """The code uses an attribute of that name."""
        if is_assigned:
            self.assigned.add(name)
        if name not in self._names:
            self._names.add(name)
            for owner in list(self._owners):
                self._member(owner, name)

    def class_container(self, name: str) -> Any:
        """The container of that name in the body of a class, unless instances have their own; else None."""
        for owner in self._owners:
            member = vars(owner).get(name)
            if isinstance(member, CONTAINERS) and not name.startswith("__"):
                is_copied = (owner in self.machine.__mro__ or hasattr(owner, MACHINE)) and not name.isupper()
                constructor = getattr(getattr(owner, "__init__", None), "__code__", None)
                if not is_copied and name not in getattr(constructor, "co_names", ()):
                    return member
        return None

    def _is_own(self, thing: Any) -> bool:
        if thing is self.machine or _package(thing) in self._packages:
            return True
        module = _module(thing)
        if self._follows is not None and self._follows(module):
            return True
        self.is_partial |= is_application(module)
        return False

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
                    self.add(_place_of(getattr(member, "func", member)), what, "it would outlast changes; remove it")
                is_implicit = name.startswith("__") and name not in (*CONSTRUCTORS[:-1], *_NOT_IMPLIED)
                if name in self._names or (is_implicit and type(member) is FunctionType):
                    self._member(owner, name)

    def _member(self, owner: type, name: str) -> None:
        member = vars(owner).get(name)
        if member is not None and (name not in CONSTRUCTORS[:-1] or id(owner) in self._seen):
            self.use(member, _place_of(owner), f"{owner.__name__}.{name}")

    def _construct(self, kind: type, place: tuple[str, int]) -> None:
        for owner in filter(self._is_own, kind.__mro__):
            self._seen[id(owner)] = owner
            for name, member in list(vars(owner).items()):
                if name in CONSTRUCTORS or name in _validators(owner):
                    self.use(member, place, f"{owner.__name__}.{name}")
        if is_value_class(kind) and not issubclass(kind, enum.Enum):
            shape = shape_of(kind)
            for name, default in {**shape.defaults({}), **shape.factories}.items():
                self.use(default, place, f"the default of {kind.__name__}.{name}")

    def add(self, place: tuple[str, int], what: str, advice: str) -> None:
        """Record a hazard."""
        self.findings[Finding(*place, what, advice)] = None

    def use(self, value: Any, place: tuple[str, int], what: str, within: Code | None = None) -> None:
        """The code at `place` uses a value."""
        if within is not None and within.caller is not None:
            self._use_in_other(value, what, within.caller)
            return
        advice = hazards.hazard(value, within is not None and within.is_constructor, self.is_thorough)
        if advice is not None:
            self.add(place, what, advice)
        elif isinstance(value, type):
            self._use_class(value, place)
            self._note_other(value, (place, what))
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
        is_error = issubclass(kind, Exception) and not issubclass(kind, RaftplugError)
        is_base = _package(kind) in ("enum", "pydantic") or kind is Exception or kind in self.machine.__mro__
        if not is_base:
            self.named[kind] = None
        if (is_error or is_value_class(kind)) and not is_base:
            self.classes[kind] = None
        if not is_base and (is_error or is_implied(kind)):
            self.later[kind] = None

    def _is_decorated(self, held: Any) -> bool:
        """Whether what a wrapper holds is, or may hold, a function of the application's."""
        if type(held) is FunctionType:
            return self._is_own(held) or held.__closure__ is not None
        return not isinstance(held, type) and (self._is_own(type(held)) or hasattr(held, "__wrapped__"))

    def _follow(self, value: Any, place: tuple[str, int], what: str) -> None:
        parts: Iterable[Any] = ()
        if type(value) is FunctionType:
            if getattr(value, UNCHECKED, False):
                return
            if self._is_own(value):
                if self._may_read(value):
                    self._pending.append(Code.of(self, value))
                for kind in annotated(value):
                    self._declare(kind)
            elif self._follows is None and _package(value) not in ("raftplug", *sys.stdlib_module_names):
                self._pending.append(Code.of(self, value, (place, what)))
            parts = [vars(value).get("__wrapped__")]
            if parts[0] is object.__setattr__ and _package(value) == "pydantic":
                return  # `validate_assignment` of a dataclass, which a record calls after it has logged the change.
            if self.is_thorough and _package(value) == "functools":
                parts = [*parts, *vars(value).get("registry", {}).values()]
        elif isinstance(value, property):
            parts = value.fget, value.fset, value.fdel
        elif isinstance(value, functools.partial):
            parts = value.func, *value.args, *(value.keywords.values() if self.is_thorough else ())
        elif self.is_thorough and isinstance(value, functools.partialmethod | functools.singledispatchmethod):
            parts = [value.func, getattr(value, "dispatcher", None)]
        elif isinstance(value, dict | list | tuple):
            parts = [each for each in (value.values() if isinstance(value, dict) else value) if callable(each)]
        elif self._is_of_other_object(value):
            return
        elif not isinstance(value, ModuleType):
            self._declare(type(value))
            is_bound = inspect.ismethod(value) or isinstance(value, staticmethod | classmethod)
            parts = [value.__func__ if is_bound else inspect.getattr_static(value, "__wrapped__", None)]
        if self.is_thorough and (callable(value) or hasattr(type(value), "__get__")):
            parts = [*parts, *(each for each in held_by(value) if self._is_decorated(each))]
        for part in parts:
            if part is not None:
                self.use(part, place, what)

    def _may_read(self, function: FunctionType) -> bool:
        """Count a function against `most_functions`, unless it is in one of the own packages."""
        if _package(function) in self._packages:
            return True
        self._functions_left -= 1
        return self._functions_left >= 0

    def _is_of_other_object(self, value: Any) -> bool:
        """Whether a value is a method of another package's object, as after `count = counter.add`."""
        if not inspect.ismethod(value) or isinstance(value.__self__, type) or type(value.__func__) is not FunctionType:
            return False
        return not self._is_own(value.__func__) and not self._is_own(inspect.unwrap(value.__func__))


def _validators(kind: type) -> set[str]:
    """The names of a pydantic model's validators."""
    decorators = getattr(kind, "__pydantic_decorators__", None)
    return {*getattr(decorators, "field_validators", ()), *getattr(decorators, "model_validators", ())}


def _module(thing: Any) -> Namespace:
    """Return the globals of the module that defines a function or a class."""
    if type(thing) is FunctionType:
        return thing.__globals__
    name = str(getattr(thing, "__module__", ""))
    module = loaded(name)
    return module if module.get("__name__") == name else {"__name__": name}


def _package(thing: Any) -> str:
    module = thing.__globals__.get("__name__") if type(thing) is FunctionType else getattr(thing, "__module__", "")
    return str(module).partition(".")[0]


def _place_of(thing: Any) -> tuple[str, int]:
    code = getattr(inspect.unwrap(thing), "__code__", None)
    if isinstance(code, CodeType):
        return code.co_filename, code.co_firstlineno
    members = [each for each in vars(thing).copy().values() if type(each) is FunctionType]
    functions = [inspect.unwrap(each) for each in members if each.__module__ == thing.__module__]
    first = min(
        (each.__code__ for each in functions if hasattr(each, "__code__")),
        key=lambda each: each.co_firstlineno,
        default=None,
    )
    file = getattr(sys.modules.get(thing.__module__), "__file__", None) or (first.co_filename if first else "?")
    return file, getattr(thing, "__firstlineno__", first.co_firstlineno if first else 1)
