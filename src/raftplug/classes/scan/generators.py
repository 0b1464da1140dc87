"""Finds generator expressions that read the container that they fill, as in `a.extend(x for x in b if x not in a)`.

A built-in container adds each item before it fetches the next, so such a generator sees its earlier items.  A tracked
container fetches all items first.  The search reads the source, as a linter does, and skips functions that have none.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import warnings
from collections.abc import Iterable, Iterator
from types import FunctionType
from typing import Final

from raftplug._util.sources import nested
from raftplug.classes.pitfalls.report import warn_once
from raftplug.classes.scan.bytecode import INITIALIZERS

_FILLING: Final = ("extend", "extendleft", "update")


def warn_of_generators(kind: type, functions: Iterable[FunctionType]) -> None:
    """Warn about each such generator in `functions`, the code that the replicated methods of `kind` can reach."""
    for function in functions:
        warn_once(kind, _in_function(function))


def _in_function(function: FunctionType) -> Iterator[str]:
    code = function.__code__
    # In a constructor, the new containers are still ordinary ones.
    if code.co_name in INITIALIZERS or all(each.co_name != "<genexpr>" for each in nested(code)):
        return
    # `inspect.getsourcelines` would inspect every imported module, which loads the lazy ones.
    lines = linecache.getlines(code.co_filename, function.__globals__)
    text = "".join(inspect.getblock(lines[code.co_firstlineno - 1 :]))
    with warnings.catch_warnings(action="ignore"):  # Such as one about an invalid escape sequence.
        tree = ast.parse(("if 1:\n" if text[:1].isspace() else "\n") + text)
    for line, container in _in_tree(tree):
        yield (
            f"{code.co_filename}:{code.co_firstlineno + line - 2}: this generator reads {container}, but runs to its "
            "end before any of its items is added, unlike in plain Python: use a for loop"
        )


def _in_tree(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line of each such generator, and the text of its container."""
    aliases = _aliases(tree)
    for node in ast.walk(tree):
        match node:
            case ast.Call(ast.Attribute(target, verb), [ast.GeneratorExp() as items]) if verb in _FILLING:
                pass
            case ast.AugAssign(target, ast.Add() | ast.BitOr(), ast.GeneratorExp() as items):
                verb = ""
            case _:
                continue
        container = ast.unparse(target)
        if isinstance(target, ast.Name) and container not in aliases:
            continue  # Other local variables usually hold ordinary containers.
        stored = aliases.get(container, container)
        names = {stored, *(name for name, value in aliases.items() if value == stored)}
        # Python evaluates the outermost iterable before the first item, so that one makes no difference.
        harmless = set(ast.walk(items.generators[0].iter))
        if verb == "update":
            harmless.update(_tested_for_the_item(items))
        if any(isinstance(each, ast.expr) and ast.unparse(each) in names for each in {*ast.walk(items)} - harmless):
            yield items.lineno, container


def _aliases(tree: ast.AST) -> dict[str, str]:
    """Return the local variables that only name a part of `self`, as after `ids = self.ids[key]`, with that part."""
    assigned = [each.id for each in ast.walk(tree) if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)]
    found = {}
    for node in ast.walk(tree):
        match node:
            case ast.AugAssign(ast.Name(name)):  # It changes a container in place.
                assigned.remove(name)
            case ast.Assign([ast.Name(name)], value) if _is_part_of_self(value):
                found[name] = ast.unparse(value)
    return {name: text for name, text in found.items() if assigned.count(name) == 1}


def _is_part_of_self(node: ast.expr) -> bool:
    match node:
        case ast.Subscript(_, ast.Slice()):  # A slice is a copy.
            return False
        case ast.Attribute(owner) | ast.Subscript(owner) | ast.Call(ast.Attribute(owner, "setdefault" | "get")):
            return ast.unparse(owner) == "self" or _is_part_of_self(owner)
    return False


def _tested_for_the_item(items: ast.GeneratorExp) -> Iterator[ast.expr]:
    """Yield `c` for the condition in `x for … if x not in c`.  A set ignores the duplicates that this lets through."""
    for loop in items.generators:
        for condition in loop.ifs:
            match condition:
                case ast.Compare(item, [ast.NotIn()], [container]) if ast.dump(item) == ast.dump(items.elt):
                    yield container
