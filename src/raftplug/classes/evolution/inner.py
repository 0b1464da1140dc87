"""Finds defaults for the attributes of a `Replicated` class whose instances are nested inside another's state.

Such a class declares no fields; its `__init__` assigns them.  If a code change adds an attribute, the objects that are
already stored need a value for it, namely the value that `__init__` would have given them.

A stored object does not record its constructor arguments or its creation time.  So the real `__init__` is run with
placeholders for them (see `unknown.py`), and an attribute has a default if it gets the same value on every code path.
"""

from __future__ import annotations

import dis
import inspect
from collections import Counter
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import cached_property, partial
from types import FunctionType, SimpleNamespace
from typing import Any

from raftplug import codec
from raftplug.classes.ambient import fresh
from raftplug.classes.definition import definition_of, signature_in
from raftplug.classes.evolution.plain import constructed_attributes
from raftplug.classes.evolution.unknown import NeedsValue, Unknown, all_results
from raftplug.classes.rules import PRESENT
from raftplug.classes.tracking.carried import reached
from raftplug.classes.tracking.current import here
from raftplug.errors import RaftplugError
from raftplug.machine.failures import stops
from raftplug.typed.types import Types


class InnerClass:
    """The attributes and default values that `__init__` gives to every instance of a nested `Replicated` class.

    Args:
        kind: the nested class.
        outer, types: the root object, and its declared classes.

    Attributes:
        names: the names of the attributes that a new instance gets.
    """

    def __init__(self, kind: type, outer: Any, types: Types) -> None:
        """Find the attribute names of `kind`: those with a value in the class body, and those `__init__` assigns."""
        self._kind = kind
        self._outer = outer
        self._types = types
        self.names: list[str] = []
        try:
            self._class_values: dict[str, Any] = definition_of(kind).defaults
        except RaftplugError:  # The class is invalid, so it has no instances; the outer class merely refers to it.
            self._class_values = {}
        else:
            self.names = sorted({*self._class_values, *_assigned_by_constructors(kind)})

    @cached_property
    def defaults(self) -> dict[str, Any]:
        """The values to give stored objects for attributes that they lack.  Not every attribute has such a default."""
        if not self.names:
            return {}
        # There are two sources: the values that `__init__` computes when no optional argument is passed, and the values
        # in the class body.  The computed value normally wins.  But if it depends on an optional argument, prefer the
        # class body, which is the user's explicit choice.
        relying = {name for names in self._relying_on.values() for name in names}
        found = {name: value for name, value in (self._with_default_arguments or {}).items() if name in self.names}
        stated = {name: value for name, value in self._class_values.items() if name in relying or name not in found}
        return found | stated

    def doubt_about(self, name: str, had: Container[str]) -> str | None:
        """Return why stored objects cannot get a default for the new attribute `name`, or None if they can.

        `had` contains the attributes that the class had before.
        """
        if hasattr(self._kind, name):
            return None
        if self._with_default_arguments is None:
            return "__init__ cannot run without the arguments that they were made with"
        for parameter, names in self._relying_on.items():
            # Check whether an old attribute depends on the parameter too.  If only new attributes do, the parameter is
            # new as well, so no stored object was created with it.
            if name in names and any(other in had for other in names):
                return f"its value may depend on the argument {parameter} that they were made with"
        if name not in self.defaults and name in constructed_attributes(self._kind):
            return "__init__ does not give the same value to every object"
        return None

    @cached_property
    def _parameters(self) -> list[inspect.Parameter]:
        if self._kind.__init__ is object.__init__:  # type: ignore[misc]
            return []
        return list(signature_in(self._kind, "__init__").parameters.values())

    @cached_property
    def _required(self) -> list[str]:
        """The parameters of `__init__` without a default."""
        return [parameter.name for parameter in self._parameters if parameter.default is parameter.empty]

    @cached_property
    def _with_default_arguments(self) -> dict[str, Any] | None:
        """The attributes that are equal in all instances created without optional arguments; None if unknown."""
        return self._constant_attributes(self._required)

    @cached_property
    def _relying_on(self) -> dict[str, set[str]]:
        """Maps each optional parameter to the attributes whose values may change if a caller passes it."""
        constant = self._with_default_arguments
        if not constant:
            return {}
        relying = {}
        for parameter in self._parameters:
            if parameter.name not in self._required:
                independent = self._constant_attributes([*self._required, parameter.name]) or {}
                relying[parameter.name] = set(constant).difference(independent)
        return relying

    def _constant_attributes(self, unknown_parameters: list[str]) -> dict[str, Any] | None:
        """Return the attributes that `__init__` sets to the same value, whatever is passed for `unknown_parameters`.

        This runs `__init__` with a placeholder object for those parameters, once for each branch that the placeholder
        could make it take.  Returns None if `__init__` needs a real value, or always raises.
        """
        construct = partial(self._construct, unknown_parameters)
        try:
            # First pass the placeholder, not None, for each of these parameters.
            objects = all_results(partial(construct, None))
        except NeedsValue:
            return None
        if not objects:
            return None  # `__init__` raises on every path.
        # Then pass None for each parameter in turn, since the placeholder cannot intercept `argument is None`.
        for parameter in unknown_parameters:
            with suppress(NeedsValue):
                objects += all_results(partial(construct, parameter))
        first, *others = [self._encoded(attributes) for attributes in objects]
        equal = {}
        for name, form in first.items():
            if all(other.get(name) == form for other in others):
                equal[name] = objects[0][name]
        return _unshared(equal)

    def _construct(self, unknown_parameters: list[str], none_for: str | None, unknown: Unknown) -> dict[str, Any]:
        """Run `__init__` on a scratch object, and return the attributes that it gets.

        The parameters in `unknown_parameters` receive `unknown`, a placeholder for any value.  The exception is the
        parameter `none_for`, which receives None.  All other parameters get their defaults.
        """
        args = []
        kwargs = {}
        for parameter in self._parameters:
            value = parameter.default
            if parameter.name in unknown_parameters:
                value = None if parameter.name == none_for else unknown
            if parameter.kind is parameter.KEYWORD_ONLY:
                kwargs[parameter.name] = value
            elif parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise NeedsValue  # Not even the number of the arguments is known.
            else:
                args.append(value)
        made: Any = object.__new__(self._kind)
        vars(made).update(deepcopy(self._class_values))
        self._in_unknown_call(partial(made.__init__, *args, **kwargs), unknown)
        return vars(made)  # type: ignore[no-any-return]

    def _in_unknown_call(self, work: Callable[[], None], unknown: Any) -> None:
        """Run `work` as if inside a replicated call about which nothing is known.

        The call's time, object key and ids are all `unknown`, a placeholder for any value.  Its random numbers are
        unknown too.
        """

        def unknown_id(*arguments: Any) -> Any:
            return unknown

        outer_state = here.state
        outer_key = here.key
        here.key = unknown
        here.state = SimpleNamespace(
            at=unknown,
            version=unknown,
            timers=SimpleNamespace(add=unknown_id, cancel=unknown_id),
            emit=unknown_id,
            random=None,
            serial=None,
            log=None,
            subject=self._outer,
            is_initializing=True,
            rules=PRESENT,
            types=self._types,
        )
        try:
            fresh().run(work)
        finally:
            here.state = outer_state
            here.key = outer_key

    def _encoded(self, attributes: Mapping[str, Any]) -> dict[str, bytes]:
        """Encode attribute values, so that the results of several trial runs of `__init__` can be compared.

        Values that cannot be encoded are skipped, including those that contain the placeholder for an unknown argument.
        """
        forms = {}
        for name, value in attributes.items():
            try:
                forms[name] = codec.encode(self._types.encode(value))
            except NeedsValue:
                continue
            except Exception as raised:
                if stops(raised):
                    raise
        return forms


def _unshared(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return `attributes` without those that share a mutable object, as after `self.a = self.b = []`.

    These values become defaults.  Each default is stored as a separate copy, so the sharing would be lost.
    """
    mutable_ids = {}
    for name, value in attributes.items():
        mutable_ids[name] = [id for id, part in reached([value], skipped=()).items() if type(part).__hash__ is None]
    holders = Counter(id for ids in mutable_ids.values() for id in ids)
    return {name: value for name, value in attributes.items() if all(holders[id] == 1 for id in mutable_ids[name])}


def _assigned_by_constructors(kind: type) -> set[str]:
    """Return the attribute names that `__init__` assigns in a class or its bases, on `self` or on any other object."""
    names: set[str] = set()
    for base in kind.__mro__:
        constructor = inspect.unwrap(vars(base).get("__init__", object))
        if isinstance(constructor, FunctionType):
            instructions = dis.get_instructions(constructor)
            names.update(instruction.argval for instruction in instructions if instruction.opname == "STORE_ATTR")
    return names
