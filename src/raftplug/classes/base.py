"""`Replicated`: the base of a plain class whose calls are atomic, and whose state changes only through the log."""

from __future__ import annotations

import inspect
from abc import ABCMeta
from collections.abc import Callable
from copy import deepcopy
from functools import wraps
from typing import Any, ClassVar, TypeVar

from raftplug._machine.adapters import HOOK
from raftplug.classes import definition, legacy, local, scratch
from raftplug.classes.ambient import isolated_read, note_import
from raftplug.classes.calls import MARK
from raftplug.classes.decorators import as_method, refuse_cache
from raftplug.classes.machine import ReplicatedMachine
from raftplug.classes.scan import safety
from raftplug.classes.scan.scan import UNCHECKED
from raftplug.classes.tracking import nested
from raftplug.classes.tracking.commit import MACHINE_TAG
from raftplug.classes.tracking.current import Tracked, here, may_change
from raftplug.errors import InvalidArgument, InvalidTransition, ReadOnlyState
from raftplug.typed.types import STANDS_FOR

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")


def unchecked(function: F) -> F:
    """Exempt a function, and the functions that only it calls, from the check for clocks, randomness and I/O.

    Use it where these affect neither the state nor a result, such as a timing that is only logged.
    """
    for each in (function, getattr(function, "__wrapped__", function)):
        setattr(each, UNCHECKED, True)
    return function


class _Meta(ABCMeta):
    def __init__(cls, name: str, bases: tuple[type, ...], members: dict[str, Any], **options: Any) -> None:
        super().__init__(name, bases, members, **options)
        if not any(isinstance(base, _Meta) for base in bases):
            return
        if members.get("__slots__"):
            raise InvalidArgument(f"{name} must not have __slots__: raftplug tracks its attributes in __dict__")
        type.__setattr__(cls, HOOK, _adapter)
        definition.reserve(cls)
        note_import(cls)
        for each in definition.marked(cls):
            method = getattr(cls, each)
            if not hasattr(method, "_raftplug_method") or method._raftplug_method is not method.__wrapped__:
                if not hasattr(method, "__name__"):  # A decorator's `__get__` has bound it to None.
                    method = as_method(inspect.getattr_static(cls, each))
                type.__setattr__(cls, each, _guarded(name, each, method))
        for each in members.keys() - {*definition.marked(cls), definition.MIGRATE}:
            if each in vars(cls) and (each in definition.OPERATORS or not each.startswith("_")):
                type.__setattr__(cls, each, isolated_read(vars(cls)[each]))
        safety.check(cls, [*definition.marked(cls), definition.MIGRATE])

    def __call__(cls: type[T], *args: Any, **kwargs: Any) -> T:
        kind, outer = STANDS_FOR.get(cls, cls), here.state
        if outer is not None and nested.nests(outer.rules, outer.is_initializing) and outer.types.name_of(kind):
            inner: T = object.__new__(kind)
            vars(inner).update(deepcopy(definition.definition_of(kind).defaults))
            inner.__init__(*args, **kwargs)  # type: ignore[misc]
            return inner
        machine = ReplicatedMachine.around(kind, args, kwargs)
        if outer is not None:
            machine.nesting.follow(legacy.APART)
        return machine.subject  # type: ignore[no-any-return]

    @property
    def __signature__(cls) -> inspect.Signature:
        """That of the constructor, by which a factory asks for its options."""
        return definition.signature_in(cls, "__init__") if cls.__init__ is not object.__init__ else inspect.Signature()  # type: ignore[misc]

    def __setattr__(cls, name: str, value: Any) -> None:
        if may_change() and not name.startswith(("__", "_abc_impl")) and not scratch.is_decorators(name):
            raise ReadOnlyState(f"{cls.__name__}.{name} belongs to the class, not to the state: assign to self.{name}")
        super().__setattr__(name, value)


def _adapter(subject: Any) -> Any:
    return subject._raftplug_machine


def _guarded(owner: str, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a replicated method for direct calls."""
    refuse_cache(method)
    inner = inspect.unwrap(method)
    if inspect.iscoroutinefunction(inner) or inspect.isasyncgenfunction(inner) or inspect.isgeneratorfunction(inner):
        raise InvalidArgument(f"{owner}.{name} is replicated, so it must be a plain method, without async or yield")

    @wraps(method)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if here.state is not None and here.state.subject is self:
            return method(self, *args, **kwargs)
        machine = getattr(self, nested.MACHINE, None)
        if machine is None:
            return method(self, *args, **kwargs)
        if here.state is not None and not here.state.is_initializing:
            here.state.commit.has_called_apart = True
        if machine.is_attached:
            raise ReadOnlyState(
                f"{owner}.{name} is replicated, and a node runs this object: call it through raftplug.proxy, or from "
                "another replicated method"
            )
        return local.call(machine, name, args, kwargs)

    vars(call).update({"_raftplug_method": method, MARK: True})
    return call


class Replicated(Tracked, metaclass=_Meta):
    """Base class of a plain class that runs as a state machine.

    ::

        class Stock(raftplug.Replicated):
            def __init__(self):
                self.items = {}

            @raftplug.replicated
            def add(self, name, count=1):
                self.items[name] = self.items.get(name, 0) + count
                return self.items[name]

            def count(self, name):
                return self.items.get(name, 0)

    The attributes are the state.  Only `@replicated` methods can change it, and a call that raises changes nothing.
    Other public methods are reads.  `raftplug.logged` provides time, ids, random numbers and timers.  A method
    `migrate(self, old_version)` is called once for each version that the state passes.

    An object that no node runs executes its calls directly, under the same rules.

    Raises:
        UnsafeCode: when the class is defined or first used: a replicated method uses a clock, randomness or I/O.
        InvalidArgument: an attribute cannot be stored.
    """

    __slots__ = ("__dict__", "__weakref__", "_raftplug_machine")
    _tag_ = MACHINE_TAG

    version: ClassVar[int] = 1
    """Increase it to convert the stored state with `migrate`.  A change of behavior needs no new version."""

    def __setattr__(self, name: str, value: Any) -> None:
        if name in self.__dict__:
            self.__dict__[name] = value
        elif hasattr(type(getattr(type(self), name, None)), "__set__"):
            object.__setattr__(self, name, value)
        elif not scratch.is_unneeded_lock(name):
            self.__dict__[name] = value

    def __delattr__(self, name: str) -> None:
        if name in self.__dict__:
            del self.__dict__[name]
        else:
            object.__delattr__(self, name)

    def _content_(self) -> Any:
        if not here.joins_apart:
            raise InvalidTransition(f"no snapshot can hold this {type(self).__name__}, which has its own machine")
        return dict(vars(self))

    def _raftplug_nested(self, inner: Any, name: str, /, *args: Any, **kwargs: Any) -> None:
        """The method of a timer that a nested object has set."""
        getattr(type(inner), name).__get__(inner)(*args, **kwargs)

    def __reduce_ex__(self, protocol: Any) -> Any:
        raise InvalidArgument(f"a {type(self).__name__} cannot be copied or pickled: copy its attributes")
