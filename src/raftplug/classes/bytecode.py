"""Reads one code object for a `Scan`: the known values that it loads, and its changes outside the state."""

from __future__ import annotations

import builtins
import dis
import random
import sys
from collections import deque
from contextlib import suppress
from importlib import import_module
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from raftplug.classes import hazards
from raftplug.classes.set_order import SET, SetOrder

if TYPE_CHECKING:
    from raftplug.classes.scan import Scan

CONTAINERS: Final = (list, dict, set, deque, bytearray)
CONSTRUCTORS: Final = ("__new__", "__init__", "__post_init__", "model_post_init", "__setattr__")

_UNKNOWN: Final = object()
_SKIPPED: Final = frozenset({"PUSH_NULL", "PRECALL", "EXTENDED_ARG", "NOP", "COPY", "POP_TOP", "NOT_TAKEN"})
_STORES: Final = frozenset({"STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE", "STORE_ATTR", "DELETE_ATTR"})
_LOCAL_TIME: Final = {("fromtimestamp", 1), ("astimezone", 0)}  # With so many arguments.


class Code:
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
        self.is_constructor = code.co_name in CONSTRUCTORS
        self._scan, self._code, self._globals, self._variables = scan, code, names, variables
        self._outer = set(variables).intersection(code.co_freevars)
        self._value: Any = _UNKNOWN  # What the last instruction has loaded …
        self._text = ""  # … and its name.
        self._module: Any = _UNKNOWN
        self._outside: dict[Any, tuple[str, Any]] = {}  # By the start of an expression: the object that it begins with.
        self._methods: dict[Any, str] = {}  # Likewise: the name of the last attribute in it.
        self._line = code.co_firstlineno

    @classmethod
    def of(cls, scan: Scan, function: FunctionType, caller: Any = None) -> Code:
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
        order = SetOrder()
        for name, value in self._variables.items():
            self._note_container(name, value)
        for step, following in pairwise(steps):
            self._line = (step.positions and step.positions.lineno) or self._line
            start = (self._line, step.positions.col_offset if step.positions else None)
            self._check_change(step, start)
            before, self._value = self._value, self._load(step, start)
            if order.step(step, start, before, self._value):
                self._value = SET
            if step.opname == "CALL" and (self._methods.pop(start, ""), step.arg) in _LOCAL_TIME:
                self._report("a conversion to local time", "it depends on the host; name a time zone")
            if self._value is not _UNKNOWN and self._value is not SET:
                self._use(following, start)
        for self._line, _ in order.uses:
            self._report("iteration over a set", "its order differs between processes; use sorted()")
        for constant in self._code.co_consts:
            if isinstance(constant, CodeType):
                inherited = {name: self._variables[name] for name in constant.co_freevars if name in self._variables}
                nested = Code(self._scan, constant, self._globals, inherited, self.caller)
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
        if step.opname == "LOAD_CONST" and type(name) is frozenset:
            return name
        if step.opname == "IMPORT_NAME":
            self._text, self._module = name, _imported(name)
            is_whole = "." in name and name not in sys.modules
            return _UNKNOWN if is_whole else self._module
        if step.opname == "IMPORT_FROM":
            self._text = name
            return getattr(self._module, name, _UNKNOWN)
        if step.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR", "STORE_ATTR"):
            self._methods[start] = name
            if self.caller is None:
                self._scan.name(name, step.opname == "STORE_ATTR")
            is_own, self._text = self._text in ("self", "cls"), f"{self._text}.{name}"
            if step.opname != "STORE_ATTR" and isinstance(value, ModuleType | type):
                with suppress(Exception):
                    return getattr(value, name)
            if step.opname != "STORE_ATTR" and (constant := self._scan.class_container(name)) is not None:
                return constant
            if name == "__dict__" and not is_own:
                self._outside[start] = self._text, {}
            return _UNKNOWN
        self._text = ""
        return _UNKNOWN

    def _use(self, following: dis.Instruction, start: Any) -> None:
        value, place = self._value, (self._code.co_filename, self._line)
        is_prefix = following.opname in ("LOAD_ATTR", "LOAD_METHOD", "IMPORT_FROM")
        self._note_container(self._text, value)
        if isinstance(value, CONTAINERS) or not (is_prefix or following.opname.startswith("CALL") or callable(value)):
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
            is_shared = isinstance(value, CONTAINERS)
            if step.opname.startswith("CALL") and not is_shared:
                del self._outside[start]  # What a function returns may be a part of the state.
            if (is_call and is_shared) or (step.opname in _STORES and (is_shared or _holds_attributes(value))):
                self._report(f"a change of {text}, which is not tracked", hazards.IN_STATE)

    def _note_container(self, name: str, value: Any) -> None:
        if isinstance(value, CONTAINERS) and self.caller is None:
            self._scan.containers.setdefault(id(value), (name, value))

    def _report(self, what: str, advice: str) -> None:
        if self.caller is None:
            self._scan.add((self._code.co_filename, self._line), what, advice)


def _holds_attributes(value: Any) -> bool:
    return isinstance(value, ModuleType | type) or (hasattr(value, "__dict__") and not callable(value))


def _imported(name: str) -> Any:
    """The module that an import within a function names, if it is loaded or is one of Python's with a hazard."""
    if name not in sys.modules and name.partition(".")[0] in sys.stdlib_module_names and hazards.of_module(name):
        with suppress(ImportError):
            import_module(name)
    return sys.modules.get(name, _UNKNOWN)
