"""A class with `@replicated` methods and without the base class.  Its state is plain data, and is not tracked."""

from __future__ import annotations

import inspect
import logging
from collections import deque
from collections.abc import Container
from contextlib import suppress
from contextvars import ContextVar
from copy import deepcopy
from functools import cache
from types import CodeType
from typing import Any, Final

from raftplug._machine.adapters import HOOK, Adapter
from raftplug._machine.state_machine import Snapshot
from raftplug._util.foreign import type_name
from raftplug.classes.calls import call_in
from raftplug.classes.decorators import refuse_cache
from raftplug.classes.scratch import PLAIN as PLAIN
from raftplug.classes.scratch import WRAPT_LOCK, in_bare_request
from raftplug.classes.tracking.sharing import containers_in, counterparts, link, links_in, replaced

NAMES: Final = "_replicated_methods"
"""The class attribute that holds the names of the marked methods."""
is_query: Final = ContextVar("raftplug_bare_query", default=False)
"""Whether a method without the mark was called, and runs."""

_logger = logging.getLogger("raftplug")
_DELETED: Final = "raftplug.deleted"
"""In a snapshot: the attributes that `__init__` makes and a method has deleted, then the links of shared objects.

Release 0.3.0 ignores links here, and would take any other key for an attribute.
"""
CONTAINERS: Final = (list, dict, set, deque)
_OWN: Final = frozenset({"apply_transition", "query", "create_snapshot", "set_snapshot"})


def mark(owner: type, name: str) -> None:
    """Record a replicated method, and give its class the methods of a state machine."""
    refuse_cache(getattr(owner, name))
    setattr(owner, NAMES, getattr(owner, NAMES, frozenset()) | {name})
    for function in (apply_transition, query, create_snapshot, set_snapshot):
        if not hasattr(owner, function.__name__):
            setattr(owner, function.__name__, function)
    if not hasattr(owner, HOOK):
        setattr(owner, HOOK, BareMachine.of)


def apply_transition(self: Any, transition: Any) -> Any:
    """Call the replicated method that the transition names."""
    machine: Any = type(self)
    require_plain(self, _class_containers(machine))
    return call(self, transition, getattr(self, NAMES))


def reads_own_requests(machine: Any) -> bool:
    """Return whether a class has written its own `apply_transition`, which may expect each call as a list."""
    return machine.apply_transition is not apply_transition


def query(self: Any, request: Any) -> Any:
    """Call the method that the query names."""
    machine: Any = type(self)
    return call(self, request, _queries(machine))


def create_snapshot(self: Any, last_included_index: int, last_included_term: int) -> Snapshot:
    """Return the attributes."""
    return Snapshot(last_included_index, last_included_term, deepcopy(_state_of(self)))


def set_snapshot(self: Any, snapshot: Snapshot) -> None:
    """Replace the attributes."""
    vars(self).clear()
    vars(self).update(deepcopy(snapshot.data))


def _state_of(machine: Any) -> dict[str, Any]:
    """Return the attributes without the lock of `wrapt.synchronized`, which belongs to this process."""
    return {name: value for name, value in vars(machine).items() if name != WRAPT_LOCK}


def require_plain(machine: Any, exempt: Container[str]) -> None:
    """Raise TypeError for an attribute on which the first snapshot would fail, days later."""
    for name, value in vars(machine).items():
        if type(value) not in PLAIN and name not in exempt and name != WRAPT_LOCK:
            raise TypeError(f"{type_name(machine)}.{name} is {type_name(value)}: use plain data, such as list and dict")


def call(machine: Any, request: Any, names: Any) -> Any:
    """Execute a request for one of these methods."""
    name, arguments, keywords = call_in(request, names)
    token = is_query.set(name not in getattr(machine, NAMES, names))
    request_token = in_bare_request.set(True)
    try:
        return deepcopy(getattr(machine, name)(*deepcopy(arguments), **deepcopy(keywords)))
    finally:
        in_bare_request.reset(request_token)
        is_query.reset(token)


def stored_form(attributes: dict[str, Any], deleted: list[str]) -> dict[str, Any]:
    """The data of a snapshot, a copy."""
    data = deepcopy(attributes)
    notes = [*deleted, *links_in(data)]
    return {**data, _DELETED: notes} if notes else data


def restored(initial: dict[str, Any], stored: dict[str, Any]) -> dict[str, Any]:
    """The attributes of a snapshot, and those that `__init__` has gained since."""
    notes = stored.pop(_DELETED, ())
    link(stored, [each for each in notes if type(each) is list])
    new = {name: each for name, each in initial.items() if name not in stored and name not in notes}
    return {**stored, **replaced(new, counterparts(initial, stored))}


def class_body(kind: type) -> dict[str, Any]:
    """The members in the bodies of a class and its bases, as attribute access would find them."""
    return {name: each for base in reversed(kind.__mro__) for name, each in vars(base).copy().items()}


@cache
def _queries(machine: Any) -> frozenset[str]:
    """The public methods of a class that are not replicated."""
    names = {name for name, _ in inspect.getmembers(machine, inspect.isfunction) if not name.startswith("_")}
    own = _OWN if machine.query is query else _OWN - {"query"}
    return frozenset(names - getattr(machine, NAMES) - own)


@cache
def _class_containers(machine: Any) -> dict[str, Any]:
    """Copies of the containers in the bodies of a class and its bases, as they were at its first use."""
    found = {}
    for name, each in class_body(machine).items():
        if isinstance(each, CONTAINERS) and not name.startswith("__"):
            with suppress(Exception):  # What cannot be copied is no state.
                if (copy := deepcopy(each)) == each:
                    found[name] = copy
    return found


def _names_its_class(machine: type) -> bool:
    """Whether a method may reach a container through the class, and not through the object."""
    codes: list[Any] = []
    for base in machine.__mro__:
        for member in (each for name, each in vars(base).copy().items() if name != HOOK):
            if isinstance(member, classmethod) and base is not object:
                return True
            codes.append(getattr(inspect.unwrap(member), "__code__", None) if callable(member) else None)
    names = {"type", "__class__", *(base.__name__ for base in machine.__mro__[:-1])}
    for code in codes:
        if isinstance(code, CodeType) and code.co_filename != __file__:
            if names.intersection((*code.co_names, *code.co_freevars)):
                return True
            codes += code.co_consts
    return False


@cache
def _warn(machine: type) -> None:
    _logger.warning(
        "%s has replicated methods but no base class: derive it from raftplug.Replicated, which rolls failed calls "
        "back and refuses changes outside the log; its data stays valid",
        machine.__name__,
    )


class BareMachine(Adapter):
    """Has the methods that its subject has, except the replicated ones, and completes its snapshots."""

    def __init__(self, subject: Any) -> None:
        super().__init__(subject)
        kind: Any = type(subject)
        self._kind = kind
        self._marked = getattr(kind, NAMES)
        self._initial: dict[str, Any] = {}
        self._shared: dict[str, Any] = {}
        self.apply_transition = subject.apply_transition
        if all(getattr(kind, name) is globals()[name] or name in self._marked for name in _OWN if "snapshot" in name):
            self.create_snapshot, self.set_snapshot = self._create_snapshot, self._set_snapshot

    def __getattr__(self, name: str) -> Any:
        if name in self._marked:
            raise AttributeError(name)
        return getattr(self.subject, name)

    def attach(self) -> None:
        attributes, kind = vars(self.subject), self._kind
        _warn(kind)
        self._initial = deepcopy({name: each for name, each in attributes.items() if type(each) in PLAIN})
        self._shared = {name: each for name, each in _class_containers(kind).items() if name not in attributes}
        if self._shared and not _names_its_class(kind):
            attributes.update(deepcopy(self._shared))

    def query(self, request: Any) -> Any:
        """The class's own `query` gets the requests that are no calls."""
        names = _queries(self._kind)
        if "query" in names:
            try:
                call_in(request, names)
            except ValueError:
                return self.subject.query(request)
        return call(self.subject, request, names)

    def _create_snapshot(self, index: int, term: int) -> Snapshot:
        """A container of the class is stored only once it has changed, so that a constant can be edited."""
        attributes = {**{name: getattr(self.subject, name) for name in self._shared}, **_state_of(self.subject)}
        data = {
            name: each for name, each in attributes.items() if name not in self._shared or each != self._shared[name]
        }
        unchanged = {name: each for name, each in attributes.items() if name not in data and not name.isupper()}
        if unchanged and (reached := containers_in(data).keys()):
            data |= {name: each for name, each in unchanged.items() if not reached.isdisjoint(containers_in(each))}
        return Snapshot(index, term, stored_form(data, [name for name in self._initial if name not in attributes]))

    def _set_snapshot(self, snapshot: Snapshot) -> None:
        attributes = restored(deepcopy({**self._shared, **self._initial}), deepcopy(snapshot.data))
        own = {name: getattr(self._kind, name) for name in self._shared} if _names_its_class(self._kind) else {}
        pairs = [(attributes.pop(name), each) for name, each in own.items() if type(attributes[name]) is type(each)]
        for content, container in pairs:
            container.clear()
            (getattr(container, "update", None) or container.extend)(content)
        replaced([attributes, *own.values()], {id(pair[0]): pair for pair in pairs})
        vars(self.subject).clear()
        vars(self.subject).update(attributes)
