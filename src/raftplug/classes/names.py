"""Names defaultdict factories and frozen constants, so that a snapshot can refer to them without containing code.

A snapshot contains no code, yet another process must be able to load it.  So two kinds of values are stored by name:

* The factory of a `defaultdict`, which may be a lambda.  See `Factories`.
* A frozen object that is a constant in the code.  Code may compare it with `is`, so a load must return the constant
  itself, not an equal copy.  See `frozen_constants`.
"""

from __future__ import annotations

import enum
import inspect
import sys
from collections import defaultdict
from functools import partial
from itertools import islice
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType
from typing import Any, Final, NamedTuple

from raftplug.classes.tracking.reprs import brief, has_huge_repr
from raftplug.errors import InvalidArgument, InvalidTransition
from raftplug.inspection.foreign import short
from raftplug.inspection.signatures import closure_of
from raftplug.typed.sets import in_order
from raftplug.typed.shapes import shape_of
from raftplug.typed.types import Types

# The search for constants is bounded, since a module may hold large data.
_MAX_ITEMS: Final = 1_000  # Larger containers are skipped.
_MAX_SEARCHED: Final = 100_000


class _Absent(NamedTuple):
    """Placeholder for a defaultdict factory whose attribute the class no longer has after a code rollback.

    It can be stored again, but calling it raises.
    """

    name: str

    def __call__(self) -> Any:
        raise InvalidArgument(f"the state has a defaultdict like self{self.name}: __init__ must still create that one")


class Factories:
    """Translates between the factories of defaultdicts and their names in a snapshot.

    A class, such as `list`, is stored under its own name.  A function has no stable name, so it is named after the
    attribute for which `__init__` uses it: given `self.stock = defaultdict(lambda: 5)`, the lambda's name is ".stock".

    Args:
        types: the declared classes.
        attributes: the attributes that `__init__` creates.
    """

    def __init__(self, types: Types, attributes: dict[str, Any]) -> None:
        self._types = types
        self._attribute_names = set(attributes)
        self._by_name = {
            f".{name}": value.default_factory for name, value in attributes.items() if type(value) is defaultdict
        }

    def accepts(self, factory: Any) -> bool:
        """Return whether a call may store a defaultdict with this factory.

        The factory must be a known class, or have the same code as the factory of a defaultdict in `__init__`.
        """
        if self._types.factory_name(factory):
            return True
        return any(_code(known) == _code(factory) for known in self._by_name.values())

    def name_of(self, factory: Any) -> str:
        """Return the name that `named` turns into an equal factory.

        Raises:
            InvalidTransition: the factory has no name, so it cannot be stored.
        """
        if type(factory) is _Absent:
            return factory.name
        class_name = self._types.factory_name(factory)
        if class_name and self._types.factory(class_name) is factory:
            return class_name
        for name, known in self._by_name.items():
            if known is factory:
                return name
        # Each run of `__init__` creates new function objects, and the state may hold those of an earlier run.  So
        # fall back to comparing code and bound values.
        for name, known in self._by_name.items():
            if _behavior(known) == _behavior(factory):
                return name
        raise InvalidTransition(
            f"a defaultdict of {brief(factory)} cannot be stored: create one with an equal factory in __init__"
        )

    def named(self, name: str, may_be_rollback: bool) -> Any:
        """Return the factory that a snapshot names.

        Args:
            name: a result of `name_of`.
            may_be_rollback: whether newer code may have written the snapshot, before a code rollback.  The running
                `__init__` may then not create the attribute that the factory is named after.  In that case, return
                a placeholder, so that the data survives until the newer code is deployed again.

        Raises:
            InvalidArgument: `__init__` no longer creates that defaultdict.
        """
        if not name.startswith("."):
            return self._types.factory(name)
        if name in self._by_name:
            return self._by_name[name]
        absent = _Absent(name)
        if may_be_rollback and name.removeprefix(".") not in self._attribute_names:
            return absent
        return absent()  # Calling the placeholder raises InvalidArgument.


def _code(factory: Any) -> Any:
    """Return a factory's code, or else its `repr`, or its class if it holds too many objects to be formatted."""
    return getattr(factory, "__code__", None) or (type(factory) if has_huge_repr(factory) else repr(factory))


def _behavior(value: Any, depth: int = 8) -> Any:
    """Return a comparable description of a factory's code and bound values, equal across runs of `__init__`.

    `depth` ends the recursion where a closure refers to itself.
    """
    kind: Any = type(value)
    parts: Any
    if kind is FunctionType:
        parts = value.__code__, value.__defaults__, value.__kwdefaults__, *closure_of(value).values()
    elif kind is partial:
        parts = value.func, value.args, value.keywords
    elif kind in (MethodType, BuiltinMethodType, MethodWrapperType):
        parts = value.__name__, value.__self__
    elif kind is dict:
        parts = value.items()
    elif kind in (tuple, list, set):
        parts = in_order(value)
    elif kind.__eq__ is not object.__eq__ or issubclass(kind, type | enum.Enum):
        return kind, value
    else:
        # This value compares by identity, and each run of `__init__` creates a new one.  So compare only its type.
        return kind, None
    if not depth:
        return kind, None
    return kind, [_behavior(part, depth - 1) for part in parts]


def frozen_constants(machine: type, types: Types) -> dict[str, Any]:
    """Find the constants in a class's code that are instances of frozen classes, such as frozen dataclasses.

    Search the modules, class bodies and closures of the class `machine` and of the classes in `types`.  Return the
    constants keyed by an access path, such as "PRICES['tea']", which snapshots use as their name.
    """
    classes = [kind for kind in types.classes().values() if not issubclass(kind, enum.Enum | Exception)]
    frozen_classes = {kind for kind in classes if shape_of(kind).is_frozen}
    if not frozen_classes:
        return {}
    pending = _named_values([*machine.__mro__[:-1], *classes])
    found: dict[str, Any] = {}
    searched: set[int] = set()
    parts: dict[Any, Any]
    for path, value in islice(pending, _MAX_SEARCHED):  # The loop appends to `pending`.
        kind = type(value)
        if kind in frozen_classes:
            while found.setdefault(path, value) is not value:
                path += "'"  # Two modules or closures may use one name for different objects.
            parts = shape_of(kind).read(value)
        elif kind in (dict, list, tuple) and len(value) <= _MAX_ITEMS and id(value) not in searched:
            searched.add(id(value))
            parts = value.copy() if kind is dict else dict(enumerate(value))
        else:
            continue
        pending += [(f"{path}[{short(key)}]", part) for key, part in parts.items()]
    return found


def _named_values(owners: list[type]) -> list[tuple[str, Any]]:
    """Return the names and values in the modules of these classes, in their bodies, and in their methods' closures."""
    values: list[tuple[str, Any]] = []
    # Each namespace is copied first, since another thread may add to it.
    for module_name in dict.fromkeys(owner.__module__ for owner in owners):
        values += getattr(sys.modules.get(module_name), "__dict__", {}).copy().items()
    for owner in owners:
        for name, member in vars(owner).copy().items():
            values.append((f"{owner.__name__}.{name}", member))
            if type(member) is FunctionType:
                undecorated = inspect.unwrap(member)
                if type(undecorated) is FunctionType:
                    values += closure_of(undecorated).items()
    return values
