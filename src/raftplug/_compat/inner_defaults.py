"""Finds the defaults for the attributes of a nested `Replicated` class as release 0.5.0 does, until protocol 5.

When an edit adds an attribute to such a class, stored objects get its default from the logged schema.  Today that
default is found by running `__init__` (`classes/evolution/inner.py`).  Release 0.5.0 reads the source instead, and
evaluates each plain assignment alone.  That can be wrong, but while the release is a member, equal code must give equal
schemas on all members.
"""

from __future__ import annotations

import ast
import builtins
import dis
import inspect
from collections.abc import Mapping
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
            init = inspect.unwrap(vars(base).get("__init__", object))
            if not isinstance(init, FunctionType):
                continue
            assigned = [step.argval for step in dis.get_instructions(init) if step.opname == "STORE_ATTR"]
            evaluated = fresh().run(_evaluate_assignments, init, base.__name__)
            # This constructor replaces the values of its bases.  One that it assigns twice may end up with either.
            values = {name: value for name, value in values.items() if name not in assigned}
            values |= {name: value for name, value in evaluated.items() if assigned.count(name) == 1}
    finally:
        here.state = outer
    return values


def _evaluate_assignments(init: FunctionType, class_name: str) -> dict[str, Any]:
    """Return the values of the unconditional statements `self.name = value` that need only the default arguments."""
    try:
        source = inspect.getsource(init)
        # A method is indented, so it is parsed as the body of an `if`.
        block: Any = ast.parse("if True:\n" + source).body[0] if source[0].isspace() else ast.parse(source)
        closure = inspect.getclosurevars(init).nonlocals
    except (OSError, SyntaxError, ValueError):
        return {}
    code = init.__code__
    scope = _known_variables(init, block, closure)
    values = {}
    for statement in getattr(block.body[0], "body", ()):
        match statement:
            case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value):
                if isinstance(target, ast.Attribute) and ast.unparse(target.value) in code.co_varnames[:1]:
                    with suppress(Exception):  # Such as the NameError for an argument: then there is no default.
                        expression = compile(ast.Expression(value), code.co_filename, "eval")
                        values[_mangled(target.attr, class_name)] = eval(expression, scope)  # noqa: S307
    return values


def _known_variables(init: FunctionType, block: ast.AST, closure: Mapping[str, Any]) -> dict[str, Any]:
    """Return the names that a constructor can use without running: all but its locals, and unchanged defaults."""
    local_names = (*init.__code__.co_varnames, *init.__code__.co_cellvars)
    # Unless `__builtins__` is empty, `eval` would find a built-in in place of an argument with its name, such as `id`.
    visible: dict[str, Any] = vars(builtins) | init.__globals__ | dict(closure) | {"__builtins__": {}}
    scope = {name: value for name, value in visible.items() if name not in local_names}
    changed = {node.id for node in ast.walk(block) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    for name, parameter in inspect.signature(init).parameters.items():
        if parameter.default is not parameter.empty and name not in changed:
            scope[name] = parameter.default
    return scope


def _mangled(attribute: str, class_name: str) -> str:
    """Return the name under which Python stores an attribute such as `self.__secret`."""
    if attribute.startswith("__") and not attribute.endswith("__"):
        return f"_{class_name.lstrip('_')}{attribute}"
    return attribute
