"""The public API as griffe reads it.  The sources are parsed, so the result does not depend on the core in use."""

from __future__ import annotations

import ast
import importlib
import re
import tomllib
from collections.abc import Iterable, Iterator
from copy import copy
from functools import cache
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

import griffe

DOCS = Path(__file__).resolve().parent
SOURCES = [DOCS.parent / "src", *sorted(DOCS.parent.glob("plugins/*/src"))]
PUBLIC = tomllib.loads((DOCS / "public.toml").read_text())
IMPLEMENTATIONS = {"raftplug.core.future_type.Future": "raftplug.core.future.Future"}
"""The documented class behind each type stub."""


class Facades(griffe.Extension):
    """Notes the methods that `raftplug.facade` makes, as in `add = sync(_Calls._add)`; to griffe they are values."""

    def on_class_members(self, *, node: ast.ClassDef, cls: griffe.Class, **_: object) -> None:
        for target, value in assignments(node.body):
            is_guarded = isinstance(value, ast.Call) and ast.unparse(value.func) == "guarded"
            match target, value.args[0] if is_guarded else value:
                case ast.Name(name), ast.Call(ast.Name("sync" | "coroutine" as form), [steps]):
                    cls.extra["facades"][name] = (form, ast.unparse(steps).rpartition(".")[2].rstrip(")"))

    def on_function_instance(self, *, func: griffe.Function, **_: object) -> None:
        func.parent.extra["functions"][func.name] = func  # A later `name = guarded(name, …)` replaces the member.


class Field(NamedTuple):
    """An attribute, a property or an enum member.

    Attributes:
        type: the declared or inferred type; empty if unknown.
        constant: the source code of the value, if the class body assigns a literal without an annotation.
    """

    type: str
    constant: str = ""


class Fields(griffe.Extension):
    """Collects each class's fields.  griffe infers no types, and misses assignments such as `self.a, self.b = a, b`."""

    def on_class_members(self, *, node: ast.ClassDef, cls: griffe.Class, **_: object) -> None:
        fields = cls.extra["fields"]
        for name, found in declarations(node):
            if name not in fields or not fields[name].type:
                fields[name] = found


def declarations(node: ast.ClassDef) -> Iterator[tuple[str, Field]]:
    """Yield each declaration of a field or assignment to one, starting with the most reliable sources of its type."""
    for statement in node.body:
        match statement:
            case ast.AnnAssign(ast.Name(name), annotation):
                yield name, Field(re.sub(r"^ClassVar\[(.*)\]$", r"\1", ast.unparse(annotation)))
            case ast.FunctionDef(name, decorator_list=[first, *_]) if ast.unparse(first).endswith("property"):
                yield name, Field(ast.unparse(statement.returns))
    for target, value in assignments(node.body):
        if isinstance(target, ast.Name) and (literal := literal_type(value)):
            yield target.id, Field(literal, ast.unparse(value))
    for method in (each for each in node.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)):
        nodes = list(ast.walk(method))
        parameters = {each.arg: each.annotation for each in nodes if isinstance(each, ast.arg) and each.annotation}
        for each in nodes:
            match each:
                case ast.AnnAssign(ast.Attribute(ast.Name("self"), name), annotation):
                    yield name, Field(ast.unparse(annotation))
        for pair in assignments(nodes):
            match pair:
                case ast.Attribute(ast.Name("self"), name), ast.Name(source) if source in parameters:
                    yield name, Field(ast.unparse(parameters[source]))
                case ast.Attribute(ast.Name("self"), name), value:
                    yield name, Field(literal_type(value))


def literal_type(value: ast.expr | None) -> str:
    """Return the type of a literal, or of an operation on literals such as `32 << 20`; empty for anything else."""
    match value:
        case ast.Constant(constant) if constant is not None:
            return type(constant).__name__
        case ast.UnaryOp(ast.USub(), operand):
            return literal_type(operand)
        case ast.BinOp(left, ast.LShift() | ast.Mult(), right) if literal_type(left) == literal_type(right):
            return literal_type(left)
    return ""


def assignments(nodes: Iterable[ast.AST]) -> Iterator[tuple[ast.expr, ast.expr | None]]:
    """Yield the target and the value of each assignment.  The value is None if it results from unpacking."""
    for statement in nodes:
        for target in statement.targets if isinstance(statement, ast.Assign) else ():
            if isinstance(target, ast.Tuple):
                yield from zip_longest(target.elts, getattr(statement.value, "elts", ()))
            else:
                yield target, statement.value


@cache
def packages() -> griffe.ModulesCollection:
    loader = griffe.GriffeLoader(
        search_paths=SOURCES, allow_inspection=False, extensions=griffe.load_extensions(Facades(), Fields())
    )
    for name in sorted({module.partition(".")[0] for page in PUBLIC["pages"].values() for module in page}):
        loader.load(name, try_relative_path=False)
    loader.resolve_aliases(external=False)
    return loader.modules_collection


def find(path: str) -> griffe.Object | None:
    """The definition that a dotted name leads to; None if it is outside these packages."""
    try:
        found = packages().get_member(path)
        found = found.final_target if found.is_alias else found
    except (KeyError, griffe.AliasResolutionError, griffe.CyclicAliasError):
        return None
    return find(IMPLEMENTATIONS[found.path]) if found.path in IMPLEMENTATIONS else found


@cache
def exports(public: str) -> dict[str, griffe.Object | None]:
    """The definition of each name in a module's `__all__`, which some modules compute."""
    module = importlib.import_module(public)
    found = {name: find(f"{public}.{name}") for name in module.__all__}
    for name, definition in found.items():
        value = getattr(module, name)
        is_own = getattr(value, "__qualname__", None) == name and str(value.__module__).startswith("raftplug")
        if is_own and (definition is None or definition.is_module):
            raise LookupError(f"cannot find the definition of {public}.{name}")
    return found


@cache
def homes() -> dict[griffe.Object, str]:
    """The first public module that exports each definition."""
    modules = [module for page in PUBLIC["pages"].values() for module in page]
    return {each: module for module in reversed(modules) for each in exports(module).values() if each is not None}


def bases_of(definition: griffe.Object | None) -> list[griffe.Class]:
    """The direct base classes that raftplug defines."""
    bases = (find(base.canonical_path) for base in getattr(definition, "bases", ()))
    return [base for base in bases if base is not None and base.is_class]


def public_bases(definition: griffe.Object | None) -> Iterator[griffe.Class]:
    for base in bases_of(definition):
        yield from [base] if base in homes() else public_bases(base)


@cache
def members_of(cls: griffe.Class) -> dict[str, griffe.Object]:
    """The methods, properties and documented attributes of a class, with those of its bases."""
    members = {}
    for base in reversed(bases_of(cls)):
        members |= members_of(base)
    for name, member in cls.members.items():
        if member.is_alias:
            continue
        if "property" not in member.labels:
            member = cls.extra["functions"].get(name, member)
        if member.is_function or "property" in member.labels or member.docstring:
            members[name] = member
    for name, (form, steps) in cls.extra["facades"].items():
        if steps in members:
            method = copy(members[steps])
            method.labels = {"async"} if form == "coroutine" else set()
            method.returns = getattr(method.returns, "slice", None)  # The T of Steps[T].
            members[name] = method
    return members


@cache
def fields_of(cls: griffe.Class) -> dict[str, Field]:
    """Return the fields of a class and its bases, except the private attributes that public.toml lists."""
    fields = {}
    for base in reversed(bases_of(cls)):
        fields |= fields_of(base)
    for name, own in cls.extra["fields"].items():
        if name not in PUBLIC["private_attributes"].get(cls.path, ()) and (own.constant or name not in fields):
            fields[name] = own
    return fields


def is_public(cls: griffe.Class, name: str) -> bool:
    private = PUBLIC["private_members"]["*"] + PUBLIC["private_members"].get(cls.name, [])
    return name[0] != "_" and name not in private


def public_members(cls: griffe.Class) -> dict[str, griffe.Object]:
    return {name: each for name, each in members_of(cls).items() if is_public(cls, name)}
