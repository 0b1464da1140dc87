"""Finds the values that a state really holds, and that an edit would put out of reach.

Only stored data counts as stored data.  A property, a method or a constant of the same name holds no stored value.

An edit that only drops an attribute is accepted, because a rollback is such an edit, and the values stay in the state.
An edit that also has a new place for values looks like a rename, and nothing tells whether it is one.  So it is refused
until `migrate` mentions the old name: to move the values, or to delete them.

A *place* is where values are stored: "Row.note" for a field, and ".balance" for an attribute of the machine's object.
`LossCheck` works in three steps:

1. It compares the places that this code declares or assigns with the history of the state (`history.py`).  Most loads
   end here, since nothing differs.
2. During the load, it notes which fields the stored objects really have.
3. It judges each place that holds a value.  One that this code neither declares nor mentions is *abandoned*, and is
   refused if some other place may have been meant to replace it.

`schemas.py` explains the keys of an interface, such as "shape" and "unused", and `history.py` those of a history, such
as "since", "moved" and "dropped".
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterator, Mapping
from numbers import Number
from types import MemberDescriptorType
from typing import Any, Final

from raftplug.classes.evolution import history
from raftplug.classes.evolution.history import (
    MACHINE_OWNER,
    USAGE,
    Interface,
    name_of,
    owner_of,
    place_of,
    plain_attributes,
)
from raftplug.classes.evolution.inner import InnerClass
from raftplug.classes.evolution.obstacles import Conflict, left_behind
from raftplug.classes.evolution.plain import has_instance_dict
from raftplug.classes.evolution.schemas import ClassSchema, fields_of
from raftplug.classes.evolution.usage import Usage
from raftplug.classes.tracking.current import warn
from raftplug.typed.shapes import EXTRA, PRIVATE, Shape, shape_of

_ABSENT: Final = object()


class LossCheck:
    """Compares this code with the class of one stored state.

    Every refusal needs a difference between the two, so code is never refused for a state that has its own schema.

    Args:
        classes: this code's classes by their stored names; the machine's own has the empty name.
        own, usage: the schema of this code, and the names that it mentions.
        stored: the interface of the state.
        is_newer: whether the class has a later version than the state.

    Attributes:
        obstacles: by place, what `finish` and `require_defaults` have found, with the remedy.
    """

    def __init__(
        self, classes: Mapping[str, type], own: ClassSchema, usage: Usage, stored: Interface, is_newer: bool
    ) -> None:
        self._classes = classes
        self._own = own.interface
        # Before protocol 6, no schema gives defaults to the objects of an attrs class.
        self._defaults = {} if history.recorded_types(stored) is None else own.defaults
        self._usage = usage
        self._stored = stored
        self._is_newer = is_newer
        self._history = history.history_of({**stored, "fields": fields_of(stored)})
        self._declared = set(history.places_of(own.interface))
        # The names that the stored class's methods assign; None if the state predates that record.
        self._was_assigned = set(stored[USAGE]["assigned"]) if USAGE in stored else None
        self._removed = {place for place in self._history["since"] if place not in self._declared}
        self._added = self._new_places()
        self.obstacles: dict[str, str] = {}
        self._values: Mapping[str, Any] = {}  # The attributes of the loaded object, also the provisional ones.
        self._held: dict[str, set[str]] = {}  # By class, the fields that its stored objects have.
        self._common: dict[str, set[str]] = {}  # Those that all of them have.
        self._model_dicts: list[tuple[str, str, Mapping[str, Any]]] = []  # The class, EXTRA or PRIVATE, and that dict.

    def _new_places(self) -> list[str]:
        """Return the attributes and fields that the stored class lacked, also those that only a method assigns."""
        had = self._history["since"]
        # A new class needs a place itself, so its fields do not count.
        fields = fields_of(self._stored)
        owners = {MACHINE_OWNER, *fields}
        if USAGE not in self._stored:  # Nothing records which attributes a plain class had.
            owners -= {owner for owner in plain_attributes(self._own) if not fields.get(owner)}
        added = sorted(place for place in self._declared.difference(had) if owner_of(place) in owners)
        if self._was_assigned is None:
            return added
        known = self._was_assigned.union(map(name_of, [*had, *self._declared]))
        for name in sorted(self._usage.assigned - known):
            # An assignment to a property stores nothing under that name.
            is_property = any(isinstance(self._member(place_of(owner, name)), property) for owner in self._classes)
            if not is_property:
                added.append(place_of(MACHINE_OWNER, name))
        return added

    def is_needed(self) -> bool:
        """Return whether this code differs from the stored class in a way that could lose a value."""
        has_same_outline = self._stored.get("shape") == self._own["shape"]
        if has_same_outline and USAGE not in self._stored:
            return False  # Nothing else is recorded that could differ.
        if history.is_rollback(self._stored, self._own) and not self._upgrade_hides_method():
            return False  # A rollback must always be possible.  The state keeps what the later code has added.
        has_lost_names = bool(self._was_assigned and self._was_assigned - self._usage.assigned)
        has_other_fields = "shape" in self._stored and not has_same_outline
        # A new method may have the name of an attribute that an earlier version has dropped.
        has_new_methods = "unused" in self._stored and self._methods(self._own) - self._methods(self._stored)
        return bool(self._added or self._removed or has_lost_names or has_other_fields or has_new_methods)

    def _upgrade_hides_method(self) -> bool:
        """Return whether this later version gives a stored name to a method, so that its migration would fail.

        It only looks like an earlier deployment: a schema does not tell a nested class's method from a property.
        """
        left = [place for place in self._removed if not self._will_migrate(name_of(place))]
        members = [self._member(place) for place in left if owner_of(place) in self._classes]
        return self._is_newer and any(map(inspect.isfunction, members))

    def could_refuse(self, nested: Mapping[str, InnerClass], may_be_migrated: bool) -> bool:
        """Return whether a state would be refused that held a value in every place which the stored class could fill.

        If not, a start with edited code need not load millions of keyed objects to check them.  This takes the place of
        a load, so the same `LossCheck` cannot watch a real one afterwards.
        """
        if not self.is_needed():
            return False
        if self._was_assigned is None:
            return True  # Nothing records which attributes its methods have assigned.
        if may_be_migrated and self._added:
            return True  # Nor which a `migrate` has assigned, and one of those may be renamed.
        places = [*self._history["since"], *self._history["dropped"]]
        for owner in self._classes:
            self._held[owner] = self._was_assigned | {name_of(place) for place in places if owner_of(place) == owner}
        self.finish(attributes=(), values={})
        self.require_defaults(nested)
        return bool(self.obstacles)

    def concerns_objects(self, conflict: Conflict) -> bool:
        """Return whether the load has met an object that a conflict concerns."""
        fields = self._held.get(conflict.owner)
        return fields is not None and (conflict.concerns_all or conflict.name in fields)

    def has_private_twin(self, place: str) -> bool:
        """Return whether this edit gives a stored name's class the same name with other leading underscores."""
        others = [new for new in self._added if new != place and owner_of(new) == owner_of(place)]
        return any(name_of(new).lstrip("_") == name_of(place).lstrip("_") for new in others)

    def note(self, owner: str, fields: dict[str, Any], record: object = None) -> None:
        """Note the stored fields of one object of the class `owner`, during the load."""
        self._held.setdefault(owner, set()).update(fields)
        self._common.setdefault(owner, set(fields)).intersection_update(fields)
        for key in (EXTRA, PRIVATE):
            if key in fields:
                self._model_dicts.append((owner, key, fields[key]))  # The load fills it later.

    def finish(self, attributes: Collection[str], values: Mapping[str, Any]) -> None:
        """After the load of a state with these stored attributes, find the values that would be lost."""
        self._values = values
        held = {place_of(MACHINE_OWNER, name) for name in attributes}
        for owner, key, values in self._model_dicts:
            if owner in self._classes and values:
                self._check_model(owner, key, values)
                if key == PRIVATE:
                    held.update(place_of(owner, name) for name in values)
        for owner, fields in self._held.items():
            if owner in self._classes:
                held.update(place_of(owner, name) for name in fields if not name.startswith("~"))
        for place in sorted(held):
            if self._will_migrate(name_of(place)):
                continue  # The user has said what becomes of these values.
            if place in self._declared:
                self._check_kept(place)
            elif self._is_abandoned(place):
                self._check_abandoned(place)

    def require_defaults(self, nested: Mapping[str, InnerClass]) -> None:
        """After the load: find the new attributes for which only the user can say what objects get."""
        for owner, inner in nested.items():
            had = self._stored.get("fields", {}).get(owner)
            if had is None:
                continue
            for name in inner.names:
                if name in had or not self._stays_missing(owner, name):
                    continue
                doubt = inner.doubt_about(name, had)
                if doubt is not None:
                    self.obstacles[place_of(owner, name)] = (
                        f"stored objects lack {owner}.{name}, and {doubt}: raise the version and assign it in "
                        "migrate, and do not rely on a default in the class body"
                    )
        # For the objects of a plain class, only a default of attrs or a value in the class body can stand in.
        for place in self._added:
            owner = owner_of(place)
            is_missing = owner in plain_attributes(self._own) and self._stays_missing(owner, name_of(place))
            has_default = name_of(place) in self._defaults.get(owner, ())
            if is_missing and not has_default and self._member(place) is _ABSENT:
                self.obstacles[place] = self._lacking(place)

    def _stays_missing(self, owner: str, name: str) -> bool:
        """Return whether a stored object lacks an attribute, and `migrate` will not assign it."""
        is_lacking = owner in self._held and name not in self._common.get(owner, ())
        return is_lacking and not self._will_migrate(name)

    def _will_migrate(self, name: str) -> bool:
        """Return whether `migrate` has yet to run on this state, and mentions this name."""
        return self._is_newer and self._usage.migrates(name)

    def _lacking(self, place: str) -> str:
        """Describe a new attribute of a plain class."""
        kind = self._classes[owner_of(place)]
        remedy = "raise the version and assign it in migrate"
        # Slots leave no room for a value in the class body, and attrs moves it into the constructor.
        if not hasattr(kind, name_of(place)) and not hasattr(kind, "__attrs_attrs__"):
            remedy += ", since a default in the class body stores nothing"
        return f"stored objects lack {place}, which only a new object gets from __init__: {remedy}"

    def _check_model(self, owner: str, key: str, values: Mapping[str, Any]) -> None:
        """Refuse to turn a model with extra fields or private attributes into a class that cannot read them."""
        layout = shape_of(self._classes[owner])
        had_them = key in fields_of(self._stored).get(owner, ())
        if had_them and not hasattr(layout.kind, "model_fields"):
            self.obstacles[place_of(owner, key)] = (
                f"stored objects of {owner} have {next(iter(values))}, which only a pydantic model can read: keep the "
                "model, raise the version, and convert its objects to a class with another name in migrate"
            )

    def _check_kept(self, place: str) -> None:
        """Refuse an edit that still declares this place, but whose methods have left it for a new one."""
        if place in self._added:
            return
        for new in self._added:
            if owner_of(new) != owner_of(place):
                continue
            # Only for the machine's own attributes: callers may read a field that no method mentions.
            is_left = owner_of(place) == MACHINE_OWNER and is_newly_idle(place, self._own, self._stored)
            # The methods choose by the version, as in a proper rename, but `migrate` does not fill the new place.
            is_switched = self._is_newer and self._usage.switches(name_of(place), name_of(new))
            if is_left or (is_switched and not self._usage.migrates(name_of(new))):
                self._leaves(place, [new])

    def _is_abandoned(self, place: str) -> bool:
        """Return whether this code has no use for a stored place that it does not declare."""
        name = name_of(place)
        if place in self._removed:  # This very edit removes it.
            is_constant = self._member(place) is not _ABSENT and not self._is_computed(place)
            # Methods that read a constant of the class get the stored value instead, which takes precedence.
            is_still_read = is_constant and self._usage.uses(name)
            return not is_still_read

        was_assigned = name in (self._was_assigned or ())
        if place not in self._history["dropped"]:
            is_field = owner_of(place) != MACHINE_OWNER
            if is_field and not was_assigned:
                return False  # A field that an earlier version has dropped.
            is_of_other_version = name in (*self._stored.get("unused", ()), *self._stored.get("early", ()))
            if not is_field and is_of_other_version:
                return self._hides_new_method(place)

        # Only a method or `migrate` has assigned it, or an earlier edit has dropped it.
        if self._is_computed(place):
            # If the methods still assign it and there is no new place, the descriptor stores under its own name.
            return was_assigned and (name not in self._usage.assigned or bool(self._added))
        may_come_from_setattr = self._usage.is_dynamic and not was_assigned
        return not (self._usage.uses(name) or may_come_from_setattr)

    def _hides_new_method(self, place: str) -> bool:
        """Return whether this code adds a public method under the name of an attribute that was dropped earlier."""
        name = name_of(place)
        is_new = name in self._methods(self._own) and name not in self._methods(self._stored)
        return is_new and inspect.isfunction(self._member(place))

    @staticmethod
    def _methods(interface: Interface) -> set[str]:
        return {*interface["reads"], *interface["writes"]}

    def _check_abandoned(self, place: str) -> None:
        """Refuse to abandon the values in a place, if the user may expect them elsewhere."""
        # This edit adds a place, which may be the new name.  An earlier `migrate` excuses only an unrelated one.
        added = [new for new in self._added if self._could_replace(new, place)]
        if added:
            related = [new for new in added if _are_related(place, new)]
            is_moved = self._is_newer and place in self._history["moved"] and place in self._removed
            if related or not is_moved:
                self._leaves(place, related or added)
                return
        if self._is_computed(place):
            # A stored attribute hides a method for ever, whereas a property merely replaces it.
            is_property = inspect.isdatadescriptor(self._member(place))
            if not (self._is_newer and is_property):
                remedy = "to give up the stored values" if is_property else "and delete the attribute in migrate"
                self.obstacles[place] = (
                    f"the state has {self._title(place)}, and the class has a property or method of that name, which "
                    f"is not the stored value: give that another name, or raise the version {remedy}"
                )
        # An earlier edit may have added the new name, in a rename that takes two deployments.
        if place in self._removed and place not in self._history["moved"]:
            since = self._history["since"]
            for new in sorted(self._declared):
                if since.get(new, 0) > since[place] and _are_related(place, new):
                    self._leaves(place, [new])

    def _could_replace(self, new: str, old: str) -> bool:
        """Return whether it could matter that a new place does not get the value of an abandoned one.

        No call changes an attribute that an earlier edit has dropped, so its value can be compared with the new one's.
        """
        is_attribute = owner_of(old) == MACHINE_OWNER and name_of(old) in self._values
        if not is_attribute or old not in self._history["dropped"]:
            return True
        value = self._values[name_of(old)]
        if value is None or (isinstance(value, Collection) and not value):
            return False
        initial = self._values.get(name_of(new)) if owner_of(new) == MACHINE_OWNER else None
        if initial is None:
            return True  # Nothing shows what it is meant to hold.
        for scalar in (bool, Number, str):
            if isinstance(value, scalar) or isinstance(initial, scalar):
                return isinstance(value, scalar) and isinstance(initial, scalar) and value != initial
        return True

    def _member(self, place: str) -> Any:
        """Return what the body of the class has under this name."""
        member = inspect.getattr_static(self._classes[owner_of(place)], name_of(place), _ABSENT)
        return _ABSENT if isinstance(member, MemberDescriptorType) else member  # A slot is stored data.

    def _is_computed(self, place: str) -> bool:
        """Return whether the class has a property, a method or another descriptor of this name."""
        return hasattr(type(self._member(place)), "__get__")

    def _title(self, place: str) -> str:
        """Return a place as messages name it, with the name of its class."""
        return place if owner_of(place) else self._classes[MACHINE_OWNER].__name__ + place

    def _leaves(self, old: str, added: list[str]) -> None:
        """Note that the values of a place are left behind, and may belong in one of the added ones."""
        owner = owner_of(old)
        kind = self._classes[owner]
        titles = [name_of(new) if owner_of(new) == owner else self._title(new) for new in added]
        is_frozen = owner != MACHINE_OWNER and shape_of(kind).is_frozen
        self.obstacles.setdefault(old, left_behind(kind, owner or kind.__name__, name_of(old), titles, is_frozen))


def is_newly_idle(place: str, own: Interface, stored: Interface) -> bool:
    """Return whether the methods of the stored class mentioned a place, and those of this code do not."""
    if USAGE not in stored or place not in history.history_of(stored)["since"]:
        return False
    return place in own[USAGE]["idle"] and place not in stored[USAGE]["idle"]


def hidden_methods(subject: object, own: Interface) -> list[str]:
    """Return the methods of the machine's object that are hidden by a stored attribute which its class has dropped."""
    dropped = vars(subject).keys() - {*own["attributes"], *own[USAGE]["assigned"]}
    return sorted(name for name in dropped if inspect.isfunction(inspect.getattr_static(type(subject), name, None)))


def fields_turned_methods(records: Mapping[str, Shape], own: Interface, stored: Interface) -> list[tuple[type, str]]:
    """Return the class and the name of each stored field that is a method now, and would hide that method."""
    found = []
    for place in history.history_of(stored)["since"]:
        owner = owner_of(place)
        name = name_of(place)
        layout = records.get(owner)
        if layout is None or owner not in own["fields"] or name in own["fields"][owner]:
            continue
        # Only an object with a dict keeps a dropped field where Python would find it.
        if has_instance_dict(layout.kind) and inspect.isfunction(inspect.getattr_static(layout.kind, name, None)):
            found.append((layout.kind, name))
    return found


def lost_steps(title: str, own: ClassSchema, stored: Interface, stored_version: int) -> Iterator[str]:
    """Yield an obstacle if the class skips a version that the state has met, and whose `migrate` did more."""
    skips_a_version = own.version > stored_version + 1
    if not skips_a_version:
        return
    declared = history.places_of(own.interface)
    untouched = [place for place in declared if place not in own.interface[USAGE]["migrated"]]
    # If the state awaits no version, no step is known that could have been lost.
    version, migrated = history.history_of(stored).get("awaited", (own.version, ()))
    for place in untouched:
        if version < own.version and place in migrated:
            yield (
                f"the state still has version {stored_version}, and {title}.migrate has lost the step to version "
                f"{version}, which used {name_of(place)}: keep that step until the group has migrated"
            )
            return
    # An old backup has never met the skipped version, so nothing tells whether that had a step.
    fields = fields_of(stored)
    had = history.places_of({**stored, "fields": fields})
    owners = (MACHINE_OWNER, *fields)
    new = [name_of(place) for place in untouched if place not in had and owner_of(place) in owners]
    if new:
        warn(
            "the state skips from version %s to %s, and %s.migrate does not assign %s: if a step did, put it back",
            str(stored_version),
            str(own.version),
            title,
            ", ".join(new),
        )


def renumbered_flags(own: Interface, stored: Interface) -> Iterator[Conflict]:
    """Yield each member of a Flag that has another number.  Flags are stored and sent as their numbers."""
    for name, numbers in own[USAGE]["flags"].items():
        if USAGE not in stored:  # Only the order was recorded, which does not tell the numbers.
            members = stored["classes"].get(name, [])
            if own["classes"].get(name, [])[: len(members)] != members:
                warn("the members of %s have moved: stored flags keep their meaning only if the numbers stay", name)
            continue
        for member, number in stored[USAGE]["flags"].get(name, {}).items():
            if member in numbers and numbers[member] != number:
                text = (
                    f"{name}.{member} was stored as {number}, and is {numbers[member]} now, so stored flags would "
                    "change their meaning: keep the order and the numbers of the members, and add new ones at the end"
                )
                yield Conflict(name, member, text, concerns_all=True)
                break


def _are_related(old: str, new: str) -> bool:
    """Return whether two places belong to one class, or have the same name in two."""
    return owner_of(old) == owner_of(new) or name_of(old).lstrip("_") == name_of(new).lstrip("_")
