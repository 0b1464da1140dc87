"""Compares the declarations of a class with those that a stored state has, and refuses an edit that would lose data.

Data is stored under the names of attributes, fields and methods.  An edit that removes one name and adds another looks
like a rename, after which the new name would start empty; it is refused.  An edit that only removes a name is accepted
if the values can stay in the state, because every rollback is such an edit.  The checks that depend on the values that
a state really holds are in `losses.py`.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Any

from raftplug.classes.definition import Definition, definition_of, signature_in
from raftplug.classes.evolution.additions import is_pure
from raftplug.classes.evolution.history import plain_attributes
from raftplug.classes.evolution.parameters import TimerCall
from raftplug.classes.evolution.plain import constructed_attributes, has_instance_dict, is_plain
from raftplug.classes.tracking.current import warn
from raftplug.classes.tracking.nested import TIMER, timer_name
from raftplug.errors import InvalidArgument
from raftplug.typed.shapes import Shape, shape_of


def check_interface(
    kind: type, definition: Definition, attributes: list[str], stored: Any, is_newer: bool
) -> dict[type, InvalidArgument]:
    """Check the attributes and fields of a class against those of a stored state.

    Args:
        kind, definition: the class.
        attributes: those that its `__init__` makes.
        stored: the interface in the snapshot.
        is_newer: whether the class has a later version than the state.

    Returns:
        By class, an error that the load must raise if it meets an object of that class.

    Raises:
        InvalidArgument: stored values would be lost, or a required one would be missing.
    """
    check = _InterfaceCheck(kind, definition, stored, is_newer)
    check.compare_attributes(attributes)
    classes = definition.types.classes()
    for title, old_fields in stored["classes"].items():
        if title in classes and not issubclass(classes[title], enum.Enum | Exception):
            check.compare_fields(title, shape_of(classes[title]), old_fields)
    if check.dropped and not is_newer:
        names = ", ".join(check.dropped)
        warn("the state has %s, which this code lacks: the stored values are kept, but not updated", names)
    return check.refusals


class _InterfaceCheck:
    """The steps of `check_interface`, and what they have found.

    Attributes:
        dropped: the attributes and fields that this code lacks, and whose values stay in the state.
        refusals: the errors that count only if the state has an object of that class.
    """

    def __init__(self, kind: type, definition: Definition, stored: Any, is_newer: bool) -> None:
        self._kind = kind
        self._definition = definition
        self._stored = stored
        self._is_newer = is_newer
        self.dropped: list[str] = []
        self.refusals: dict[type, InvalidArgument] = {}

    def compare_attributes(self, attributes: list[str]) -> None:
        """Check the attributes of the machine's own object."""
        had = self._stored["attributes"]
        # `LossCheck` judges an attribute whose name the class body has, since that depends on the stored values.
        removed = [name for name in had if name not in attributes and not hasattr(self._kind, name)]
        added = [name for name in attributes if name not in had]
        _check_renaming(self._kind.__name__, removed, added)
        self.dropped += [f"{self._kind.__name__}.{name}" for name in removed]

    def compare_fields(self, title: str, layout: Shape, old_fields: list[str]) -> None:
        """Check the fields of the class that is stored under the name `title`."""
        machine = self._kind.__name__
        # `LossCheck` judges the attributes of a plain class, by those that the stored objects have.
        kept = constructed_attributes(layout.kind) if is_plain(layout.kind) else layout.names
        had = [*old_fields, *plain_attributes(self._stored).get(title, ())]
        removed = [name for name in old_fields if name not in kept]
        added = [name for name in layout.names if name not in had]
        try:
            _check_renaming(title, removed, added)
        except InvalidArgument as refusal:
            self._refuse(refusal, layout.kind)
            return

        # Within a version, the earlier code must be able to return.  It could not if objects had no room to keep the
        # dropped field, or if new objects lacked a field for which it has no default.
        has_room = not layout.is_frozen or has_instance_dict(layout.kind)
        was_required = self._stored.get("required", {}).get(title, ())
        lost = [name for name in removed if not has_room or name in was_required]
        if lost and not self._is_newer:
            text = f"the stored field {title}.{lost[0]} is gone: to drop it, raise {machine}.version"
            self.refusals[layout.kind] = InvalidArgument(text)
            return

        defaults = layout.defaults(fields={}, skipped=old_fields, accepts=is_pure)
        without_default = [name for name in added if name not in defaults]
        migrate_can_assign = self._is_newer and self._definition.migrates and not layout.is_frozen
        if without_default and not migrate_can_assign:
            text = f"stored objects lack the new field {title}.{without_default[0]}: give it a constant default"
            if not layout.is_frozen:
                text += f", or raise {machine}.version and assign it in migrate"
            self._refuse(InvalidArgument(text), layout.kind)
        self.dropped += [f"{title}.{name}" for name in removed]

    def _refuse(self, error: InvalidArgument, kind: type) -> None:
        """Refuse the edit of a class now; or, if only another package's code names it, once the load meets an object.

        Most such classes are internal to a library and never stored, and they change with its releases.
        """
        own_types = self._definition.types.narrower  # Without the classes that only other packages name.
        if own_types is None or own_types.name_of(kind) is not None:
            raise error
        self.refusals[kind] = error


def shortened_tuples(definition: Definition, stored: Any) -> set[str]:
    """Return the named tuples that have lost a field.  The stored class could not load one that this code makes."""
    classes = definition.types.classes()
    shortened = set()
    for name, old_fields in stored["classes"].items():
        is_tuple = issubclass(classes.get(name, object), tuple)
        if is_tuple and set(old_fields).difference(definition.interface["classes"][name]):
            shortened.add(name)
    return shortened


def check_inner(title: str, kind: type, had: list[str], names: list[str]) -> None:
    """Refuse the renaming of an attribute of a nested class, whose attributes were `had` and are `names` now."""
    removed = [name for name in had if name not in names and not hasattr(kind, name)]
    added = [name for name in names if name not in had]
    _check_renaming(title, removed, added)


def _check_renaming(owner: str, removed: list[str], added: list[str]) -> None:
    """Refuse an edit that both removes and adds names in one class."""
    if removed and added:
        raise InvalidArgument(
            f"the state has {owner}.{removed[0]}, and the class has {added[0]} instead, which would start empty: keep "
            f"{removed[0]} for this version, raise the version, and move the values in migrate"
        )


def timer_calls(timers: Iterable[Any]) -> set[TimerCall]:
    """Return the method, the number of positional arguments and the keywords of each of these stored timers."""
    calls = set()
    for timer in timers:
        _due, method, args, kwargs, *_ = timer
        count = len(args)
        if method == TIMER:
            count -= 2  # The timer of a nested object passes that object and the name of the real method first.
        calls.add((timer_name(timer), count, tuple(dict(kwargs))))
    return calls


def check_timers(kind: type, calls: Iterable[TimerCall]) -> None:
    """Check that the method of each timer still exists, and accepts the timer's arguments.

    Raises:
        InvalidArgument: one does not, so the timer would fail when it is due.
    """
    for name, count, keywords in sorted(calls):
        nested_name, _, method = name.rpartition(".")
        classes = definition_of(kind).types.classes().values()
        nested = next((declared for declared in classes if declared.__name__ == nested_name), None)
        try:
            signature = signature_in(kind, name) if nested is None else signature_in(nested, method)
            signature.bind(*range(count), **dict.fromkeys(keywords))
        except (AttributeError, TypeError) as error:
            raise InvalidArgument(
                f"pending timers call {nested_name or kind.__name__}.{method}, which would fail ({error}): keep that "
                "method and its parameters until they have run; failed timers count until they are retried or discarded"
            ) from None
