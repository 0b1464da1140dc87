"""Finds stored values that a code change would make unreachable.

Only stored data counts.  A property, method or constant with the name of a stored attribute does not hold its value.

A change that only drops an attribute is accepted, because a rollback is such a change, and the values stay in the
state.  A change that also adds an attribute or field looks like a rename, and there is no way to tell whether it is.
So it is rejected until `migrate` mentions the old name, either to move the values or to delete them.

`LossCheck` checks places (see history.py) in three steps:

1. It compares the places that the running code declares or assigns with the state's history (`history.py`).  For most
   loads nothing differs, and the check ends here.
2. During the load, it records which fields the stored objects actually have.
3. It checks each place that holds a value.  A place that the code neither declares nor mentions is *abandoned*.  The
   code is rejected if another place may have been meant to replace an abandoned one.

`schemas.py` explains the keys of an interface, such as "shape" and "unused".  `history.py` explains the keys of a
history, such as "since", "moved" and "dropped".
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
    """Collects obstacles: reasons to reject the running code, because it would lose values in one stored state.

    Code is rejected only if it differs from the class that the state records, so a state that has the running code's
    schema always passes.

    Args:
        classes: the running code's classes, by stored name; the root class has the empty name.
        own, usage: the running code's schema, and the names that the code mentions.
        stored: the state's interface.
        is_newer: whether the class has a later version than the state.

    Attributes:
        obstacles: by place, an error message with a remedy for each problem found by `finish` or `require_defaults`.
    """

    def __init__(
        self, classes: Mapping[str, type], own: ClassSchema, usage: Usage, stored: Interface, is_newer: bool
    ) -> None:
        self._classes = classes
        self._own = own.interface
        # The defaults that stored objects will get.  Before protocol version 6, objects of attrs classes got none.
        self._defaults = {} if history.recorded_types(stored) is None else own.defaults
        self._usage = usage
        self._stored = stored
        self._is_newer = is_newer
        self._history = history.history_of({**stored, "fields": fields_of(stored)})
        self._declared = set(history.places_of(own.interface))
        # The names that the previous code's methods assigned; None if the state is too old to record them.
        self._was_assigned = set(stored[USAGE]["assigned"]) if USAGE in stored else None
        self._removed = {place for place in self._history["since"] if place not in self._declared}
        self._added = self._new_places()
        self.obstacles: dict[str, str] = {}
        # The attributes of the loaded `Replicated` object, including those that only the running code has.
        self._values: Mapping[str, Any] = {}
        self._held: dict[str, set[str]] = {}  # By class, the fields that at least one stored object has.
        self._common: dict[str, set[str]] = {}  # By class, the fields that every stored object has.
        # For each pydantic model's dict of extra fields or private attributes: (class name, which of the two, dict).
        self._model_dicts: list[tuple[str, str, Mapping[str, Any]]] = []

    def _new_places(self) -> list[str]:
        """Return the attributes and fields that this code change adds, including any that only a method assigns."""
        had = self._history["since"]
        # Ignore the fields of new classes: their instances can only be stored in some other attribute or field.
        fields = fields_of(self._stored)
        owners = {MACHINE_OWNER, *fields}
        if USAGE not in self._stored:  # Old states do not record the attributes of classes without declared fields.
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
            return False  # The names are the same, and this old state records nothing else that could differ.
        if history.is_rollback(self._stored, self._own) and not self._upgrade_hides_method():
            return False  # A rollback must always be possible.  The state keeps what the later code has added.
        has_lost_names = bool(self._was_assigned and self._was_assigned - self._usage.assigned)
        has_other_fields = "shape" in self._stored and not has_same_outline
        # A new method may have the name of an attribute that an earlier version has dropped.
        has_new_methods = "unused" in self._stored and self._methods(self._own) - self._methods(self._stored)
        return bool(self._added or self._removed or has_lost_names or has_other_fields or has_new_methods)

    def _upgrade_hides_method(self) -> bool:
        """Return whether the running code is a later version that has replaced a stored attribute with a method.

        Unless `migrate` mentions the name, the stored attribute would shadow the method, and the upgrade would fail.
        So such code must be checked even if it looks like a rollback, which is normally exempt.  It can look like one
        because a state's class description does not distinguish a nested class's methods from its properties.
        """
        left = [place for place in self._removed if not self._will_migrate(name_of(place))]
        members = [self._member(place) for place in left if owner_of(place) in self._classes]
        return self._is_newer and any(map(inspect.isfunction, members))

    def could_refuse(self, nested: Mapping[str, InnerClass], may_be_migrated: bool) -> bool:
        """Return whether the code would be rejected in the worst case: if every possible place held a stored value.

        A group with one object per key may have millions of objects.  If this returns False, a node that starts with
        changed code need not load them all to check them.  This method simulates a load, so the same `LossCheck` cannot
        be used for a real load afterwards.

        Args:
            nested: the `Replicated` classes whose instances are stored inside the state, by name.
            may_be_migrated: whether an earlier `migrate` may have run on the state.
        """
        if not self.is_needed():
            return False
        if self._was_assigned is None:
            return True  # The state does not record which attributes the old methods assigned.
        if may_be_migrated and self._added:
            return True  # An earlier `migrate` may have assigned an unrecorded attribute that is now being renamed.
        places = [*self._history["since"], *self._history["dropped"]]
        for owner in self._classes:
            self._held[owner] = self._was_assigned | {name_of(place) for place in places if owner_of(place) == owner}
        self.finish(attributes=(), values={})
        self.require_defaults(nested)
        return bool(self.obstacles)

    def concerns_objects(self, conflict: Conflict) -> bool:
        """Return whether the load found a stored object that is affected by `conflict`."""
        fields = self._held.get(conflict.owner)
        return fields is not None and (conflict.concerns_all or conflict.name in fields)

    def has_private_twin(self, place: str) -> bool:
        """Return whether the code adds the name of `place` to the same class with different leading underscores.

        An example is adding `_balance` where the state has `balance`.
        """
        others = [new for new in self._added if new != place and owner_of(new) == owner_of(place)]
        return any(name_of(new).lstrip("_") == name_of(place).lstrip("_") for new in others)

    def note(self, owner: str, fields: dict[str, Any], record: object = None) -> None:
        """Record the stored fields of one instance of the class `owner`.  Called during the load."""
        self._held.setdefault(owner, set()).update(fields)
        self._common.setdefault(owner, set(fields)).intersection_update(fields)
        for key in (EXTRA, PRIVATE):
            if key in fields:
                self._model_dicts.append((owner, key, fields[key]))  # The loader fills this dict later.

    def finish(self, attributes: Collection[str], values: Mapping[str, Any]) -> None:
        """After the load, add an obstacle for each attribute or field whose stored values would be lost.

        Args:
            attributes: the names of the stored attributes of the top-level `Replicated` object.
            values: all attributes of that object, including those that only the running code has.
        """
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
                continue  # `migrate` mentions this name, so the user has decided what happens to its values.
            if place in self._declared:
                self._check_kept(place)
            elif self._is_abandoned(place):
                self._check_abandoned(place)

    def require_defaults(self, nested: Mapping[str, InnerClass]) -> None:
        """After the load, add an obstacle for each new attribute that stored objects lack and that has no default.

        `nested` has the `Replicated` classes whose instances are stored inside the state, by name.
        """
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
        # Now check the classes without declared fields.  Their stored instances can get a missing attribute only from
        # an attrs default or from the class body.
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
        """Return the error message for an attribute that was added to `__init__`, and that stored instances lack."""
        kind = self._classes[owner_of(place)]
        remedy = "raise the version and assign it in migrate"
        # Mention the class body only if a default could be put there: slots forbid that, and attrs moves such a value
        # into the constructor.
        if not hasattr(kind, name_of(place)) and not hasattr(kind, "__attrs_attrs__"):
            remedy += ", since a default in the class body stores nothing"
        return f"stored objects lack {place}, which only a new object gets from __init__: {remedy}"

    def _check_model(self, owner: str, key: str, values: Mapping[str, Any]) -> None:
        """Add an obstacle if the class `owner` is no longer a pydantic model, but its objects store model-only data.

        `values` is one object's dict of extra fields or private attributes, and `key` says which of the two.
        """
        layout = shape_of(self._classes[owner])
        had_them = key in fields_of(self._stored).get(owner, ())
        if had_them and not hasattr(layout.kind, "model_fields"):
            self.obstacles[place_of(owner, key)] = (
                f"stored objects of {owner} have {next(iter(values))}, which only a pydantic model can read: keep the "
                "model, raise the version, and convert its objects to a class with another name in migrate"
            )

    def _check_kept(self, place: str) -> None:
        """Add an obstacle if an attribute or field is still declared, but the methods have switched to a new one."""
        if place in self._added:
            return
        for new in self._added:
            if owner_of(new) != owner_of(place):
                continue
            # The methods may have stopped mentioning the old name.  That counts only for attributes of the top-level
            # object: callers may read a field of another object even if no method mentions it.
            is_left = owner_of(place) == MACHINE_OWNER and is_newly_idle(place, self._own, self._stored)
            # Or the methods may use the old name before the upgrade and the new name after it, by testing
            # `logged.version()`.  Then `migrate` must fill the new name.
            is_switched = self._is_newer and self._usage.switches(name_of(place), name_of(new))
            if is_left or (is_switched and not self._usage.migrates(name_of(new))):
                self._leaves(place, [new])

    def _is_abandoned(self, place: str) -> bool:
        """Return whether the values stored under `place` have become unreachable.

        The running code does not declare `place`, but its methods may still use the name.
        """
        name = name_of(place)
        if place in self._removed:  # Removed by this code change, not by an earlier one.
            is_constant = self._member(place) is not _ABSENT and not self._is_computed(place)
            # If it became a class constant, methods still read the stored value, which shadows the constant.
            is_still_read = is_constant and self._usage.uses(name)
            return not is_still_read

        was_assigned = name in (self._was_assigned or ())
        if place not in self._history["dropped"]:
            is_field = owner_of(place) != MACHINE_OWNER
            if is_field and not was_assigned:
                return False  # A field that an earlier version has dropped.
            # "unused" attributes were dropped by an earlier version; "early" ones belong to a later version.
            is_of_other_version = name in (*self._stored.get("unused", ()), *self._stored.get("early", ()))
            if not is_field and is_of_other_version:
                return self._hides_new_method(place)

        # Either only a method or `migrate` has assigned this place, or an earlier code change has dropped it.
        if self._is_computed(place):
            # The class has a property, method or other descriptor of this name.  If methods still assign the name and
            # no place was added, assume that the descriptor stores its value under that same name.
            return was_assigned and (name not in self._usage.assigned or bool(self._added))
        # A method that calls `setattr` with computed names may assign an attribute without mentioning it.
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
        """Add an obstacle for an attribute or field that is no longer used, if the user may still expect its values."""
        # If this code change also adds a place, it may be a rename that leaves the values behind.  Always reject that
        # if the new place is related (same class or same name).  Allow an unrelated one only if the values were
        # presumably moved already: an earlier `migrate` mentioned the old place, and this later version removes it.
        added = [new for new in self._added if self._could_replace(new, place)]
        if added:
            related = [new for new in added if _are_related(place, new)]
            is_moved = self._is_newer and place in self._history["moved"] and place in self._removed
            if related or not is_moved:
                self._leaves(place, related or added)
                return
        if self._is_computed(place):
            # A stored attribute would shadow a method forever, whereas a property takes precedence over the attribute.
            is_property = inspect.isdatadescriptor(self._member(place))
            if not (self._is_newer and is_property):
                remedy = "to give up the stored values" if is_property else "and delete the attribute in migrate"
                self.obstacles[place] = (
                    f"the state has {self._title(place)}, and the class has a property or method of that name, which "
                    f"is not the stored value: give that another name, or raise the version {remedy}"
                )
        # In a rename that spans two deployments, an earlier code change may have added the new name.
        if place in self._removed and place not in self._history["moved"]:
            since = self._history["since"]
            for new in sorted(self._declared):
                if since.get(new, 0) > since[place] and _are_related(place, new):
                    self._leaves(place, [new])

    def _could_replace(self, new: str, old: str) -> bool:
        """Return whether the place `new` could be a rename of the now unused place `old`, and so need its value.

        Usually the answer is yes.  But if an earlier code change dropped the top-level attribute `old`, no call changes
        its value any more, so that value can be inspected.  No rename matters if it is None or empty.  For scalars, the
        same holds if the initial value of `new` is equal to it, or is of a different kind.
        """
        is_attribute = owner_of(old) == MACHINE_OWNER and name_of(old) in self._values
        if not is_attribute or old not in self._history["dropped"]:
            return True
        value = self._values[name_of(old)]
        if value is None or (isinstance(value, Collection) and not value):
            return False
        initial = self._values.get(name_of(new)) if owner_of(new) == MACHINE_OWNER else None
        if initial is None:
            return True  # There is no initial value that would indicate the new place's type.
        for scalar in (bool, Number, str):
            if isinstance(value, scalar) or isinstance(initial, scalar):
                return isinstance(value, scalar) and isinstance(initial, scalar) and value != initial
        return True

    def _member(self, place: str) -> Any:
        """Return the class attribute with the name of this place, or `_ABSENT` if there is none."""
        member = inspect.getattr_static(self._classes[owner_of(place)], name_of(place), _ABSENT)
        return _ABSENT if isinstance(member, MemberDescriptorType) else member  # A `__slots__` entry is stored data.

    def _is_computed(self, place: str) -> bool:
        """Return whether the class has a property, a method or another descriptor of this name."""
        return hasattr(type(self._member(place)), "__get__")

    def _title(self, place: str) -> str:
        """Return a place as shown in error messages.  Top-level attributes, such as ".balance", get the class name."""
        return place if owner_of(place) else self._classes[MACHINE_OWNER].__name__ + place

    def _leaves(self, old: str, added: list[str]) -> None:
        """Add an obstacle saying that the values in `old` would be left behind, and may belong in one of `added`."""
        owner = owner_of(old)
        kind = self._classes[owner]
        titles = [name_of(new) if owner_of(new) == owner else self._title(new) for new in added]
        is_frozen = owner != MACHINE_OWNER and shape_of(kind).is_frozen
        self.obstacles.setdefault(old, left_behind(kind, owner or kind.__name__, name_of(old), titles, is_frozen))


def is_newly_idle(place: str, own: Interface, stored: Interface) -> bool:
    """Return whether the methods have stopped mentioning the attribute or field `place` in this code change.

    `stored` describes the previous class, and `own` the running one.  Each lists its unmentioned places as "idle".
    """
    if USAGE not in stored or place not in history.history_of(stored)["since"]:
        return False
    return place in own[USAGE]["idle"] and place not in stored[USAGE]["idle"]


def hidden_methods(subject: object, own: Interface) -> list[str]:
    """Return the methods of `subject` that are shadowed by a stored attribute of the same name.

    Only attributes that the class no longer declares or assigns count, according to its description `own`.
    """
    dropped = vars(subject).keys() - {*own["attributes"], *own[USAGE]["assigned"]}
    return sorted(name for name in dropped if inspect.isfunction(inspect.getattr_static(type(subject), name, None)))


def fields_turned_methods(records: Mapping[str, Shape], own: Interface, stored: Interface) -> list[tuple[type, str]]:
    """Return (class, name) for each stored field whose name is now a method, which the field would shadow."""
    found = []
    for place in history.history_of(stored)["since"]:
        owner = owner_of(place)
        name = name_of(place)
        layout = records.get(owner)
        if layout is None or owner not in own["fields"] or name in own["fields"][owner]:
            continue
        # A dropped field can shadow a method only if the object has a `__dict__` to keep it in.
        if has_instance_dict(layout.kind) and inspect.isfunction(inspect.getattr_static(layout.kind, name, None)):
            found.append((layout.kind, name))
    return found


def lost_steps(title: str, own: ClassSchema, stored: Interface, stored_version: int) -> Iterator[str]:
    """Yield an error message if the class skips a version, and its `migrate` has lost the step to that version.

    For example, the state has version 1, and version 3 is deployed before version 2 took effect.  `migrate` must then
    still convert from 1 to 2.  If the state has recorded the names that version 2's `migrate` mentioned, a missing name
    reveals the lost step.  If no loss is found, this warns about new attributes and fields that `migrate` ignores.

    Args:
        title, own: the running class's name and schema.
        stored, stored_version: the state's class description and version.
    """
    skips_a_version = own.version > stored_version + 1
    if not skips_a_version:
        return
    declared = history.places_of(own.interface)
    untouched = [place for place in declared if place not in own.interface[USAGE]["migrated"]]
    # "awaited" is present only if the state has seen a later version that has not taken effect yet.
    version, migrated = history.history_of(stored).get("awaited", (own.version, ()))
    for place in untouched:
        if version < own.version and place in migrated:
            yield (
                f"the state still has version {stored_version}, and {title}.migrate has lost the step to version "
                f"{version}, which used {name_of(place)}: keep that step until the group has migrated"
            )
            return
    # An old backup has never seen the skipped version, so it is unknown whether that version had a step.  Only warn.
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
    """Yield a conflict for each Flag in which a member's value has changed.  Flags are stored and sent as numbers."""
    for name, numbers in own[USAGE]["flags"].items():
        if USAGE not in stored:  # Only the order of the members was recorded, not their values.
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
    """Return whether two places are in the same class, or have the same name apart from leading underscores."""
    return owner_of(old) == owner_of(new) or name_of(old).lstrip("_") == name_of(new).lstrip("_")
