"""`code_of`: identifies the code and the Python that compute a state machine's results.

A module with a file counts by its syntax, and by all that it imports; another distribution counts by its version.
Code that no file describes counts by its bytecode, and by the values that it names and does not change.
"""

from __future__ import annotations

import dis
import logging
import os
import re
import sys
import threading
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from functools import cached_property, partial
from hashlib import sha256
from inspect import getattr_static
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from raftplug._machine.adapters import HOOK, subject_of
from raftplug._util.signatures import closure_of, defaults_of
from raftplug._util.sources import MUTATORS, Namespace, Source, along, loaded, nested, source_of

STABLE: Final = b"stable\0\0"
"""The id of every machine that declares `stable_transitions`, and has no `code_version`."""

_PLUGINS: Final = ("grpc", "http", "kv", "primitives", "queue", "sqlite", "tcp")
_OURS: Final = frozenset({"raftplug", *(f"raftplug_{each}" for each in _PLUGINS)})
_PYTHON: Final = "{} {}.{}".format(sys.implementation.name.replace("cpython", "Python"), *sys.version_info)
_STANDARD_LIBRARY: Final = os.path.dirname(os.path.dirname(logging.__file__))
_SCALARS: Final = (type(None), bool, float, complex, str, bytes, range, slice)
_APPLY: Final = ("apply_at", "apply_transition")
_MOST_FILES: Final = 1000
_MOST_BYTES: Final = 16 << 20
_MOST_VALUES: Final = 200_000
_LABEL_BYTES: Final = 120

_logger = logging.getLogger("raftplug")
_known: WeakKeyDictionary[Any, tuple[bytes, str]] = WeakKeyDictionary()
_lock = threading.RLock()
os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


class Code(NamedTuple):
    """The code of a state machine.

    Attributes:
        id: 8 bytes that are equal wherever the same code runs on the same minor version of Python.
        label: helps an operator to find that code; at most 120 bytes of UTF-8.
    """

    id: bytes
    label: str


def code_of(machine: object) -> Code:
    """Identify the code of a state machine, or of the subject of an adapter.  It imports nothing, and never raises.

    Call it before the machine loads a state: files are read at the first call, and `code_version` at each.
    """
    subject, version = subject_of(machine), ""
    digest, name = _identified(type(subject))
    with suppress(Exception):
        if digest != STABLE and not any(hasattr(type(subject), each) for each in (*_APPLY, HOOK)):
            apply = getattr(subject, _APPLY[0], None) or getattr(subject, _APPLY[1])  # It delegates.
            digest = _hash(digest, _identified(type(apply.__self__) if type(apply) is MethodType else apply)[0])
    with suppress(Exception):
        version = str.__str__(object.__getattribute__(subject, "code_version"))
    if version:
        digest = _hash(digest, version)
    end = f" [{_cut(version, 40)}]" if version else ""
    end += f" ({'stable' if digest == STABLE else digest[:4].hex()}), {_PYTHON}"
    return Code(digest, _cut(name, _LABEL_BYTES - len(end.encode())) + end)


def _identified(root: Any) -> tuple[bytes, str]:
    """The id and the name of a class or a function."""
    with suppress(KeyError, TypeError):
        return _known[root]
    name, walk, is_stable = f"{root.__module__}.{root.__qualname__}", _Walk(), False
    with _lock:
        try:
            is_stable = isinstance(root, type) and _is_stable(root)
            source = source_of(_module_of(root))
            name = (source and source.distribution) or name
            if not is_stable:
                walk.run(root)
        except Exception as error:
            _logger.warning("the fingerprint of %s is incomplete (%r): change its code_version with edits", name, error)
    found = STABLE if is_stable else _hash(_PYTHON, root.__qualname__, walk.parts), name
    with suppress(TypeError):  # A metaclass can make it unhashable.
        _known[root] = found
    return found


def _is_stable(kind: type) -> bool:
    """A member that a subclass adds counts as an override: it may be a new operation."""
    owner = next((each for each in kind.__mro__ if "stable_transitions" in vars(each)), object)
    added = (each for each in kind.__mro__ if each not in owner.__mro__)
    return vars(owner).get("stable_transitions") is True and not any(map(_members, added))


class _Walk:
    """Collects `parts`, which describe all that a class reaches, in an order that depends only on the code."""

    def __init__(self) -> None:
        self.parts: list[Any] = []
        self._own: set[str | None] = {None}  # The distributions that count by their source.
        self._sources: list[Source] = []
        self._paths: dict[str, int] = {}
        self._code: list[Any] = []  # Classes and functions.
        self._numbers: dict[int, int] = {}
        self._data: list[tuple[str, Any]] = []
        self._changed: set[str] = set()
        self._bytes = self._values = 0

    def run(self, root: Any) -> None:
        for module in map(_module_of, getattr(root, "__mro__", [root])):
            if not _is_given(module) and (source := source_of(module)):
                self._own.add(source.installed)
        self._value(root)
        while self._code or self._data:
            if self._code:
                each = self._code.pop(0)
                (self._class if isinstance(each, type) else self._function)(each)
            else:
                name, value = self._data.pop(0)
                self.parts.append(None if name in self._changed else (name, self._value(value)))
        for source in self._sources:
            self.parts.append(source.syntax[0])
            for name in source.syntax[1]:
                self._import(name)

    def _import(self, name: str) -> None:
        for module in () if name.partition(".")[0] in _OURS else along(name):
            if not self._module(module):
                break

    def _module(self, module: Namespace) -> bool:
        """Take in a module; returns whether it is the application's."""
        if _is_given(module):
            return False
        if (source := source_of(module)) is None:
            return True
        if source.installed not in self._own:
            self.parts.append(source.installed)
            return False
        if source.path not in self._paths:
            self._paths[source.path] = len(self._sources)
            self._bytes += len(source.text)
            if len(self._sources) == _MOST_FILES or self._bytes > _MOST_BYTES:
                self.parts += [each.syntax[0] for each in self._sources]
                raise OverflowError("it imports too much code")
            self._sources.append(source)
        self.parts.append(self._paths[source.path])
        return True

    def _class(self, kind: type) -> None:
        module, name = _module_of(kind), kind.__qualname__
        is_misnamed = kind.__module__ in ("builtins", "abc", "types") and module.get(name) is not kind  # As by exec.
        if not self._module(module) and not is_misnamed:
            return
        self.parts.append([self._value(each) for each in kind.__bases__])
        source = None if is_misnamed else source_of(module)
        is_unique = source is not None and len(source.definitions.get(name, ())) == 1 and "<locals>" not in name
        for fields in () if is_unique else ("__dataclass_fields__", "__pydantic_fields__"):
            for key, field in vars(kind).get(fields, {}).items():
                self._name(key, (field.default, field.default_factory))
        for key, member in _members(kind).items():
            if not is_unique:
                self._name(key, member)
            for each in _functions(member) if is_unique else ():
                if each.__globals__ is module:
                    self._function(each, with_values=False)

    def _function(self, function: FunctionType, with_values: bool = True) -> None:
        code, module = function.__code__, function.__globals__
        if "__create_fn__" in code.co_qualname or not self._module(module):  # The former is generated for a dataclass.
            return
        source = source_of(module)
        written: list[Any] = source.definitions.get(code.co_qualname, []) if source else []
        form = code if code in written else self._value(code)
        written = written if form is code else [self._value(each) for each in written]
        self.parts.append((code.co_qualname, written.index(form) if form in written else form))
        if not with_values or (written and "<locals>" not in code.co_qualname):
            return
        steps = [step for each in nested(code) for step in dis.get_instructions(each)]
        self._changed.update(_changed(steps))
        values = defaults_of(function)
        for name, value in closure_of(function).items():
            if not (written and isinstance(value, list | dict | set)):
                values[name] = value
        imported = ""
        for step in () if written else steps:
            if step.opname == "IMPORT_NAME":
                self._import(imported := step.argval)
            elif step.opname == "IMPORT_FROM":
                self._import(f"{imported}.{step.argval}")
            elif step.opname in ("LOAD_GLOBAL", "LOAD_NAME") and step.argval in module and step.argval[:2] != "__":
                values[step.argval] = module[step.argval]
        for name, value in values.items():
            self._name(name, value)
            for attribute in code.co_names if type(value) is ModuleType else ():
                self._import(f"{value.__name__}.{attribute}")

    def _name(self, name: str, value: Any) -> None:
        """Data waits until the code is read, which tells constants from variables."""
        if any(_functions(value)) or issubclass(type(value), type | ModuleType):
            self.parts.append((name, self._value(value)))
        else:
            self._data.append((name, value))

    def _value(self, value: Any, depth: int = 0) -> Any:
        """Describe a value without addresses and hash order, and queue the code in it."""
        kind, inner = type(value), partial(self._value, depth=depth + 1)
        self._values += 1
        if self._values > _MOST_VALUES or depth > 20:
            return None
        if kind is int or kind in _SCALARS or kind.__module__ in ("decimal", "fractions", "datetime"):
            return hex(value) if kind is int else ascii(value)
        if kind is re.Pattern:
            return value.pattern, value.flags
        if kind is CodeType:
            return _bytecode(value, inner)
        if issubclass(kind, list | tuple | dict):
            return kind.__name__, [inner(each) for each in list(value.items() if issubclass(kind, dict) else value)]
        if kind in (set, frozenset):
            return sorted(ascii(_Walk()._value(each, depth + 1)) for each in value)
        if kind in (ModuleType, BuiltinFunctionType):
            return value.__name__
        if kind is partial:
            return inner((value.func, value.args, value.keywords))
        if issubclass(kind, Enum):
            return inner((kind, value.value))
        if getattr(vars(kind).get("__dataclass_params__"), "frozen", False):
            return inner([kind, *(getattr(value, name, None) for name in kind.__dataclass_fields__)])
        functions: list[Any] = [each for each in _functions(value) if not _is_given(each.__globals__)]
        found = functions or [value if issubclass(kind, type | FunctionType) else kind]
        for each in found:
            if id(each) not in self._numbers:
                self._numbers[id(each)] = len(self._numbers)
                self._code.append(each)
        return [(each.__qualname__, self._numbers[id(each)]) for each in found]


def _bytecode(code: CodeType, describe: Any) -> Any:
    """The instructions of a code object, without what layout and docstrings change."""
    whole: Any = dis.Bytecode(code)
    steps = [each for each in whole if each.opname not in ("NOP", "EXTENDED_ARG")]
    place = partial(bisect_left, [each.offset for each in steps])
    parts: list[Any] = [code.co_varnames, code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount]
    for step in steps:
        if step.opcode in dis.hasconst:
            parts.append((step.opname, describe(code.co_consts[step.arg])))
        else:
            parts.append((step.opname, place(step.argval) if step.opcode in dis.hasjrel else step.arg))
    handlers = [(place(each.start), place(each.end), place(each.target)) for each in whole.exception_entries]
    return _hash(parts, handlers, code.co_names, code.co_freevars)


def _changed(steps: list[dis.Instruction]) -> Iterator[str]:
    """The names of the variables that some code assigns, and of the containers that it changes."""
    chains: dict[Any, list[str]] = {}  # By the start of an expression such as `a.b[c].d`: its names.
    for step in steps:
        chain = chains.setdefault(step.positions and (step.positions.lineno, step.positions.col_offset), [])
        is_name = step.opname.startswith("LOAD") and step.opcode not in dis.hasconst and type(step.argval) is str
        if step.opname in ("STORE_GLOBAL", "STORE_DEREF") or (step.opname == "STORE_ATTR" and set(chain) - {"self"}):
            yield step.argval
        elif step.opname in ("STORE_SUBSCR", "DELETE_SUBSCR") or (is_name and step.argval in MUTATORS):
            yield from chain
        elif is_name:
            chain.append(step.argval)


def _members(kind: type) -> dict[str, Any]:
    """The members in the body of a class, without those that Python and raftplug keep there."""
    return {
        name: each
        for name, each in list(vars(kind).items())
        if not name.startswith(("_raftplug_", "_abc_", "__annotate", "_replicated_methods", "_value2member"))
        and (not name.startswith("__") or any(_functions(each)))
    }


def _functions(member: Any, depth: int = 0) -> Iterator[FunctionType]:
    """The functions in a method, a property or a wrapper."""
    kind = type(member)
    if kind is FunctionType:
        yield member
    if kind is property:
        parts = [member.fget, member.fset, member.fdel]
    elif kind in (staticmethod, classmethod, MethodType):
        parts = [member.__func__]
    else:
        parts = [getattr_static(member, "func" if kind is cached_property else "__wrapped__", None)]
    for each in parts:
        if each is not None and depth < 10:
            yield from _functions(each, depth + 1)


def _module_of(thing: Any) -> Namespace:
    """The globals of a class or a function; `sys.modules` may lack them, or have newer ones."""
    members = list(vars(thing).values()) if isinstance(thing, type) else [thing]
    found = (each.__globals__ for member in members for each in _functions(member))
    return next((each for each in found if each.get("__name__") == thing.__module__), loaded(thing.__module__))


def _is_given(module: Namespace) -> bool:
    """Whether a module is raftplug's or Python's, and not the application's with the name of one of Python's."""
    package, file = str(module.get("__name__")).partition(".")[0], str(module.get("__file__"))
    is_elsewhere = file.endswith(".py") and not file.startswith(_STANDARD_LIBRARY)
    return package in _OURS or (package in sys.stdlib_module_names and not is_elsewhere)


def _hash(*parts: Any) -> bytes:
    return sha256(ascii(parts).encode()).digest()[:8]


def _cut(text: str, size: int) -> str:
    return " ".join(text[:size].split()).encode(errors="replace")[:size].decode(errors="ignore")
