"""Lists the values that a rehearsal cannot check, so that "no differences" is not mistaken for "safe"."""

from __future__ import annotations

import inspect
import re
from typing import Final

from raftplug.classes.base import Replicated
from raftplug.classes.evolution.history import place_of
from raftplug.classes.evolution.parameters import public_parameters
from raftplug.classes.evolution.plain import constructed_attributes
from raftplug.classes.evolution.stored_types import can_be_checked
from raftplug.classes.evolving import EvolvingState
from raftplug.classes.machine import ReplicatedMachine
from raftplug.classes.stored.json_forms import visible_fields
from raftplug.classes.stored.values import Body
from raftplug.offline.rehearsal.examples import Examples
from raftplug.offline.rehearsal.timers import arguments_in

# These match type descriptions from `StoredTypes`.  The first matches "Any | None", for example, and the second
# "list[dict]" or "dict[str, Any]".
_ALLOWS_ANY_VALUE: Final = re.compile(r"(None \| )?(Any|object)( \| None)?")
_ALLOWS_ANY_ITEM: Final = re.compile(
    r"\b(Any|object|list|tuple|set|frozenset|deque|dict|defaultdict|OrderedDict|Mapping|Sequence)\b(?![\[':])"
)


def unannotated_in(state: EvolvingState, body: Body, examples: Examples) -> set[str]:
    """Return the names of the stored attributes and timer arguments that have no annotation to check them against.

    "Cart.items[*]" stands for the items of a container.  `body` is the stored form of `state`.
    """
    code = state.shaper.code
    found = {argument.title for argument in arguments_in(state) if not can_be_checked(argument.parameter.annotation)}
    for owner, names in _outlines(state, body):
        kind: type = code.classes[owner]
        for name in names:
            text = code.stored_types.texts.get(place_of(owner, name), "Any")
            if _ALLOWS_ANY_VALUE.fullmatch(text):
                # A name that is not in the code is user data, like a model's extra field, and may be long or secret.
                is_in_code = name in constructed_attributes(kind) or name in code.usage.assigned
                found.add(f"{kind.__name__}.{name if is_in_code else examples.of(name)}")
            elif _ALLOWS_ANY_ITEM.search(text):
                found.add(f"{kind.__name__}.{name}[*]")
    return found


def unstored_in(state: EvolvingState, body: Body) -> set[str]:
    """Return the names of the attributes that stored objects lack, and so read from the class body.

    Changing such a value in the class body changes it for all those objects.
    """
    code = state.shaper.code
    found = set()
    for owner, names in _outlines(state, body):
        kind: type = code.classes[owner]
        for name in constructed_attributes(kind).union(code.usage.assigned) - names:
            if name in ("version", "types") and issubclass(kind, Replicated):
                continue  # These describe the class itself; the assignment found is to some other object.
            # Methods, properties and slots are not default values.
            if hasattr(kind, name) and not hasattr(inspect.getattr_static(kind, name, None), "__get__"):
                found.add(f"{kind.__name__}.{name}")
    return found


def renamed_parameters(machine: ReplicatedMachine) -> dict[str, list[list[str]]]:
    """Return the old and new parameter names of each method in which some position has a new parameter name.

    An old caller's argument then goes to that new parameter, which may mean something else.
    """
    old = public_parameters(machine.stored_interface())
    new = public_parameters(machine.state.definition.interface)
    return {
        method: [list(old[method]), names]
        for method, names in sorted(new.items())
        if any(before != after for before, after in zip(old.get(method, ()), names, strict=False))
    }


def _outlines(state: EvolvingState, body: Body) -> set[tuple[str, frozenset[str]]]:
    """Return the distinct pairs of stored class name and attribute names among the instances in `body`."""
    return {
        (instance.class_name, frozenset(name for name in visible_fields(instance) if not name.startswith("~")))
        for instance in (body.subject, *body.instances)
        if instance.class_name in state.shaper.code.classes
    }
