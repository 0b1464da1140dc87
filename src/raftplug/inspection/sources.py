"""Finds the files of modules without importing them, and reads their syntax, their imports and their distribution."""

from __future__ import annotations

import ast
import os
import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from hashlib import sha256
from importlib.machinery import PathFinder
from pathlib import Path
from types import CodeType
from typing import Any, Final, NamedTuple
from zipimport import zipimporter

from raftplug.inspection.distributions import Distribution, metadata_in, read

Namespace = dict[str, Any]
"""The globals of a module.  For a module that is not loaded, only those that locate it, such as `__file__`."""

_MAX_PARSED: Final = 1 << 20
_IMPORT: Final = re.compile(rb"\n([ \t]*)(?:from +([\w.]+) +)?import +(?:\(([^)]*)\)|((?:\\\r?\n|.)*))")
_FOR_TYPE_CHECKERS: Final = re.compile(rb"\nif (?:\w+\.)?TYPE_CHECKING:.*(?:\n(?:[ \t].*|\r?(?=\n)))*")
_sources: dict[str, tuple[Any, Source]] = {}
MUTATORS: Final = frozenset(
    {"append", "appendleft", "extend", "extendleft", "insert", "remove", "pop", "popleft", "popitem", "clear", "sort"}
    | {"reverse", "rotate", "update", "setdefault", "add", "discard", "subtract", "move_to_end", "difference_update"}
    | {"intersection_update", "symmetric_difference_update", "__setitem__", "__delitem__", "__iadd__", "__ior__"}
)
"""The names of the methods that mutate a built-in container."""


class Syntax(NamedTuple):
    """A summary of a source file's syntax tree.

    Attributes:
        digest: a hash of the code that ignores formatting, comments and docstrings.
        imports: the dotted names that the file imports.  Each may be a module, or a name within one.
        uses: the names that the file uses, such as "pow", "math.exp", or ".gauss" for an attribute of something other
            than a module; also "**" and "assert".  A bare module name appears only if the module is used as a value.
        docstrings: all docstrings in the file.
    """

    digest: bytes
    imports: list[str]
    uses: set[str]
    docstrings: list[str]


class Source:
    """A module's source file, with its contents as of the first read.  Not thread-safe."""

    def __init__(self, module: Namespace) -> None:
        self.path: str = os.path.abspath(module["__file__"])
        self.package: str = module.get("__package__") or ""
        self.text, loader = b"", module.get("__loader__")
        with suppress(OSError):
            self.text = loader.get_data(module["__file__"]) if type(loader) is zipimporter else read(self.path)
        self.archive = os.path.abspath(loader.archive) if type(loader) is zipimporter else None
        self._root = Path(self.path).parent
        for _ in filter(None, self.package.split(".")):
            self._root = self._root.parent
        self._relative = Path(self.path).relative_to(self._root).as_posix()
        self._top = re.split(r"[./]", self._relative)[0]

    def is_like(self, other: Source) -> bool:
        """Return whether `other`, a later read of this file, is unchanged, so that cached results still apply."""
        is_installed_alike = "installed" not in vars(self) or self.installed == other.installed
        return (self.text, self.package) == (other.text, other.package) and is_installed_alike

    @cached_property
    def installed(self) -> Distribution | None:
        """The distribution that installed this file, or None if there is none or the install is editable."""
        for each in sorted(metadata_in(self._root), key=lambda each: not self._is_namesake(each)):
            if record := read(f"{each}/RECORD"):
                if os.fsencode(f"\n{self._relative},") in b"\n" + record:
                    return Distribution.at(each)
            elif self._root.name.endswith("-packages") and (self._is_namesake(each) or self._is_listed(each)):
                return Distribution.at(each)
        return None

    @cached_property
    def distribution(self) -> Distribution | None:
        """Like `installed`, but guesses the distribution of an editable install."""
        found = (each for directory in sys.path for each in metadata_in(directory))
        likely = (
            each for each in found if self._is_namesake(each) or (each.endswith("egg-info") and self._is_listed(each))
        )
        return self.installed or next(map(Distribution.at, likely), None)

    def _is_namesake(self, metadata: str) -> bool:
        """Return whether the distribution at `metadata` is named after this file's top-level package."""
        return os.path.basename(metadata).lower().startswith(f"{self._top.lower()}-")

    def _is_listed(self, metadata: str) -> bool:
        return os.fsencode(self._top) in read(f"{metadata}/top_level.txt").split()

    @cached_property
    def definitions(self) -> dict[str, list[CodeType]]:
        """The code objects of the file's functions and class bodies, by qualified name."""
        found: dict[str, list[CodeType]] = {}
        for each in sorted(nested(self._compiled(0)), key=lambda each: each.co_firstlineno):
            found.setdefault(each.co_qualname, []).append(each)
        return found

    @cached_property
    def syntax(self) -> Syntax:
        """The file's `Syntax`.  If it cannot be parsed, its bytes are hashed, and it is assumed to use any feature."""
        nodes: list[Any] = [self._compiled(ast.PyCF_ONLY_AST)]
        if nodes[0] is None:
            return Syntax(sha256(self.text.replace(b"\r\n", b"\n")).digest(), [], {"**", "assert"}, [])
        words: list[Any] = []
        imports: set[str] = set()
        for node in nodes:
            if isinstance(node, ast.AST):
                if type(node) is ast.If and _last_name(node.test) == "TYPE_CHECKING":
                    node.body = []
                words.append(type(node).__name__)
                nodes += [getattr(node, name, None) for name in node._fields]
                imports.update(self._imports(node, imports))
            elif type(node) is list:
                kept = [each for each in node if not _is_idle(each)]
                words.append(len(kept))
                nodes += kept
            else:
                words.append(hex(node) if type(node) is int else ascii(node))
        owners = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
        docstrings = [ast.get_docstring(each) or "" for each in nodes if type(each) in owners]
        return Syntax(sha256(str(words).encode()).digest(), sorted(imports), set(_uses(nodes)), docstrings)

    @cached_property
    def skimmed(self) -> Syntax:
        """A cheap approximation of `syntax`, for when parsing would take too long.  The digest hashes the file's bytes.

        `imports` comes from the lines that look like import statements, and `uses` has only those names and "assert".
        Indented imports of other top-level packages are omitted, since libraries import optional dependencies that way.
        """
        text = self.text.replace(b"\r\n", b"\n")
        imports: set[str] = set()
        statements = _IMPORT.findall(_FOR_TYPE_CHECKERS.sub(b"", b"\n" + text)) if self.path.endswith(".py") else []
        for indent, module, enclosed, unenclosed in statements:
            prefix = f"{self._absolute(module.decode())}." if module else ""
            names = re.sub(rb"#.*|\bas +\w+", b"", enclosed or unenclosed)
            found = [prefix + name.decode() for name in re.findall(rb"[\w.*]+", names)]
            imports.update(name for name in found if not indent or name.partition(".")[0] == self._top)
        return Syntax(sha256(text).digest(), sorted(imports), {"assert", *imports}, [])

    def _imports(self, node: ast.AST, earlier: set[str]) -> list[str]:
        match node:
            case ast.Import():
                return [each.name for each in node.names]
            case ast.ImportFrom():
                module = self._absolute("." * node.level + (node.module or ""))
                return [f"{module}.{each.name}" for each in node.names]
            case ast.Attribute(ast.Name(package), name) if package in earlier:
                return [f"{package}.{name}"]
            case ast.Call(call, [ast.Constant(str(name)), *_]) if _last_name(call) in ("import_module", "__import__"):
                return [self._absolute(name)]
        return []

    def _absolute(self, name: str) -> str:
        level = len(name) - len(name.lstrip("."))
        return f"{self.package.rsplit('.', level - 1)[0]}.{name[level:]}".strip(".") if level else name

    def _compiled(self, flags: int) -> Any:
        if len(self.text) <= _MAX_PARSED:
            with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
                return compile(self.text, self.path, "exec", flags, dont_inherit=True)
        return None


def source_of(module: Namespace) -> Source | None:
    """Return a module's `Source`, or None if it has no file.  The file is read again only if the module is reloaded."""
    path, load = module.get("__file__"), module.get("__spec__") or module
    if not isinstance(path, str):
        return None
    if path not in _sources or _sources[path][0] is not load:
        new, old = Source(module), _sources.get(path, (None, None))[1]
        if old and old.is_like(new):
            new = old
        _sources[path] = load, new
    return _sources[path][1]


def loaded(name: str) -> Namespace:
    """Return the globals of a loaded module, or an empty dict.  This does not trigger the loading of a lazy module."""
    with suppress(KeyError, AttributeError):
        return object.__getattribute__(sys.modules[name], "__dict__")  # type: ignore[no-any-return]
    return {}


def along(name: str, found: dict[str, Namespace] | None = None) -> Iterator[Namespace]:
    """Yield the existing modules that importing a dotted name would load, outermost first, without importing them.

    `found` caches the modules that are not loaded, so that repeated calls search for and read each of them only once.
    """
    found = {} if found is None else found
    parts, path = name.split("."), None
    for count, part in enumerate(parts, 1):
        whole = ".".join(parts[:count])
        module = loaded(whole)
        if "__file__" not in module or module.get("__name__") != whole:
            if whole not in found:
                found[whole] = _found(whole, part, path)
            module = found[whole] or module
        if module:
            yield module
        if not (path := module.get("__path__")):
            return


def _found(name: str, last: str, path: Any) -> Namespace:
    """Locate a module without importing it.  Return the globals that describe its location, or an empty dict."""
    for finder in [PathFinder] if path or name in sys.stdlib_module_names else list(sys.meta_path):
        with suppress(Exception):
            # Pass only the last component: for a dotted name, the finder would need the parent to be loaded.
            if spec := finder.find_spec(last, path):
                places = list(spec.submodule_search_locations or ())
                return {
                    "__name__": name,
                    "__file__": spec.origin if spec.has_location else None,
                    "__path__": places,
                    "__package__": name if places else name.rpartition(".")[0],
                    "__loader__": spec.loader,
                }
    return {}


def nested(code: object) -> Iterator[CodeType]:
    """Yield a code object, and all code objects nested in it."""
    if isinstance(code, CodeType):
        yield code
        for each in code.co_consts:
            yield from nested(each)


def _uses(nodes: list[Any]) -> Iterator[str]:
    """Yield the names and operators that these syntax nodes use; see `Syntax.uses`."""
    modules = {each.asname or each.name: each.name for node in nodes if type(node) is ast.Import for each in node.names}
    owners = {id(node.value) for node in nodes if type(node) is ast.Attribute}
    for node in nodes:
        match node:
            case ast.ImportFrom():
                yield from (f"{node.module}.{each.name}" for each in node.names)
            case ast.Attribute(owner, name):
                yield f"{modules.get(getattr(owner, 'id', ''), '')}.{name}"
            case ast.Name(name) if id(node) not in owners or name == "__doc__":
                yield modules.get(name, name)
            case ast.BinOp(ast.Constant(int()), ast.Pow(), ast.Constant(int())):
                pass
            case ast.BinOp(op=ast.Pow()) | ast.AugAssign(op=ast.Pow()):
                yield "**"
            case ast.Assert():
                yield "assert"


def _last_name(node: ast.AST) -> str | None:
    return getattr(node, "id", None) or getattr(node, "attr", None)


def _is_idle(node: object) -> bool:
    """Return whether a statement has no effect: `pass`, or a bare constant such as a docstring."""
    return type(node) is ast.Pass or (type(node) is ast.Expr and type(node.value) is ast.Constant)
