"""Collects a description of all the code that a class can reach.  The description's hash is the code fingerprint.

Replicas with equal fingerprints trust each other's outcomes.  So the description must change with every edit that may
change an outcome.  It must also be the same in every process, so it has no paths, memory addresses or hash order.

* A module with a source file is described by the digest of its syntax tree, and so is everything that it imports.
* Code without a source file is described by its bytecode, and by the values that it refers to.  A value that the code
  also modifies is omitted, because it is state and changes over time.
* The standard library and raftplug are omitted.  `inspection/libraries.py` distinguishes them from a class's own
  packages and from other packages.

Fingerprints are stored in logs.  Any change to what is collected, or to its order, makes unchanged code look edited.
"""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Callable, Iterator
from enum import Enum
from functools import cached_property, lru_cache, partial
from inspect import getattr_static
from types import BuiltinFunctionType, CodeType, FunctionType, GetSetDescriptorType, MethodType, ModuleType
from typing import Any, Final

from raftplug.inspection.libraries import OURS, is_application, is_given, own_packages, package_of
from raftplug.inspection.signatures import closure_of, defaults_of
from raftplug.inspection.sources import Namespace, Source, Syntax, along, loaded, nested, source_of
from raftplug.machine import bytecode
from raftplug.machine.data_files import data_files
from raftplug.machine.surroundings import surroundings
from raftplug.old_data.libraries import data_in_050, release_in_040, roots_of

PROXIED: Final = "_raftplug_proxied"
"""Marks a method that has a decorator which release 0.4.0 drops, so that the same source behaves differently there."""
REPLACED: Final = "_raftplug_replaced"
"""A class attribute with the members that raftplug has wrapped, as they were before.  An inherited member is None."""

_SCALARS: Final = (type(None), bool, float, complex, str, bytes, range, slice)
_BOOKKEEPING_PREFIXES: Final = ("_raftplug_", "_abc_", "__annotate", "_replicated_methods", "_value2member")

# The walk delays a node's startup, so its work is limited.
_MAX_FILES: Final = 1000
_MAX_BYTES: Final = 16 << 20
_MAX_OTHER_BYTES: Final = 4 << 20
_MAX_OTHER_PARSED: Final = 128 << 10  # How much of other packages is parsed.  That takes about a second per MiB.
_MAX_VALUES: Final = 200_000
_MAX_NESTING: Final = 20
_MAX_WRAPPERS: Final = 10

_skimmed_data_files: Final = lru_cache(maxsize=4096)(data_files)


@lru_cache(maxsize=1)
def _skimmed_imports(search_path: tuple[str, ...]) -> dict[str, Namespace]:
    """Return the module lookup cache for the imports of skimmed files (those that are hashed without being parsed).

    All classes share the cache, since they often import the same library.  It is discarded when `sys.path` changes.
    """
    return {}


class CodeWalk:
    """Describes all code that one class or function can reach, in an order that depends only on that code.

    The walk first follows objects: bases, methods, and the values that they refer to.  For each object it queues the
    source file of its module.  It then follows the imports of those files, breadth first.

    Args:
        legacy_rule: pass this to compute the fingerprint of an earlier release.  It is called with a file and the files
            that define the class.  It returns a string that represents the file's whole library, or None if the file
            should be hashed individually.

    Attributes:
        parts: the description.
        has_others: whether the class reaches a package other than its own packages.
    """

    def __init__(self, legacy_rule: Callable[[Source, list[Source]], str | None] | None = None) -> None:
        self.parts: list[Any] = []
        self.has_others = False
        self._legacy_rule = legacy_rule
        self._own_packages: frozenset[str] = frozenset()
        self._roots: list[Source] = []  # The files of the class and its bases.

        # Source files.  `parts` refers to a file by its position in `_sources`, since paths differ between hosts.
        self._sources: list[Source] = []
        self._position_by_path: dict[str, int] = {}
        self._skimmed: set[str] = set()  # The paths of the files that are hashed without being parsed.
        self._imports: dict[str, Namespace] = {}  # A cache of the modules that were looked up.
        self._data_files: list[Any] = []

        # Objects.  `parts` refers to a class or a function by a serial number, which also breaks reference cycles.
        self._pending_code: list[Any] = []
        self._serial_by_id: dict[int, int] = {}
        self._pending_data: list[tuple[str, Any]] = []
        self._changed_names: set[str] = set()
        self._bytecode_uses: set[str] = set()  # The equivalent of `Syntax.uses` for code that is not parsed.

        # The work done so far, for checking the limits.
        self._own_files = 0
        self._own_bytes = 0
        self._other_bytes = 0
        self._values = 0

    def run(self, root: Any) -> None:
        """Describe a class or a function in `parts`.

        Raises:
            OverflowError: its own packages exceed the size limits.  `parts` then describes the code reached so far.
        """
        self._roots = roots_of(map(module_of, getattr(root, "__mro__", [root])))
        if isinstance(root, type):
            self._own_packages = own_packages(root)
        else:
            self._own_packages = frozenset({package_of(module_of(root))})
        self._describe(root)
        self._follow_objects()
        self._follow_imports()

    def run_with_surroundings(self, root: Any) -> None:
        """Like `run`, but also add the data files and host properties that the code uses, even if the walk fails."""
        try:
            self.run(root)
        finally:
            syntaxes = [self._syntax(source) for source in self._sources]
            uses = self._bytecode_uses.union(*(syntax.uses for syntax in syntaxes))
            self.parts += surroundings(uses, [syntax.docstrings for syntax in syntaxes])
            self.parts += data_in_050(self._sources, self._roots) if self._legacy_rule else self._data_files

    def _follow_objects(self) -> None:
        """Describe all queued code and data.  Code goes first, since it reveals which names are constants."""
        while self._pending_code or self._pending_data:
            if self._pending_code:
                code = self._pending_code.pop(0)
                if isinstance(code, type):
                    self._add_class(code)
                else:
                    self._add_function(code)
            else:
                name, value = self._pending_data.pop(0)
                self.parts.append(None if name in self._changed_names else (name, self._describe(value)))

    def _follow_imports(self) -> None:
        for source in self._sources:  # The loop appends to this list.
            syntax = self._syntax(source)
            self.parts.append(syntax.digest)
            memo = _skimmed_imports(tuple(sys.path)) if source.path in self._skimmed else self._imports
            for name in syntax.imports:
                self._add_import(name, memo)

    # -- modules -----------------------------------------------------------------------------------------------------

    def _syntax(self, source: Source) -> Syntax:
        return source.skimmed if source.path in self._skimmed else source.syntax

    def _add_import(self, name: str, memo: dict[str, Namespace] | None = None) -> None:
        """Add the modules that importing a dotted name would run, without importing them."""
        if name.partition(".")[0] in OURS:
            return
        for module in along(name, memo):
            if not self._add_module(module):
                break

    def _add_module(self, module: Namespace) -> bool:
        """Add a module.  Return whether the walk should also follow its classes, functions and submodules."""
        if is_given(module):
            return False
        source = source_of(module)
        if source is None:
            return True
        if self._legacy_rule is None and package_of(module) not in self._own_packages:
            return self._add_other_module(module, source)
        library = self._legacy_rule and self._legacy_rule(source, self._roots)
        if library:
            self._add_library(library)
            return False
        if source.path not in self._position_by_path:
            self._position_by_path[source.path] = len(self._sources)
            self._own_bytes += len(source.text)
            self._own_files += 1
            if self._own_files > _MAX_FILES or self._own_bytes > _MAX_BYTES:
                # Abort the walk, but first add the files that are already queued, so that edits to them are detected.
                self.parts += [self._syntax(queued).digest for queued in self._sources]
                raise OverflowError("it imports too much code")
            self._sources.append(source)
        self.parts.append(self._position_by_path[source.path])
        return True

    def _add_other_module(self, module: Namespace, source: Source) -> bool:
        """Add a module from outside the class's own packages.  Return whether to follow its contents too.

        A single import may pull in a large library.  So only the first files are parsed, later ones are hashed without
        parsing, and the rest are omitted.  The walk is breadth first, so the first files are nearest to the class.
        """
        self.has_others = True
        if not is_application(module):
            # Hash pydantic and attrs by version.  Hashing their source would make every model seem to use time zones.
            self._add_library(_version_of(package_of(module)))
            return False
        if source.path not in self._position_by_path:
            if self._other_bytes > _MAX_OTHER_BYTES:
                return False
            self._other_bytes += len(source.text)
            self._position_by_path[source.path] = len(self._sources)
            self._sources.append(source)
            if self._other_bytes > _MAX_OTHER_PARSED:
                self._skimmed.add(source.path)
                self._data_files += _skimmed_data_files(source)
            else:
                self._data_files += data_files(source)
        self.parts.append(self._position_by_path[source.path])
        return True

    def _add_library(self, release: Any) -> None:
        """Add a value, such as a version, that represents a whole library whose files are not walked."""
        self.parts.append(release)
        self._bytecode_uses.add("assert")  # Nearly every library uses `assert`, so `python -O` may affect it.

    # -- classes and functions ---------------------------------------------------------------------------------------

    def _add_class(self, kind: type) -> None:
        module = module_of(kind)
        name = kind.__qualname__
        # A class created by `exec` or `type` may claim to be from a stdlib module.  Do not skip it for that reason.
        is_misnamed = kind.__module__ in ("builtins", "abc", "types") and module.get(name) is not kind
        if not self._add_module(module) and not is_misnamed:
            return
        self.parts.append([self._describe(base) for base in kind.__bases__])

        # The source file describes the class only if it has exactly one definition of it, outside any function.
        # Otherwise the file does not show which definition ran, or what the function put into the class.
        source = None if is_misnamed else source_of(module)
        is_told_by_file = source is not None and len(source.definitions.get(name, ())) == 1 and "<locals>" not in name
        if not is_told_by_file:
            tables = ["__dataclass_fields__", "__pydantic_fields__"]
            if not self._legacy_rule and _is_model_of_early_pydantic(kind):  # Earlier releases overlooked its fields.
                tables.append("model_fields")
            for fields in tables:
                for key, field in vars(kind).get(fields, {}).items():
                    self._add_named(key, (field.default, field.default_factory))
        for key, member in members_of(kind).items():
            if type(member) is FunctionType and PROXIED in vars(member):
                self.parts.append((key, PROXIED))
            if not is_told_by_file:
                self._add_named(key, member)
                continue
            for method in _functions_in(member):
                if method.__globals__ is module:
                    self._add_function(method, with_values=False)

    def _add_function(self, function: FunctionType, with_values: bool = True) -> None:
        code = function.__code__
        module = function.__globals__
        is_made_by_dataclass = "__create_fn__" in code.co_qualname
        if is_made_by_dataclass or not self._add_module(module):
            return
        source = source_of(module)
        definitions: list[Any] = source.definitions.get(code.co_qualname, []) if source else []
        self.parts.append((code.co_qualname, self._describe_body(code, definitions)))

        is_in_file = bool(definitions)
        if not with_values or (is_in_file and "<locals>" not in code.co_qualname):
            return
        instructions = [instruction for inner in nested(code) for instruction in dis.get_instructions(inner)]
        self._changed_names.update(bytecode.changed_names(instructions))
        values = defaults_of(function)
        for name, value in closure_of(function).items():
            if not (is_in_file and isinstance(value, list | dict | set)):
                values[name] = value
        if not is_in_file:
            self._bytecode_uses.update(bytecode.used_features(instructions, {**module, **values}))
            values.update(self._follow_instructions(instructions, module))
        for name, value in values.items():
            self._add_named(name, value)
            if type(value) is ModuleType:
                for attribute in code.co_names:  # Any of them may be a submodule.
                    self._add_import(f"{value.__name__}.{attribute}")

    def _describe_body(self, code: CodeType, definitions: list[Any]) -> Any:
        """Return the index of `code` in its file's `definitions`, or its bytecode digest if it matches none of them.

        There may be no match because the file was edited after it was imported.
        """
        if code in definitions:
            return definitions.index(code)
        digest = self._describe(code)
        digests = [self._describe(definition) for definition in definitions]
        return digests.index(digest) if digest in digests else digest

    def _follow_instructions(self, instructions: list[dis.Instruction], module: Namespace) -> dict[str, Any]:
        """Add the modules that the instructions import, and return the globals that they read."""
        read: dict[str, Any] = {}
        imported = ""
        for instruction in instructions:
            name = instruction.argval
            if instruction.opname == "IMPORT_NAME":
                imported = name
                self._add_import(imported)
            elif instruction.opname == "IMPORT_FROM":
                self._add_import(f"{imported}.{name}")
            elif instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME") and name in module and not name.startswith("__"):
                read[name] = module[name]
        return read

    # -- values ------------------------------------------------------------------------------------------------------

    def _add_named(self, name: str, value: Any) -> None:
        """Add a named value.  Data is queued until all code has been read, which shows if the name is a constant."""
        if any(_functions_in(value)) or issubclass(type(value), type | ModuleType):
            self.parts.append((name, self._describe(value)))
        else:
            self._pending_data.append((name, value))

    def _describe(self, value: Any, depth: int = 0) -> Any:
        """Describe a value in a way that is independent of addresses and hash order, and queue any code in it."""
        kind = type(value)
        describe_inner = partial(self._describe, depth=depth + 1)
        self._values += 1
        if self._values > _MAX_VALUES or depth > _MAX_NESTING:
            return None
        if kind is int:
            return hex(value)  # Python refuses to convert a very large int to decimal.
        if kind in _SCALARS or kind.__module__ in ("decimal", "fractions", "datetime"):
            return ascii(value)
        if kind is re.Pattern:
            return value.pattern, value.flags
        if kind is CodeType:
            return bytecode.digest_of(value, describe_inner)
        if issubclass(kind, list | tuple | dict):
            items = list(value.items() if issubclass(kind, dict) else value)
            return kind.__name__, [describe_inner(item) for item in items]
        if kind in (set, frozenset):
            # Use a separate walk for each item.  In a shared walk, serial numbers would depend on hash order.
            return sorted(ascii(CodeWalk(self._legacy_rule)._describe(item, depth + 1)) for item in value)
        if kind in (ModuleType, BuiltinFunctionType):
            return value.__name__
        if kind is partial:
            return describe_inner((value.func, value.args, value.keywords))
        if issubclass(kind, Enum):
            return describe_inner((kind, value.value))
        if getattr(vars(kind).get("__dataclass_params__"), "frozen", False):
            return describe_inner([kind, *(getattr(value, name, None) for name in kind.__dataclass_fields__)])
        return self._queue_code_of(value)

    def _queue_code_of(self, value: Any) -> list[tuple[str, int]]:
        """Queue the functions in a value, or its class if it has none.  Return their names and serial numbers."""
        functions = _functions_in(value, through_proxies=self._legacy_rule is not release_in_040)
        found: list[Any] = [function for function in functions if not is_given(function.__globals__)]
        if not found:
            is_code = issubclass(type(value), type | FunctionType)
            found = [value if is_code else type(value)]
        for code in found:
            if id(code) not in self._serial_by_id:
                self._serial_by_id[id(code)] = len(self._serial_by_id)
                self._pending_code.append(code)
        return [(code.__qualname__, self._serial_by_id[id(code)]) for code in found]


def members_of(kind: type) -> dict[str, Any]:
    """Return the members defined in a class's body, without the bookkeeping attributes of Python and raftplug."""
    members = {**vars(kind), **vars(kind).get(REPLACED, {})}
    return {
        name: member
        for name, member in members.items()
        if not name.startswith(_BOOKKEEPING_PREFIXES) and (not name.startswith("__") or any(_functions_in(member)))
    }


def module_of(code: Any) -> Namespace:
    """Return the globals of the module that defines a class or a function.

    Prefer the functions' `__globals__`, since `sys.modules` may lack the module or hold a reloaded one.
    """
    members = list(vars(code).values()) if isinstance(code, type) else [code]
    imported = loaded(code.__module__)
    for member in members:
        for function in _functions_in(member):
            if function.__globals__.get("__name__") == code.__module__:
                return function.__globals__
    return imported


def _functions_in(member: Any, depth: int = 0, through_proxies: bool = False) -> Iterator[FunctionType]:
    """Yield the functions in a method, a property or a wrapper, outermost first.

    With `through_proxies`, also unwrap proxy objects such as wrapt's.  Release 0.4.0 does not unwrap those.
    """
    kind = type(member)
    if kind is FunctionType:
        yield member
    if kind is property:
        contents = [member.fget, member.fset, member.fdel]
    elif kind in (staticmethod, classmethod, MethodType):
        contents = [member.__func__]
    else:
        wrapped = getattr_static(member, "func" if kind is cached_property else "__wrapped__", None)
        if through_proxies and type(wrapped) is GetSetDescriptorType and kind.__name__.endswith("FunctionWrapper"):
            wrapped = member.__wrapped__
        contents = [wrapped]
    for inner in contents:
        if inner is not None and depth < _MAX_WRAPPERS:
            yield from _functions_in(inner, depth + 1, through_proxies)


def _is_model_of_early_pydantic(kind: type) -> bool:
    """Return whether `kind` is a model of pydantic before 2.10, which keeps its fields only in `model_fields`."""
    members = vars(kind)
    return "__pydantic_complete__" in members and "model_fields" in members and "__pydantic_fields__" not in members


def _version_of(package: str) -> list[bytes]:
    """Return values that identify a package's release: the hashes of its `__init__` and `version` modules."""
    sources = map(source_of, along(f"{package}.version"))
    return [source.skimmed.digest for source in sources if source]
