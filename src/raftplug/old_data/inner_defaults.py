"""Computes a nested `Replicated` class's attribute defaults as release 0.5.0 does.  Used before protocol 5.

When a code change adds an attribute to such a class, stored objects get its default from the logged schema.  The
current release finds that default by running `__init__` (`classes/evolution/inner.py`).  Release 0.5.0 reads the source
instead, and evaluates each simple assignment in isolation.  That can be wrong, but while a member runs that release,
the same code must produce the same schema on all members.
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
    """Return the attribute values that, judging by the source of `__init__`, are the same for all new objects."""
    try:
        values = dict(definition_of(kind).defaults)
    except RaftplugError:  # The class is invalid, so the outer class may name it but can have no instance of it.
        return {}
    outer = here.state
    # Use a stand-in state, in which `logged` raises but other nested objects can be created.
    here.state = SimpleNamespace(at=None, random=None, subject=None, is_initializing=True, rules=PRESENT, types=types)
    try:
        for base in reversed(kind.__mro__):
            init = inspect.unwrap(vars(base).get("__init__", object))
            if not isinstance(init, FunctionType):
                continue
            assigned = [step.argval for step in dis.get_instructions(init) if step.opname == "STORE_ATTR"]
            evaluated = fresh().run(_evaluate_assignments, init, base.__name__)
            # This constructor overrides its bases' values.  An attribute that it assigns twice gets no default, since
            # it may end up with either value.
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
                    with suppress(Exception):  # For example, NameError for an argument.  Then there is no default.
                        expression = compile(ast.Expression(value), code.co_filename, "eval")
                        values[_mangled(target.attr, class_name)] = eval(expression, scope)  # noqa: S307
    return values


def _known_variables(init: FunctionType, block: ast.AST, closure: Mapping[str, Any]) -> dict[str, Any]:
    """Return the variables whose values are known without running a constructor.

    These are the built-ins, globals and closure variables, and the parameter defaults that are never reassigned.
    """
    local_names = (*init.__code__.co_varnames, *init.__code__.co_cellvars)
    # Leave `__builtins__` empty.  Otherwise, `eval` would resolve an argument named like a built-in, such as `id`, to
    # that built-in.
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
