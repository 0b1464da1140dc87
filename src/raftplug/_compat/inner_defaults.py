"""The defaults that a shape has before protocol 5 for the attributes of a nested `Replicated` class.

Release 0.5.0 evaluates each plain assignment of `__init__` alone.  Its members must compute the same shape as ours.
"""

from __future__ import annotations

import ast
import builtins
import dis
import inspect
from contextlib import suppress
from types import FunctionType, SimpleNamespace
from typing import Any

from raftplug.classes.ambient import fresh
from raftplug.classes.definition import definition_of
from raftplug.classes.rules import PRESENT
from raftplug.classes.tracking.current import here
from raftplug.errors import RaftplugError
from raftplug.typed.types import Types


def defaults_from_source(kind: type, types: Types) -> dict[str, Any]:
    """Return the values that seem to be equal for all new objects."""
    try:
        values = dict(definition_of(kind).defaults)
    except RaftplugError:  # The outer class only names it: no object of an invalid class can be made.
        return {}
    outer = here.state
    # `logged` raises, and other nested objects can be made.
    here.state = SimpleNamespace(at=None, random=None, subject=None, is_initializing=True, rules=PRESENT, types=types)
    try:
        for base in reversed(kind.__mro__):
            if isinstance(init := inspect.unwrap(vars(base).get("__init__", object)), FunctionType):
                stored = [each.argval for each in dis.get_instructions(init) if each.opname == "STORE_ATTR"]
                found = fresh().run(_assigned, init, base.__name__.lstrip("_"))
                values = {name: each for name, each in values.items() if name not in stored}
                values |= {name: each for name, each in found.items() if stored.count(name) == 1}
    finally:
        here.state = outer
    return values


def _assigned(init: FunctionType, owner: str) -> dict[str, Any]:
    """The values of the unconditional statements `self.name = value` that need no more than the default arguments."""
    try:
        source = inspect.getsource(init)
        body: Any = ast.parse("if True:\n" + source).body[0] if source[0].isspace() else ast.parse(source)
        closure = inspect.getclosurevars(init).nonlocals
    except (OSError, SyntaxError, ValueError):
        return {}
    code, found = init.__code__, {}
    changed = {each.id for each in ast.walk(body) if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)}
    scope: dict[str, Any] = vars(builtins) | init.__globals__ | dict(closure) | {"__builtins__": {}}
    scope = {name: each for name, each in scope.items() if name not in (*code.co_varnames, *code.co_cellvars)}
    for name, parameter in inspect.signature(init).parameters.items():
        if parameter.default is not parameter.empty and name not in changed:
            scope[name] = parameter.default
    for statement in getattr(body.body[0], "body", ()):
        match statement:
            case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value):
                if isinstance(target, ast.Attribute) and ast.unparse(target.value) in code.co_varnames[:1]:
                    is_private = target.attr.startswith("__") and not target.attr.endswith("__")
                    with suppress(Exception):
                        made = eval(compile(ast.Expression(value), code.co_filename, "eval"), scope)  # noqa: S307
                        found[f"_{owner}" * is_private + target.attr] = made
    return found
