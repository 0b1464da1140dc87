"""The public API as griffe reads it.  The sources are parsed, so the result does not depend on the core in use."""

from __future__ import annotations

import ast
import importlib
import tomllib
from collections.abc import Iterator
from copy import copy
from functools import cache
from pathlib import Path

import griffe

DOCS = Path(__file__).resolve().parent
SOURCES = [DOCS.parent / "src", *sorted(DOCS.parent.glob("plugins/*/src"))]
PUBLIC = tomllib.loads((DOCS / "public.toml").read_text())
IMPLEMENTATIONS = {"raftplug.core.future_type.Future": "raftplug.core.future.Future"}
"""The documented class behind each type stub."""


class Facades(griffe.Extension):
    """Notes the methods that `raftplug.facade` makes, as in `add = sync(_Calls._add)`; to griffe they are values."""

    def on_class_members(self, *, node: ast.ClassDef, cls: griffe.Class, **_: object) -> None:
        for target, value in assignments(node):
            is_guarded = isinstance(value, ast.Call) and ast.unparse(value.func) == "guarded"
            match target, value.args[0] if is_guarded else value:
                case ast.Name(name), ast.Call(ast.Name("sync" | "coroutine" as form), [steps]):
                    cls.extra["facades"][name] = (form, ast.unparse(steps).rpartition(".")[2].rstrip(")"))

    def on_function_instance(self, *, func: griffe.Function, **_: object) -> None:
        func.parent.extra["functions"][func.name] = func  # A later `name = guarded(name, …)` replaces the member.


def assignments(node: ast.ClassDef) -> Iterator[tuple[ast.expr, ast.expr]]:
    for statement in node.body:
        for target in statement.targets if isinstance(statement, ast.Assign) else ():
            yield from zip(*(getattr(each, "elts", [each]) for each in (target, statement.value)), strict=False)


@cache
def packages() -> griffe.ModulesCollection:
    loader = griffe.GriffeLoader(
        search_paths=SOURCES, allow_inspection=False, extensions=griffe.load_extensions(Facades())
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
    """The direct base classes that raftplug defines, except those for deprecated uses."""
    bases = (find(base.canonical_path) for base in getattr(definition, "bases", ()))
    return [base for base in bases if base is not None and base.is_class and base.module.name != "_compat"]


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


def public_members(cls: griffe.Class) -> dict[str, griffe.Object]:
    private = PUBLIC["private_members"]["*"] + PUBLIC["private_members"].get(cls.name, [])
    return {name: each for name, each in members_of(cls).items() if name[0] != "_" and name not in private}
