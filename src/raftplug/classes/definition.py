"""`Definition`: the methods, types and version of a `Replicated` class, after its code was checked."""

from __future__ import annotations

import enum
import inspect
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, Final

from raftplug._base.protocol import NO_MACHINE_VERSION
from raftplug._compat.earlier_types import earlier_types
from raftplug._compat.libraries import is_own_in_040
from raftplug._util.foreign import short
from raftplug._util.signatures import signature_of
from raftplug.classes import bare
from raftplug.classes.calls import MARK, arity_of
from raftplug.classes.scan.declarations import declared_types
from raftplug.classes.scan.safety import require_safe
from raftplug.classes.scan.scan import Scan
from raftplug.errors import InvalidArgument
from raftplug.typed.machine import DECLARED
from raftplug.typed.shapes import annotated, shape_of
from raftplug.typed.types import Types

MIGRATE: Final = "migrate"
_HOOKS: Final = (MIGRATE, "example_transition", "example_query", "state_gauges", "state_sizes")
OPERATORS: Final = ("__getitem__", "__len__", "__contains__", "__iter__")
"""The special methods that are reads."""
_OWN: Final = "_raftplug_definition"


def marked(kind: type) -> list[str]:
    """The names of the replicated methods; an override of one is replicated as well."""
    names = {name for base in kind.__mro__ for name, each in vars(base).copy().items() if is_marked(each)}
    return sorted(name for name in names if callable(getattr(kind, name, None)))


def is_marked(member: object) -> bool:
    """Whether a member of a class has the mark."""
    return inspect.getattr_static(member, MARK, False) is True


class Definition:
    """What raftplug needs to know of a `Replicated` class.

    Attributes:
        version: the class's.
        writes, reads: the methods that callers may call, by name, with their signatures without `self`.
        arities: of those; see `arity_of`.
        properties: the reads that are properties.
        functions: the replicated methods without their guards against direct calls.
        types: the classes that it declares, or that its code names.
        constants: the name and the value of each container outside the state that the replicated methods use.
        constants_in_050: those that release 0.5.0 watches, also in other packages that are not installed.
        defaults: the values in the class body that are copied into the state.
        interface: plain data that a snapshot keeps: the parameters of each method, and the fields of each class.

    Raises:
        InvalidArgument: the class is invalid.
    """

    def __init__(self, kind: type) -> None:
        self.version = getattr(kind, "version", 1)
        if type(self.version) is not int or not 1 <= self.version < NO_MACHINE_VERSION - 1:
            raise InvalidArgument(
                f"{kind.__name__}.version must be a whole number from 1 on, not {short(self.version)}: it counts the "
                "versions of the class; give another attribute another name, or assign it in __init__"
            )
        self.writes = {name: signature_in(kind, name) for name in marked(kind)}
        self.functions = {name: getattr(kind, name)._raftplug_method for name in self.writes}
        public = [name for name in dir(kind) if not name.startswith("_") and name not in (*_HOOKS, *self.writes)]
        self.reads = {name: signature_in(kind, name) for name in public if _is_method(kind, name)}
        self.migrates = MIGRATE not in self.writes and _is_method(kind, MIGRATE)
        if self.migrates and self.version == 1:
            raise InvalidArgument(f"{kind.__name__}.migrate would never be called: set version = 2 in the class")
        given: Types = getattr(kind, DECLARED, None) or Types()
        methods = [*self.writes, *self.reads, MIGRATE]
        self.properties = [name for name in public if isinstance(inspect.getattr_static(kind, name, None), property)]
        operators = [name for name in OPERATORS if name not in self.writes and _is_method(kind, name)]
        self.reads.update(dict.fromkeys(self.properties, inspect.Signature()))
        self.reads.update({name: signature_in(kind, name) for name in operators})
        self.arities = {name: arity_of(each) for name, each in (self.reads | self.writes).items()}
        self.types = declared_types(kind, given, methods, [*self.properties, *operators], _nested)
        scan = Scan(kind, [*self.writes, MIGRATE], earlier_types(self.types).classes().values())
        require_safe(kind, scan, self.types.classes().values())
        self.constants = list(scan.containers.values())
        if scan.is_partial:
            # Which attributes a new state has, and what fails a logged call, must stay as in earlier releases.
            with suppress(Exception):
                scan = scan.following(is_own_in_040)
        self.constants_in_050 = list(scan.containers.values())
        self.defaults = {
            name: each
            for name, each in bare.class_body(kind).items()
            if not (name.startswith("__") or name.isupper() or callable(each) or hasattr(each, "__get__"))
            and (isinstance(each, bare.CONTAINERS) or (name in scan.assigned and name != "version"))
        }
        shapes = {
            name: shape_of(each)
            for name, each in self.types.classes().items()
            if not issubclass(each, enum.Enum | Exception)
        }
        mutable = {each.kind for each in shapes.values() if not each.is_frozen}
        for name, each in bare.class_body(kind).items():
            if type(each) in mutable and not (name.isupper() or name in self.defaults or hasattr(each, "__get__")):
                logging.getLogger("raftplug").warning(
                    "%s.%s is not a part of the state, so a restart loses its changes: assign it in __init__, or name "
                    "a constant in capitals",
                    *(kind.__name__, name),
                )
        self.interface = {
            "writes": {name: list(each.parameters) for name, each in self.writes.items()},
            "reads": {name: list(each.parameters) for name, each in self.reads.items()},
            "classes": self.types.known(),
            "required": {name: each.required for name, each in shapes.items() if each.required},
            "private": {name: list(each.private) for name, each in shapes.items() if each.private},
        }


def _nested(classes: list[type]) -> list[type]:
    """The `Replicated` classes among these, and the classes that those declare."""
    found = [each for each in dict.fromkeys(classes) if _OWN in vars(each)]
    for kind in filter(lambda each: _OWN in vars(each), found):  # It grows meanwhile.
        given = (getattr(kind, DECLARED, None) or Types()).given()
        inner = [each for each in annotated(kind) if _OWN in vars(each)]
        found += [each for each in dict.fromkeys([*given, *inner]) if each not in found]
    return found


def reserve(kind: type) -> None:
    """Give a new class the member for its definition: adding it later would break another thread's loop over them."""
    type.__setattr__(kind, _OWN, None)


def definition_of(kind: type) -> Definition:
    """The definition of a class.  It is made at the first use, when the class's module is complete."""
    found: Definition | None = vars(kind).get(_OWN)
    if found is None:
        found = Definition(kind)
        type.__setattr__(kind, _OWN, found)
    return found


def _is_method(kind: type, name: str) -> bool:
    member = inspect.getattr_static(kind, name, None)
    if getattr(member, "__module__", None) == bare.__name__:
        return False  # A base class with bare marks was given it.
    if not isinstance(member, staticmethod | classmethod):
        return inspect.isfunction(member)
    if is_marked(member.__func__):
        logging.getLogger("raftplug").warning(
            "%s.%s is not replicated: a staticmethod or classmethod cannot be, in either order", kind.__name__, name
        )
        return False
    return inspect.isfunction(member.__func__)


@cache
def signature_in(kind: Any, name: str) -> inspect.Signature:
    """The signature of a method as its caller sees it."""
    method: Callable[..., Any] = getattr(kind, name)
    signature = signature_of(method)
    if isinstance(inspect.getattr_static(kind, name), staticmethod | classmethod):
        return signature
    parameters = list(signature.parameters.values())
    has_self = bool(parameters) and parameters[0].kind is not inspect.Parameter.VAR_POSITIONAL
    return signature.replace(parameters=parameters[has_self:])
