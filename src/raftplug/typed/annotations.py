"""Reads the annotations of a class's attributes."""

from __future__ import annotations

import ast
import inspect
import sys
import textwrap
import typing
from functools import cache
from types import SimpleNamespace
from typing import Any, Final, get_type_hints

from raftplug.typed.shapes import is_model

UNKNOWN: Final[Any] = object()
"""Stands for a missing annotation, or a missing stored value."""


@cache
def annotations_of(kind: Any) -> dict[str, Any]:
    """Return the annotations of a class's attributes: in its body, and as `self.name: T = …` in its `__init__`."""
    if is_model(kind):
        return {name: field.annotation for name, field in kind.model_fields.items()}
    found = {}
    for base in reversed(kind.__mro__[:-1]):
        names = {**vars(sys.modules.get(base.__module__, typing)), base.__name__: base}
        for name, written in (_in_constructor(base) | _in_body(base)).items():
            found[name] = resolved(written, names)
    return found


def _in_body(kind: type) -> dict[str, Any]:
    if sys.version_info >= (3, 14):
        from annotationlib import Format, get_annotations

        return get_annotations(kind, format=Format.FORWARDREF)
    return inspect.get_annotations(kind)


def _in_constructor(kind: type) -> dict[str, str]:
    """Return the annotations in a class's own `__init__`.  Python does not keep them, so this reads the source."""
    found = {}
    for node in _constructor_nodes(kind):
        match node:
            case ast.AnnAssign(target=ast.Attribute(value=ast.Name(id="self"), attr=name), annotation=annotation):
                found[name] = ast.unparse(annotation)
    return found


def resolved(written: Any, names: dict[str, Any]) -> Any:
    """Evaluate one annotation.  A name that only a type checker imports makes it UNKNOWN, and spares the others."""
    try:
        return get_type_hints(SimpleNamespace(__annotations__={"value": written}), names)["value"]
    except Exception:
        return UNKNOWN


def constructor_annotations(kind: type) -> dict[str, Any]:
    """Return, by attribute, the annotation of the parameter that `__init__` stores there as it is."""
    found = {}
    for base in reversed(kind.__mro__[:-1]):
        names = {**vars(sys.modules.get(base.__module__, typing)), base.__name__: base}
        nodes = _constructor_nodes(base)
        written = {node.arg: node.annotation for node in nodes if isinstance(node, ast.arg) and node.annotation}
        rebound = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        for node in nodes:
            match node:
                case ast.arguments(vararg=rest, kwarg=keywords):  # Their annotations are those of their items.
                    rebound.update(parameter.arg for parameter in (rest, keywords) if parameter)
                case ast.Assign([ast.Attribute(ast.Name("self"), name)], ast.Name(parameter)):
                    if parameter in written and parameter not in rebound:
                        found[name] = resolved(ast.unparse(written[parameter]), names)
    return found


def _constructor_nodes(kind: type) -> list[ast.AST]:
    try:
        return list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(vars(kind)["__init__"])))))
    except (KeyError, OSError, TypeError, SyntaxError):
        return []  # It has none, or a generated one.
