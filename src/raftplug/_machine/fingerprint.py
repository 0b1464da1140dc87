"""`code_of`: identifies the code and the Python that compute a state machine's results.

A module with a file counts by its syntax, and by all that it imports, in whatever package and however installed.
Code that no file describes counts by its bytecode, and by the values that it names and does not change.
"""

from __future__ import annotations

import dis
import logging
import re
import sys
import threading
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum
from functools import cached_property, lru_cache, partial
from inspect import getattr_static
from types import BuiltinFunctionType, CodeType, FunctionType, GetSetDescriptorType, MethodType, ModuleType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from raftplug._machine.adapters import HOOK, subject_of
from raftplug._machine.data_files import data_files
from raftplug._machine.identity import Code as Code
from raftplug._machine.identity import Identity, hashed
from raftplug._machine.legacy import contents_in_050, data_in_050, release_in_040, roots_of
from raftplug._machine.surroundings import surroundings
from raftplug._util import forks
from raftplug._util.libraries import OURS, is_application, is_given, own_packages, package_of
from raftplug._util.signatures import closure_of, defaults_of
from raftplug._util.sources import MUTATORS, Namespace, Source, Syntax, along, loaded, nested, source_of

STABLE: Final = b"stable\0\0"
"""The id of every machine that declares `stable_transitions`, and has no `code_version`."""
PROXIED: Final = "_raftplug_proxied"
"""The attribute of a method with a decorator that release 0.4.0 drops, so that the same source is other code there."""

_PYTHON: Final = "{} {}.{}".format(sys.implementation.name.replace("cpython", "Python"), *sys.version_info)
_SCALARS: Final = (type(None), bool, float, complex, str, bytes, range, slice)
_APPLY: Final = ("apply_at", "apply_transition")
_MOST_FILES: Final = 1000
_MOST_BYTES: Final = 16 << 20
_MOST_OTHER_BYTES: Final = 4 << 20
_MOST_OTHER_PARSED: Final = 128 << 10  # Bytes of other packages.  Parsing takes about a second for each MiB.
_MOST_VALUES: Final = 200_000
_LABEL_BYTES: Final = 120

_logger = logging.getLogger("raftplug")
_known: WeakKeyDictionary[Any, _Fingerprint] = WeakKeyDictionary()
_lock = threading.RLock()


def _forked() -> None:
    global _lock
    _lock = threading.RLock()


forks.on_fork(_forked)


class _Fingerprint(NamedTuple):
    id: bytes
    earlier: bytes  # By the rules of release 0.4.0.
    previous: bytes | None  # By those of release 0.5.0; None for code that imports no other package.
    name: str

    def joined(self, value: Any, earlier: Any, previous: Any = None) -> _Fingerprint:
        """Return the fingerprint with a further value, which the earlier releases may know by other values."""
        id = hashed(self.id, value)
        if self.previous is None and previous is None:
            return _Fingerprint(id, hashed(self.earlier, earlier), None, self.name)
        previous_id = hashed(self.previous or self.id, previous or value)
        return _Fingerprint(id, hashed(self.earlier, earlier), previous_id, self.name)


def code_of(machine: object) -> Code:
    """As `identity_of`, for a caller that compares no stored names."""
    return identity_of(machine).code


def identity_of(machine: object) -> Identity:
    """Identify the code of a state machine, or of the subject of an adapter.  It imports none of it, and never raises.

    Call it before the machine loads a state: files are read at the first call, and `code_version` at each.
    """
    subject, version, parts, used = subject_of(machine), "", {}, None
    found = _identified(type(subject))
    with suppress(Exception):
        if found.id != STABLE and not any(hasattr(type(subject), each) for each in (*_APPLY, HOOK)):
            apply = getattr(subject, _APPLY[0], None) or getattr(subject, _APPLY[1])  # It delegates.
            found = found.joined(*_identified(type(apply.__self__) if type(apply) is MethodType else apply)[:3])
    with suppress(Exception):
        version = str.__str__(object.__getattribute__(subject, "code_version"))
    with suppress(Exception):
        if type(object.__getattribute__(subject, "used_parts")) is set:
            parts, used = dict.copy(subject.code_parts), subject.used_parts
    if version or parts:
        found = found.joined(None if version in parts.values() else version, version)
    end = f" [{_cut(version, 40)}]" if version else ""
    end += f" ({'stable' if found.id == STABLE else found.id[:4].hex()}), {_PYTHON}"
    label = _cut(found.name, _LABEL_BYTES - len(end.encode())) + end
    return Identity(Code(found.id, label), found.earlier, parts, used, found.previous)


def _identified(root: Any) -> _Fingerprint:
    """That of a class or a function."""
    with suppress(KeyError, TypeError):
        return _known[root]
    name, is_stable = f"{root.__module__}.{root.__qualname__}", False
    walk, earlier, previous = _Walk(), _Walk(release_in_040), _Walk(contents_in_050)
    forks.notice()
    with _lock:
        try:
            is_stable = isinstance(root, type) and _is_stable(root)
            source = source_of(_module_of(root))
            name = source.distribution.release if source and source.distribution else name
            if not is_stable:
                with suppress(Exception):
                    earlier.run(root)
                with suppress(Exception):
                    previous.run_with_surroundings(root)
                walk.run_with_surroundings(root)
        except Exception as error:
            _logger.warning("the fingerprint of %s is incomplete (%r): change its code_version with edits", name, error)
    id, earlier_id, previous_id = (
        STABLE if is_stable else hashed(_PYTHON, root.__qualname__, each.parts) for each in (walk, earlier, previous)
    )
    found = _Fingerprint(id, earlier_id, previous_id if walk.has_others or previous_id != id else None, name)
    with suppress(TypeError):  # A metaclass can make it unhashable.
        _known[root] = found
    return found


@lru_cache(maxsize=1)
def _far_modules(search_path: tuple[str, ...]) -> dict[str, Namespace]:
    """Return the memo for what skimmed files import.  All classes share it, since they often import one library."""
    return {}


_far_data_files: Final = lru_cache(maxsize=4096)(data_files)


def _version_of(package: str) -> list[bytes]:
    """Return what tells the releases of a package apart: the hashes of its `__init__` and of its module `version`."""
    sources = map(source_of, along(f"{package}.version"))
    return [source.skimmed.digest for source in sources if source]


def _is_stable(kind: type) -> bool:
    """A member that a subclass adds counts as an override: it may be a new operation."""
    owner = next((each for each in kind.__mro__ if "stable_transitions" in vars(each)), object)
    added = (each for each in kind.__mro__ if each not in owner.__mro__)
    return vars(owner).get("stable_transitions") is True and not any(map(_members, added))


class _Walk:
    """Collects `parts`, which describe all that a class reaches, in an order that depends only on the code.

    Args:
        library: for the fingerprint of an earlier release.  Given a file and those of the class, it returns what stands
            for the file's whole library, or None if the file counts itself.

    Attributes:
        has_others: whether the class reaches a package other than its own.
    """

    def __init__(self, library: Callable[[Source, list[Source]], str | None] | None = None) -> None:
        self.parts: list[Any] = []
        self.has_others = False
        self._library = library
        self._packages: frozenset[str] = frozenset()
        self._skimmed: set[str] = set()  # The paths of the files that are not parsed.
        self._data_files: list[Any] = []
        self._found: dict[str, Namespace] = {}
        self._other_bytes = 0
        self._roots: list[Source] = []
        self._uses: set[str] = set()  # As `Syntax.uses`, of the code that no file describes.
        self._sources: list[Source] = []
        self._paths: dict[str, int] = {}
        self._code: list[Any] = []  # Classes and functions.
        self._numbers: dict[int, int] = {}
        self._data: list[tuple[str, Any]] = []
        self._changed: set[str] = set()
        self._files = self._bytes = self._values = 0

    def run(self, root: Any) -> None:
        self._roots = roots_of(map(_module_of, getattr(root, "__mro__", [root])))
        self._packages = own_packages(root) if isinstance(root, type) else frozenset({package_of(_module_of(root))})
        self._value(root)
        while self._code or self._data:
            if self._code:
                each = self._code.pop(0)
                (self._class if isinstance(each, type) else self._function)(each)
            else:
                name, value = self._data.pop(0)
                self.parts.append(None if name in self._changed else (name, self._value(value)))
        for source in self._sources:
            syntax = self._syntax(source)
            self.parts.append(syntax.digest)
            found = _far_modules(tuple(sys.path)) if source.path in self._skimmed else self._found
            for name in syntax.imports:
                self._import(name, found)

    def run_with_surroundings(self, root: Any) -> None:
        """Like `run`; also add what the code uses outside its modules, even if the walk ends early."""
        try:
            self.run(root)
        finally:
            syntaxes = [self._syntax(source) for source in self._sources]
            uses = self._uses.union(*(syntax.uses for syntax in syntaxes))
            self.parts += surroundings(uses, [syntax.docstrings for syntax in syntaxes])
            self.parts += data_in_050(self._sources, self._roots) if self._library else self._data_files

    def _syntax(self, source: Source) -> Syntax:
        return source.skimmed if source.path in self._skimmed else source.syntax

    def _import(self, name: str, found: dict[str, Namespace] | None = None) -> None:
        for module in () if name.partition(".")[0] in OURS else along(name, found):
            if not self._module(module):
                break

    def _module(self, module: Namespace) -> bool:
        """Take in a module; returns whether the code in it counts piece by piece."""
        if is_given(module):
            return False
        if (source := source_of(module)) is None:
            return True
        if self._library is None and package_of(module) not in self._packages:
            return self._other_module(module, source)
        if self._library and (library := self._library(source, self._roots)):
            self.parts.append(library)
            self._uses.add("assert")  # Few libraries have none.
            return False
        if source.path not in self._paths:
            self._paths[source.path] = len(self._sources)
            self._bytes += len(source.text)
            self._files += 1
            if self._files > _MOST_FILES or self._bytes > _MOST_BYTES:
                self.parts += [self._syntax(each).digest for each in self._sources]
                raise OverflowError("it imports too much code")
            self._sources.append(source)
        self.parts.append(self._paths[source.path])
        return True

    def _other_module(self, module: Namespace, source: Source) -> bool:
        """Take in a module of another package.

        Behind one import there may be a large library.  So only the nearest files are parsed, and the farthest are
        left out: the walk goes breadth first.
        """
        self.has_others = True
        if not is_application(module):
            # pydantic and attrs count by their version: that they can handle time zones is no use of one.
            self.parts.append(_version_of(package_of(module)))
            self._uses.add("assert")
            return False
        if source.path not in self._paths:
            if self._other_bytes > _MOST_OTHER_BYTES:
                return False
            self._other_bytes += len(source.text)
            if self._other_bytes > _MOST_OTHER_PARSED:
                self._skimmed.add(source.path)
            self._paths[source.path] = len(self._sources)
            self._sources.append(source)
            is_far = source.path in self._skimmed
            self._data_files += _far_data_files(source) if is_far else data_files(source)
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
            if type(member) is FunctionType and PROXIED in vars(member):
                self.parts.append((key, PROXIED))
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
        self._uses.update(() if written else _uses(steps, {**module, **values}))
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
            return sorted(ascii(_Walk(self._library)._value(each, depth + 1)) for each in value)
        if kind in (ModuleType, BuiltinFunctionType):
            return value.__name__
        if kind is partial:
            return inner((value.func, value.args, value.keywords))
        if issubclass(kind, Enum):
            return inner((kind, value.value))
        if getattr(vars(kind).get("__dataclass_params__"), "frozen", False):
            return inner([kind, *(getattr(value, name, None) for name in kind.__dataclass_fields__)])
        inside = _functions(value, through_proxies=self._library is not release_in_040)
        functions: list[Any] = [each for each in inside if not is_given(each.__globals__)]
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
    return hashed(parts, handlers, code.co_names, code.co_freevars)


def _uses(steps: list[dis.Instruction], values: Namespace) -> Iterator[str]:
    """As `Syntax.uses`.  Bytecode has lost its asserts already, where they do not run."""
    owner = ""
    for step in steps:
        name = step.argval if type(step.argval) is str and step.opcode not in dis.hasconst else ""
        value = values.get(name)
        if step.opname in ("LOAD_ATTR", "LOAD_METHOD", "IMPORT_FROM"):
            yield f"{owner}.{name}"
        elif step.opname == "BINARY_OP":
            yield step.argrepr.rstrip("=")
        elif type(value) in (BuiltinFunctionType, FunctionType, type):
            yield f"{getattr(value, '__module__', '')}.{getattr(value, '__name__', '')}"
        elif name and step.opname.startswith(("LOAD", "IMPORT")):
            owner = value.__name__ if type(value) is ModuleType else name
            yield f".{name}"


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


def _functions(member: Any, depth: int = 0, through_proxies: bool = False) -> Iterator[FunctionType]:
    """The functions in a method, a property or a wrapper; release 0.4.0 does not look into proxies, as of wrapt."""
    kind = type(member)
    if kind is FunctionType:
        yield member
    if kind is property:
        parts = [member.fget, member.fset, member.fdel]
    elif kind in (staticmethod, classmethod, MethodType):
        parts = [member.__func__]
    else:
        parts = [getattr_static(member, "func" if kind is cached_property else "__wrapped__", None)]
        if through_proxies and type(parts[0]) is GetSetDescriptorType and kind.__name__.endswith("FunctionWrapper"):
            parts = [member.__wrapped__]
    for each in parts:
        if each is not None and depth < 10:
            yield from _functions(each, depth + 1, through_proxies)


def _module_of(thing: Any) -> Namespace:
    """The globals of a class or a function; `sys.modules` may lack them, or have newer ones."""
    members = list(vars(thing).values()) if isinstance(thing, type) else [thing]
    found = (each.__globals__ for member in members for each in _functions(member))
    return next((each for each in found if each.get("__name__") == thing.__module__), loaded(thing.__module__))


def _cut(text: str, size: int) -> str:
    return " ".join(text[:size].split()).encode(errors="replace")[:size].decode(errors="ignore")
