"""`replicated` makes a state machine of a plain class, and `proxy` calls its methods through a client.

::

    class Stock:
        def __init__(self):
            self.items = {}

        @raftplug.replicated
        def add(self, name, count=1):
            self.items[name] = self.items.get(name, 0) + count
            return self.items[name]

        def count(self, name):
            return self.items.get(name, 0)

    stock = raftplug.proxy(Stock, client)
    stock.add("apples", 3)            # a transition
    stock.count("apples")             # a linearizable read

A transition or query is a list: the method's name, then its arguments.  A call whose keyword arguments cannot be given
by position is {"raftplug.call": [name, args, kwargs]}.  Release 892cfac refuses that form, so `proxy` proposes it only
when no member runs that release.  The state is the attributes of the object.
"""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable
from copy import deepcopy
from functools import cache, wraps
from types import MethodType
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from raftplug.arguments import seconds
from raftplug.errors import InvalidArgument
from raftplug.foreign import short, type_name
from raftplug.signatures import signature_of
from raftplug.state_machine import Snapshot

if TYPE_CHECKING:
    from raftplug.client.client import Client

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

_SCALARS: Final = (type(None), bool, int, float, str, bytes)
_PLAIN: Final = (*_SCALARS, list, dict)
_CALL: Final = "raftplug.call"
_NAMES: Final = "_replicated_methods"


class _Mark:
    """Stands for a method until its class is complete, which then gets what a state machine needs."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __set_name__(self, owner: type, name: str) -> None:
        setattr(owner, name, self._method)
        setattr(owner, _NAMES, getattr(owner, _NAMES, frozenset()) | {name})
        for function in (apply_transition, query, create_snapshot, set_snapshot):
            if not hasattr(owner, function.__name__):
                setattr(owner, function.__name__, function)


def replicated(method: F) -> F:
    """Mark a method of a plain class: each call is a transition, which every replica executes.

    The class becomes a state machine.  Arguments, results and attributes are plain data.  A method must depend on
    nothing else: no clock, no random numbers, no files.  It raises before it changes something, or not at all.

    Raises:
        InvalidArgument: it is no function.
    """
    if not inspect.isfunction(method):
        raise InvalidArgument(f"replicated marks a method, not {short(method)}")
    return cast("F", _Mark(method))


def proxy(machine: type[T], client: Client, timeout: float | None = 10.0) -> T:
    """Return an object with the methods of `machine`, which run on the nodes.

    A replicated method is a transition, any other one a linearizable read: it must change nothing.  Both block, and
    raise as `Client.propose` and `Client.read` do: an exception of the method is TransitionFailed or QueryFailed.
    During an upgrade from release 892cfac, calls whose keyword arguments cannot be given by position are refused.

    Args:
        machine: a class with replicated methods, which the nodes run.
        client: of the group.
        timeout: seconds for each call; None is no limit.

    Raises:
        InvalidArgument: the class has no replicated method.
    """
    if not getattr(machine, _NAMES, None):
        raise InvalidArgument(f"{short(machine)} has no replicated method: mark one with @raftplug.replicated")
    return cast("T", _Proxy(machine, client, timeout))


class _Proxy:
    def __init__(self, machine: type, client: Client, timeout: float | None) -> None:
        self._machine = machine
        self._client = client
        self._timeout = seconds(timeout)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._machine, name, None)
        if name.startswith("_") or not inspect.isfunction(method):
            raise AttributeError(f"{self._machine.__name__} has no method {name!r}, and only methods can be called")
        ask = self._propose if name in getattr(self._machine, _NAMES) else self._client.read
        is_static = isinstance(inspect.getattr_static(self._machine, name), staticmethod)
        signature = signature_of(method if is_static else MethodType(method, self))

        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            return ask(_request(name, signature, args, kwargs), self._timeout)

        return call

    def _propose(self, request: Any, timeout: float | None) -> Any:
        if type(request) is dict:
            began = time.monotonic()
            self._client.upgrade_protocol(timeout)
            if timeout is not None:
                timeout = max(0.0, began + timeout - time.monotonic())
        return self._client.propose(request, timeout)


def _request(name: str, signature: inspect.Signature, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """The transition or query for a call: a list, which every release executes, where that means the same."""
    parameters = list(signature.parameters.values())
    checked = dict(kwargs)
    for each in parameters:
        if each.kind is each.POSITIONAL_ONLY and parameters[-1].kind is each.VAR_KEYWORD:
            checked.pop(each.name, None)  # It belongs to **kwargs, but `bind` refuses it in some Python versions.
    signature.bind(*args, **checked)
    positional, rest = [name, *args], dict(kwargs)
    for each in parameters[len(args) :]:
        if not rest or each.kind is not each.POSITIONAL_OR_KEYWORD:
            break
        if each.name not in rest and type(each.default) not in _SCALARS:
            break  # A tuple, a sentinel or a shared list would not arrive as itself.
        positional.append(rest.pop(each.name, each.default))
    return {_CALL: [name, list(args), kwargs]} if rest else positional


# -- the methods of a state machine, which a marked class gets ---------------------------------------------------------


def apply_transition(self: Any, transition: Any) -> Any:
    """Call the replicated method that the transition names."""
    for name, value in vars(self).items():
        if type(value) not in _PLAIN:  # Otherwise the first snapshot would fail, days later.
            raise TypeError(f"{type_name(self)}.{name} is {type_name(value)}: use plain data, such as list and dict")
    return _call(self, transition, getattr(self, _NAMES))


def query(self: Any, request: Any) -> Any:
    """Call the method that the query names."""
    machine: Any = type(self)
    return _call(self, request, _queries(machine))


def create_snapshot(self: Any, last_included_index: int, last_included_term: int) -> Snapshot:
    """Return the attributes."""
    return Snapshot(last_included_index, last_included_term, deepcopy(vars(self)))


def set_snapshot(self: Any, snapshot: Snapshot) -> None:
    """Replace the attributes."""
    vars(self).clear()
    vars(self).update(deepcopy(snapshot.data))


_OWN: Final = frozenset({"apply_transition", "query", "create_snapshot", "set_snapshot"})


@cache
def _queries(machine: Any) -> frozenset[str]:
    """The public methods of a class that are not replicated."""
    names = {name for name, _ in inspect.getmembers(machine, inspect.isfunction) if not name.startswith("_")}
    return frozenset(names - getattr(machine, _NAMES) - _OWN)


def _call(machine: Any, request: Any, names: frozenset[str]) -> Any:
    keywords: dict[str, Any] = {}
    if type(request) is dict and len(request) == 1:
        match request.get(_CALL):
            case [name, list(arguments), dict(keywords)]:
                request = [name, *arguments]
    if type(request) is not list or not request or type(request[0]) is not str or request[0] not in names:
        raise ValueError(
            f"a list is wanted: one of {', '.join(sorted(names))}, and its arguments, not {short(request)}"
        )
    name, *arguments = request
    return deepcopy(getattr(machine, name)(*deepcopy(arguments), **deepcopy(keywords)))
