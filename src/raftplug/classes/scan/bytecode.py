"""Reads one code object for a `Scan`: the known values that it loads, and its changes outside the state."""

from __future__ import annotations

import builtins
import inspect
import random
import sys
from collections import deque
from contextlib import suppress
from importlib import import_module
from importlib.util import resolve_name
from itertools import pairwise
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from raftplug._util.signatures import closure_of, defaults_of
from raftplug._util.sources import MUTATORS
from raftplug.classes.scan import hazards
from raftplug.classes.scan.set_order import SET, SETTLED, SetOrder, is_unordered
from raftplug.classes.scan.steps import ATTRIBUTES, COMPREHENSIONS, UNKNOWN, Step, compiled, linked

if TYPE_CHECKING:
    from raftplug.classes.scan.scan import Scan

CONTAINERS: Final = (list, dict, set, deque, bytearray)
CONSTRUCTORS: Final = ("__new__", "__init__", "__post_init__", "model_post_init", "__setattr__")

_STORES: Final = frozenset({"STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE", "STORE_ATTR", "DELETE_ATTR"})
_PASSED: Final = (*CONTAINERS, frozenset)  # The arguments that are followed into a function.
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
        self._value: Any = UNKNOWN  # What the last instruction has loaded …
        self._text = ""  # … and its name.
        self._module: Any = UNKNOWN
        self._outside: dict[Any, tuple[str, Any]] = {}  # By the start of an expression: the object that it begins with.
        self._methods: dict[Any, str] = {}  # Likewise: the name of the last attribute in it.
        self._result = UNKNOWN
        self._line = code.co_firstlineno

    @classmethod
    def of(cls, scan: Scan, function: FunctionType, caller: Any = None, given: Any = ()) -> Code:
        code, variables = function.__code__, defaults_of(function) | closure_of(function)
        variables.pop("__class__", None)
        if (
            code.co_name == "__init__" and "__dataclass_builtins_object__" in variables
        ) or "_HAS_DEFAULT_FACTORY" in variables:
            variables = {}  # Generated: `Scan` has the defaults.
        if scan.is_thorough and code.co_qualname == "__create_fn__.<locals>.__init__":
            variables = {}
        variables.update(given)
        return cls(scan, code, function.__globals__, variables, caller)

    def read(self) -> Any:
        """Report the hazards; returns `SET` if the code returns one."""
        uses = self._read()
        for _, self._line in uses:
            self._report("iteration over a set", "its order differs between processes; use sorted()")
        return self._result

    def _read(self) -> list[tuple[Any, int]]:
        """Returns the uses of a set's order: those in a comprehension are for the surrounding code to judge."""
        order, is_thorough = SetOrder(), self._scan.is_thorough
        nested = [each for each in self._code.co_consts if isinstance(each, CodeType)]
        for name, value in self._variables.items():
            self._note_container(name, value)
        for step, following in pairwise((linked if is_thorough else compiled)(self._code)):
            self._line, start = step.line, step.start
            if step.inputs:
                self._value, self._text = step.inputs[-1].value, step.inputs[-1].text
            self._check_change(step, start)
            before, self._value = self._value, self._load(step, start)
            if is_thorough:
                self._infer(step, following)
                if step.argval in nested and step.argval.co_name in COMPREHENSIONS:
                    nested.remove(step.argval)
                    uses = self._nested(step.argval)._read()
                    order.uses += [(SETTLED if at == SETTLED else start, line) for at, line in uses]
            if order.step(step, before, self._value):
                self._value = SET
            if step.opname == "CALL" and (self._methods.pop(start, ""), _arguments(step)) in _LOCAL_TIME:
                self._report("a conversion to local time", "it depends on the host; name a time zone")
            if self._value is not UNKNOWN and self._value is not SET:
                self._use(following, start)
            step.value, step.text = self._value, self._text
        for each in nested:
            self._nested(each).read()
        return order.uses

    def _nested(self, code: CodeType) -> Code:
        inherited = {name: self._variables[name] for name in code.co_freevars if name in self._variables}
        nested = Code(self._scan, code, self._globals, inherited, self.caller)
        nested._outer &= self._outer
        nested.is_constructor = self.is_constructor
        return nested

    def _infer(self, step: Step, following: Step) -> None:
        """Complete `_load` and `_check_change` with what the operands tell."""
        first = step.inputs[0] if step.inputs else step
        if step.opname == "IMPORT_NAME" and step.argval in hazards.THOROUGH.keys() & sys.stdlib_module_names:
            with suppress(ImportError):
                self._value = self._module = import_module(step.argval)
        elif step.opname == "IMPORT_NAME" and step.inputs[-1].argval is None:
            self._value = self._module = _imported(step.argval.partition(".")[0])  # `import a.b` loads a.
        elif step.opname == "IMPORT_NAME" and first.argval:
            with suppress(ImportError):
                name = resolve_name("." * first.argval + step.argval, self._globals.get("__package__"))
                self._value = self._module = _imported(name)
        elif step.opname in ATTRIBUTES and self._value is UNKNOWN:
            self._value = self._attribute(first, step.argval)
        elif step.opname == "EITHER":
            self._value, self._text = step.inputs[-1].value, step.inputs[-1].text
        elif step.opname == "BINARY_SUBSCR" and type(first.value) is dict:
            key = step.inputs[-1]
            items = [first.value.get(key.argval)] if key.opname == "LOAD_CONST" else first.value.values()
            self._value = SET if items and all(map(is_unordered, items)) else UNKNOWN
        elif step.opname == "BINARY_OP" and step.argrepr.endswith("=") and isinstance(first.value, CONTAINERS):
            self._report_change(first.text)
        elif step.opname == "RETURN_VALUE" and is_unordered(first.value):
            self._result = SET
        elif step.opname == "CALL" and step.inputs and self.caller is None:
            self._value = self._call(step, *step.inputs)
        elif step.opname == "STORE_ATTR" and callable(step.inputs[-1].value):
            self._report_change(step.inputs[-1].text)
        if step.opname in ATTRIBUTES and isinstance(self._value, CONTAINERS):
            self._outside[step.start] = self._text, self._value
        if type(self._value).__name__ == "lazy_import":
            self._value = _resolved(self._value)
        if step.opname in ATTRIBUTES and type(first.value) is ModuleType:
            if (name := f"{first.value.__name__}.{step.argval}") in hazards.OF_PROCESS:
                self._report(name, hazards.ARGUMENT)
        elif step.opname == "BINARY_OP" and "=" not in step.argrepr and following.argval in MUTATORS:
            self._outside.pop(step.start, None)  # The result is a new object.

    def _attribute(self, owner: Step, name: str) -> Any:
        """A container or a function that a known object holds, or a constant or computed set of `self`."""
        if owner.value is not UNKNOWN:
            found = inspect.getattr_static(owner.value, name, UNKNOWN)
            return found if isinstance(found, (*CONTAINERS, frozenset, BuiltinFunctionType)) else UNKNOWN
        found = self._member(owner, name)
        if isinstance(found, property):
            return self._scan.result(found.fget, [], {})
        return found if type(found) is frozenset and name.isupper() else UNKNOWN

    def _member(self, owner: Step, name: str) -> Any:
        """The member of an object's class, if that class is known."""
        if owner.value is not UNKNOWN:
            return inspect.getattr_static(type(owner.value), name, None)
        is_machine = any(
            self._code.co_qualname.startswith(f"{each.__qualname__}.") for each in self._scan.machine.__mro__
        )
        return inspect.getattr_static(self._scan.machine, name, None) if is_machine and owner.text == "self" else None

    def _call(self, step: Step, callee: Step, *arguments: Step) -> Any:
        """The result of a call, if it is known."""
        function, first = callee.value, arguments[0].value if arguments else UNKNOWN
        if function is random.Random and not _arguments(step):
            self._report("random.Random without a seed", hazards.RANDOM)
        elif any(function is each for each in hazards.CHANGERS):
            if isinstance(first, CONTAINERS) or _holds_attributes(first):
                self._report_change(arguments[0].text)
        elif function is getattr and len(arguments) > 1 and arguments[1].opname == "LOAD_CONST":
            self._text = f"{arguments[0].text}.{arguments[1].argval}"
            self._scan.name(str(arguments[1].argval))
            return getattr(first, str(arguments[1].argval), UNKNOWN) if isinstance(first, type) else UNKNOWN
        elif (
            (function is import_module or function is __import__) and arguments and arguments[0].opname == "LOAD_CONST"
        ):
            self._text = str(arguments[0].argval)
            return _imported(self._text)
        values = [each.value if each.value is SET or isinstance(each.value, _PASSED) else UNKNOWN for each in arguments]
        keywords = {name: values.pop() for name in reversed(step.keywords)}
        if function is UNKNOWN and callee.opname in ATTRIBUTES:
            function = self._member(callee.inputs[0], callee.argval)
            values[:0] = [] if type(function) is staticmethod else [callee.inputs[0].value]
        is_function = type(function) in (FunctionType, staticmethod, classmethod)
        return self._scan.result(function, values, keywords) if is_function else UNKNOWN

    def _load(self, step: Step, start: Any) -> Any:
        """The value on top of the stack after an instruction, if it is known."""
        name, value = step.argval, self._value
        names = list(name) if type(name) is tuple and "FAST" in step.opname else [name]
        if step.opname.startswith(("STORE_FAST", "STORE_DEREF")):
            self._variables[names[0]] = value
        if step.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            self._text = name
            return self._globals.get(name, vars(builtins).get(name, UNKNOWN))
        if "LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF":
            self._text = names[-1]
            return self._variables.get(names[-1], UNKNOWN)
        if step.opname == "LOAD_CONST" and type(name) is frozenset:
            return name
        if step.opname == "IMPORT_NAME":
            self._text, self._module = name, _imported(name)
            is_whole = "." in name and name not in sys.modules
            return UNKNOWN if is_whole else self._module
        if step.opname == "IMPORT_FROM":
            self._text = name
            return getattr(self._module, name, UNKNOWN)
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
            return UNKNOWN
        self._text = ""
        return UNKNOWN

    def _use(self, following: Step, start: Any) -> None:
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

    def _check_change(self, step: Step, start: Any) -> None:
        """Report a change of an object outside the state."""
        if step.opname in ("STORE_GLOBAL", "DELETE_GLOBAL") or (
            step.opname == "STORE_DEREF" and step.argval in self._outer
        ):
            self._report(f"a change of the variable {step.argval}", hazards.IN_STATE)
        elif start in self._outside and start[1] is not None:
            text, value = self._outside[start]
            is_call = step.opname in ("LOAD_ATTR", "LOAD_METHOD") and step.argval in MUTATORS
            is_shared = isinstance(value, CONTAINERS)
            if step.opname.startswith("CALL") and not is_shared:
                del self._outside[start]  # What a function returns may be a part of the state.
            if (is_call and is_shared) or (step.opname in _STORES and (is_shared or _holds_attributes(value))):
                self._report_change(text)

    def _report_change(self, name: str) -> None:
        self._report(f"a change of {name}, which is not tracked", hazards.IN_STATE)

    def _note_container(self, name: str, value: Any) -> None:
        if isinstance(value, CONTAINERS) and self.caller is None:
            self._scan.containers.setdefault(id(value), (name, value))

    def _report(self, what: str, advice: str) -> None:
        if self.caller is None:
            self._scan.add((self._code.co_filename, self._line), what, advice)


def _arguments(call: Step) -> int:
    """The number of a call's arguments, without those that are known to be None."""
    return int(call.arg) - sum(each.opname == "LOAD_CONST" and each.argval is None for each in call.inputs[1:])


def _holds_attributes(value: Any) -> bool:
    return isinstance(value, ModuleType | type) or (hasattr(value, "__dict__") and not callable(value))


def _imported(name: str) -> Any:
    """The module that an import within a function names, if it is loaded or is one of Python's with a hazard."""
    if name not in sys.modules and name.partition(".")[0] in sys.stdlib_module_names and hazards.of_module(name):
        with suppress(ImportError):
            import_module(name)
    return sys.modules.get(name, UNKNOWN)


def _resolved(lazy: Any) -> Any:
    """The value of a `lazy import`, if that loads nothing of the application's."""
    name = repr(lazy).split("'")[1]
    if name in sys.modules or name.partition(".")[0] in sys.stdlib_module_names:
        with suppress(ImportError):
            return lazy.resolve()
    return UNKNOWN
