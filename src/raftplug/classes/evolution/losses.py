"""`LossCheck`: refuses an edit after which a value that the state really holds would be out of reach, or differ.

Only stored data counts as stored data.  A property, a method or a constant of the same name holds no stored value.

An edit that only drops an attribute is accepted, because a rollback is such an edit, and the values stay in the state.
An edit that also has a new place for values looks like a rename, and nothing tells whether it is one.  So it is refused
until `migrate` mentions the old name: to move the values, or to delete them.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from types import MemberDescriptorType
from typing import Any, Final

from raftplug.classes.evolution import history
from raftplug.classes.evolution.history import USAGE, Interface, name_of, owner_of, place_of, plain_attributes
from raftplug.classes.evolution.inner import InnerClass
from raftplug.classes.evolution.shapes import ClassShape, fields_of
from raftplug.classes.evolution.usage import Usage
from raftplug.classes.tracking.current import warn
from raftplug.errors import InvalidArgument
from raftplug.typed.shapes import EXTRA, PRIVATE, Shape, shape_of

_ABSENT: Final = object()


class LossCheck:
    """Compares this code with the class of one stored state.

    Every refusal needs a difference between the two, so code is never refused for a state that it has shaped itself.

    Args:
        classes: this code's classes by their stored names; the machine's own has the empty name.
        own, usage: the shape of this code, and the names that it mentions.
        stored: the interface of the state.
        is_newer: whether the class has a later version than the state.
    """

    def __init__(
        self, classes: Mapping[str, type], own: ClassShape, usage: Usage, stored: Interface, is_newer: bool
    ) -> None:
        self._classes = classes
        self._own = own.interface
        self._usage = usage
        self._stored = stored
        self._is_newer = is_newer
        self._history = history.history_of({**stored, "fields": fields_of(stored)})
        self._declared = set(history.places_of(own.interface))
        self._was_assigned = set(stored[USAGE]["assigned"]) if USAGE in stored else None
        self._removed = {place for place in self._history["since"] if place not in self._declared}
        self._added = self._new_places()
        self._held: dict[str, set[str]] = {}  # By class, the fields that its stored objects have.
        self._common: dict[str, set[str]] = {}  # Those that all of them have.
        self._model_dicts: list[tuple[str, str, Mapping[str, Any]]] = []

    def _new_places(self) -> list[str]:
        """Return the attributes and fields that the stored class lacked, also those that only a method assigns."""
        had = self._history["since"]
        # A new class needs a place itself, so its fields do not count.
        fields = fields_of(self._stored)
        owners = {"", *fields}
        if USAGE not in self._stored:  # Nothing records which attributes a plain class had.
            owners -= {owner for owner in plain_attributes(self._own) if not fields.get(owner)}
        added = sorted(place for place in self._declared.difference(had) if owner_of(place) in owners)
        if self._was_assigned is None:
            return added
        known = self._was_assigned.union(map(name_of, [*had, *self._declared]))
        for name in sorted(self._usage.assigned - known):
            if not any(isinstance(self._member(place_of(owner, name)), property) for owner in self._classes):
                added.append(place_of("", name))
        return added

    def is_needed(self) -> bool:
        """Whether this code differs from the stored class in a way that could lose a value."""
        if self._stored.get("shape") == self._own["shape"] and USAGE not in self._stored:
            return False
        if history.is_rollback(self._stored, self._own):
            return False  # A rollback: the state keeps what the later code has added.
        has_lost_names = bool(self._was_assigned and self._was_assigned - self._usage.assigned)
        has_other_fields = self._stored.get("shape") != self._own["shape"] and "shape" in self._stored
        has_new_methods = "unused" in self._stored and self._methods(self._own) - self._methods(self._stored)
        return bool(self._added or self._removed or has_lost_names or has_other_fields or has_new_methods)

    def could_refuse(self, nested: Mapping[str, InnerClass], may_be_migrated: bool) -> bool:
        """Without a load: whether a state would be refused that held every place which the stored class could fill."""
        if not self.is_needed():
            return False
        if self._was_assigned is None:
            return True  # Nothing records which attributes its methods have assigned.
        if may_be_migrated and self._added:
            return True  # Nor which a `migrate` has assigned, and one of those may be renamed.
        places = [*self._history["since"], *self._history["dropped"]]
        for owner in self._classes:
            self._held[owner] = self._was_assigned | {name_of(place) for place in places if owner_of(place) == owner}
        try:
            self.finish(set())
            self.require_defaults(nested)
        except InvalidArgument:
            return True
        return False

    def note(self, owner: str, fields: dict[str, Any], record: object = None) -> None:
        """Note the stored fields of one object, during the load."""
        self._held.setdefault(owner, set()).update(fields)
        self._common.setdefault(owner, set(fields)).intersection_update(fields)
        for key in (EXTRA, PRIVATE):
            if key in fields:
                self._model_dicts.append((owner, key, fields[key]))  # The load fills it later.

    def finish(self, attributes: set[str]) -> None:
        """After the load of a state with these attributes, raise InvalidArgument if a value would be lost."""
        held = {place_of("", name) for name in attributes}
        for owner, key, values in self._model_dicts:
            if owner in self._classes and values:
                self._check_model(owner, key, values)
                if key == PRIVATE:
                    held.update(place_of(owner, name) for name in values)
        for owner, fields in self._held.items():
            if owner in self._classes:
                held.update(place_of(owner, name) for name in fields if not name.startswith("~"))
        for place in sorted(held):
            if self._is_newer and self._usage.migrates(name_of(place)):
                continue
            if place in self._declared:
                self._check_kept(place)
            elif self._is_abandoned(place):
                self._check_abandoned(place)

    def require_defaults(self, nested: Mapping[str, InnerClass]) -> None:
        """After the load: raise InvalidArgument if only the user can say what objects get for a new attribute."""
        for owner, inner in nested.items():
            had = self._stored.get("fields", {}).get(owner)
            if had is None:
                continue
            for name in inner.names:
                if name in had or not self._stays_missing(owner, name):
                    continue
                if (doubt := inner.doubt_about(name, had)) is not None:
                    raise InvalidArgument(
                        f"stored objects lack {owner}.{name}, and {doubt}: give it a default in the class body, or "
                        "raise the version and assign it in migrate"
                    )
        for place in self._added:
            owner = owner_of(place)
            is_missing = owner in plain_attributes(self._own) and self._stays_missing(owner, name_of(place))
            if is_missing and self._member(place) is _ABSENT:
                raise self._lacking(place)

    def _stays_missing(self, owner: str, name: str) -> bool:
        """Whether a stored object lacks an attribute, and `migrate` will not assign it."""
        is_lacking = owner in self._held and name not in self._common.get(owner, ())
        return is_lacking and not (self._is_newer and self._usage.migrates(name))

    def _lacking(self, place: str) -> InvalidArgument:
        kind = self._classes[owner_of(place)]
        remedy = "raise the version and assign it in migrate"
        # Slots leave no room for a value in the class body, and attrs moves it into the constructor.
        if not hasattr(kind, name_of(place)) and not hasattr(kind, "__attrs_attrs__"):
            remedy = f"give it a default in the class body, or {remedy}"
        return InvalidArgument(f"stored objects lack {place}, which only a new object gets from __init__: {remedy}")

    def _check_model(self, owner: str, key: str, values: Mapping[str, Any]) -> None:
        """A pydantic model holds its extra fields and private attributes where no other kind of class looks."""
        shape = shape_of(self._classes[owner])
        had_them = key in fields_of(self._stored).get(owner, ())
        if had_them and not hasattr(shape.kind, "model_fields"):
            raise InvalidArgument(
                f"stored objects of {owner} have {next(iter(values))}, which only a pydantic model can read: keep the "
                "model, raise the version, and convert its objects to a class with another name in migrate"
            )

    def _check_kept(self, place: str) -> None:
        """The class still declares this place.  Raise if the methods have left it for a new one."""
        for new in self._added:
            if owner_of(new) != owner_of(place) or place in self._added:
                continue
            is_left = not owner_of(place) and is_newly_idle(place, self._own, self._stored)
            is_switched = self._is_newer and self._usage.switches(name_of(place), name_of(new))
            if is_left or (is_switched and not self._usage.migrates(name_of(new))):
                raise self._renamed(place, new)

    def _is_abandoned(self, place: str) -> bool:
        """Whether this code has no use for a stored place that it does not declare."""
        name = name_of(place)
        if place in self._removed:
            is_constant = self._member(place) is not _ABSENT and not self._is_computed(place)
            return not (is_constant and self._usage.uses(name))  # The stored value takes precedence over a constant.
        was_assigned = name in (self._was_assigned or ())
        if place not in self._history["dropped"]:
            if owner_of(place) and not was_assigned:
                return False  # A field that an earlier version has dropped.
            if not owner_of(place) and name in (*self._stored.get("unused", ()), *self._stored.get("early", ())):
                return self._hides_new_method(place)
        # Only a method or `migrate` has assigned it, or an earlier edit has dropped it.
        if self._is_computed(place):
            return was_assigned and (name not in self._usage.assigned or bool(self._added))
        may_be_computed_name = self._usage.is_dynamic and not was_assigned
        return not (self._usage.uses(name) or may_be_computed_name)

    def _hides_new_method(self, place: str) -> bool:
        """Whether this code adds a public method under the name of an attribute that an earlier version has dropped."""
        name = name_of(place)
        is_new = name in self._methods(self._own) and name not in self._methods(self._stored)
        return is_new and inspect.isfunction(self._member(place))

    @staticmethod
    def _methods(interface: Interface) -> set[str]:
        return {*interface["reads"], *interface["writes"]}

    def _check_abandoned(self, place: str) -> None:
        if self._added:
            related = [new for new in self._added if _are_related(place, new)]
            is_moved = self._is_newer and place in self._history["moved"] and place in self._removed
            if related or not is_moved:
                raise self._renamed(place, (related or self._added)[0])
        if self._is_computed(place):
            # A stored attribute hides a method for ever, whereas a property merely replaces it.
            is_property = inspect.isdatadescriptor(self._member(place))
            if not (self._is_newer and is_property):
                raise InvalidArgument(
                    f"the state has {self._title(place)}, and the class has a property or method of that name, which "
                    "is not the stored value: give that another name, or raise the version, and move the values "
                    "and delete the attribute in migrate"
                )
        if place in self._removed and place not in self._history["moved"]:
            since = self._history["since"]
            for new in sorted(self._declared):
                if since.get(new, 0) > since[place] and _are_related(place, new):
                    raise self._renamed(place, new)

    def _member(self, place: str) -> Any:
        """Return what the body of the class has under this name."""
        member = inspect.getattr_static(self._classes[owner_of(place)], name_of(place), _ABSENT)
        return _ABSENT if isinstance(member, MemberDescriptorType) else member  # A slot is stored data.

    def _is_computed(self, place: str) -> bool:
        """Whether the class has a property, a method or another descriptor of this name."""
        return hasattr(type(self._member(place)), "__get__")

    def _title(self, place: str) -> str:
        return place if owner_of(place) else self._classes[""].__name__ + place

    def _renamed(self, old: str, new: str) -> InvalidArgument:
        name = name_of(old)
        title = name_of(new) if owner_of(new) == owner_of(old) else self._title(new)
        return InvalidArgument(
            f"the state has {self._title(old)}, and the class has {title} instead, which never got its values: keep "
            f"{name} for this version, raise the version, and move the values in migrate; if they are not needed, "
            f"delete {name} there"
        )


def is_newly_idle(place: str, own: Interface, stored: Interface) -> bool:
    """Whether the methods of the stored class mentioned a place, and those of this code do not."""
    if USAGE not in stored or place not in history.history_of(stored)["since"]:
        return False
    return place in own[USAGE]["idle"] and place not in stored[USAGE]["idle"]


def needs_migrated_state(usage: Usage, stored: Interface) -> bool:
    """Whether `migrate` has yet to move values from a place that the stored class used, and these methods do not."""
    if not usage.migrated_only:
        return False
    record = history.history_of(stored)
    places = {*record["since"], *record["dropped"]}.difference(stored[USAGE]["idle"])
    names = {*map(name_of, places), *stored[USAGE]["assigned"]}
    # A class keeps the earlier steps of `migrate`, whose work is done.
    return not usage.migrated_only.isdisjoint(names.difference(map(name_of, record["moved"])))


def hidden_methods(subject: object, own: Interface) -> list[str]:
    """Return the methods of the machine's object that are hidden by a stored attribute which its class has dropped."""
    dropped = vars(subject).keys() - {*own["attributes"], *own[USAGE]["assigned"]}
    return sorted(name for name in dropped if inspect.isfunction(inspect.getattr_static(type(subject), name, None)))


def fields_turned_methods(records: Mapping[str, Shape], own: Interface, stored: Interface) -> list[tuple[type, str]]:
    """Return the class and the name of each stored field that is a method now, and would hide that method."""
    found = []
    for place in history.history_of(stored)["since"]:
        owner, name = owner_of(place), name_of(place)
        shape = records.get(owner)
        if shape is None or name in own["fields"].get(owner, [name]):
            continue
        keeps_dropped_fields = shape.kind.__dictoffset__ and not issubclass(shape.kind, tuple)
        if keeps_dropped_fields and inspect.isfunction(inspect.getattr_static(shape.kind, name, None)):
            found.append((shape.kind, name))
    return found


def check_steps(title: str, own: ClassShape, stored: Interface, stored_version: int) -> None:
    """Check that a class which skips a version of the state still has the step of `migrate` for that version.

    Raises:
        InvalidArgument: the state has met the code of that version, whose `migrate` did more than this one.
    """
    if own.version <= stored_version + 1:
        return
    declared = history.places_of(own.interface)
    untouched = [place for place in declared if place not in own.interface[USAGE]["migrated"]]
    version, migrated = history.history_of(stored).get("awaited", (own.version, ()))
    for place in untouched:
        if version < own.version and place in migrated:
            raise InvalidArgument(
                f"the state still has version {stored_version}, and {title}.migrate has lost the step to version "
                f"{version}, which used {name_of(place)}: keep that step until the group has migrated"
            )
    # An old backup has never met the skipped version, so nothing tells whether that had a step.
    fields = fields_of(stored)
    had = history.places_of({**stored, "fields": fields})
    if new := [name_of(place) for place in untouched if place not in had and owner_of(place) in ("", *fields)]:
        warn(
            "the state skips from version %s to %s, and %s.migrate does not assign %s: if a step did, put it back",
            *(str(stored_version), str(own.version), title, ", ".join(new)),
        )


def check_flags(own: Interface, stored: Interface) -> None:
    """Raise InvalidArgument if a member of a Flag has another number.  Flags are stored and sent as their numbers."""
    for name, numbers in own[USAGE]["flags"].items():
        if USAGE in stored:
            had = stored[USAGE]["flags"].get(name, {})
        else:
            had = _automatic_numbers(stored["classes"].get(name, []), numbers)
        for member, number in had.items():
            if numbers.get(member, number) != number:
                raise InvalidArgument(
                    f"{name}.{member} was stored as {number}, and is {numbers[member]} now, so stored flags would "
                    "change their meaning: keep the order and the numbers of the members, and add new ones at the end"
                )


def _automatic_numbers(members: list[str], numbers: dict[str, int]) -> dict[str, int]:
    """Before protocol 5 only the order of the members is known.  It tells their numbers if auto() gave them."""
    if [*numbers.values()] != [1 << position for position in range(len(numbers))]:
        return {}
    return {member: 1 << position for position, member in enumerate(members)}


def _are_related(old: str, new: str) -> bool:
    """Whether two places belong to one class, or have the same name in two."""
    return owner_of(old) == owner_of(new) or name_of(old).lstrip("_") == name_of(new).lstrip("_")
