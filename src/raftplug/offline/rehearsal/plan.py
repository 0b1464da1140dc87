"""`Plan` shows what a code change does to the stored values, by comparing each object before and after.

Both states are decoded as for an export, so no user code runs.  Fields are matched by name, dict items by key, list
items by position, and set members by value.  Differences are totalled by *path*, such as `orders[*].price`, so the size
of a plan depends on the classes and not on the amount of data.  For dicts that are used as records, `fields.py` breaks
such a total down by field.

The decoded object graphs are compared rather than their JSON, since the JSON hides a changed secret and writes a
Decimal like a str.
"""

from __future__ import annotations

import enum
import json
from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from raftplug.classes.stored.json_forms import to_json, visible_fields
from raftplug.classes.stored.values import Instance, Pairs, Scalar, Secret
from raftplug.offline.rehearsal.examples import CONTAINERS, MOST_CHARACTERS, Examples, is_set, type_of, unwrapped
from raftplug.offline.rehearsal.fields import Field, FieldTotals, Keys
from raftplug.offline.rehearsal.sides import ABSENT, Side

MOST_PATHS: Final = 1_000
OTHER_PATHS: Final = "(other paths)"
_MAX_PATH_LENGTH: Final = 200


class Kind(enum.StrEnum):
    """What happens to a value."""

    ADDED = "added"
    DROPPED = "dropped"
    CHANGED = "changed"


@dataclass
class Change:
    """The differences of one kind at one path.

    Attributes:
        example_key, example_path: the key of the object that the example comes from, and the exact path within it.
        before, after: summaries of the old and new values.  `before` is None for added values, `after` for dropped.
        objects: how many keyed objects are affected; 1 for a single instance.
        values: how many values are affected within those objects.
    """

    path: str
    kind: Kind
    example_key: str | None
    example_path: str
    before: Side | None
    after: Side | None
    objects: int = 0
    values: int = 0


@dataclass
class RecordChange(Change):
    """A change within dicts that may be records, broken down by field."""

    fields: list[Field] = field(default_factory=list)


class _Place(NamedTuple):
    """The location of a value within an object.

    Attributes:
        path: the path, with `[*]` in place of each key or position.
        class_paths: maps the name of each enclosing class to the path and keys of its outermost instance.
        parent: the location of the value's container.
        step: the field name, or a 1-tuple with the key or position.
        keys: the dict keys along the path that may be the field names of records.
    """

    path: str
    class_paths: dict[str, tuple[str, Keys]]
    parent: _Place | None = None
    step: str | tuple[Any] = ""
    keys: Keys = ()

    def child(self, step: str | tuple[Any], is_field: bool) -> _Place:
        path = (self.path + (f".{step}" if isinstance(step, str) else "[*]")).removeprefix(".")
        keys = self.keys
        if len(path) > _MAX_PATH_LENGTH:
            path = path[:_MAX_PATH_LENGTH] + "..."
        elif is_field and type(step[0]) is str and len(step[0]) <= MOST_CHARACTERS:
            keys += ((path.rindex("*"), step[0]),)
        return _Place(path, self.class_paths, self, step, keys)

    def within(self, class_name: str) -> _Place:
        """Return this location, adjusted for an instance of `class_name`.

        An instance nested in another of the same class takes the outermost one's path, so that all nodes of a tree or
        linked list share one path.
        """
        class_paths = {class_name: (self.path, self.keys)} | self.class_paths
        path, keys = class_paths[class_name]
        return _Place(path, class_paths, self.parent, self.step, keys)

    def exact_path(self, examples: Examples) -> str:
        path = ""
        place = self
        while place.parent is not None:
            if len(path) > _MAX_PATH_LENGTH:
                return "..." + path
            if isinstance(place.step, str):
                path = f".{place.step}{path}"
            else:
                path = f"[{json.dumps(examples.of(place.step[0]), ensure_ascii=False)}]{path}"
            place = place.parent
        return path.removeprefix(".")


class Plan:
    """Totals the differences object by object, without keeping the objects."""

    def __init__(self) -> None:
        self._changes: dict[tuple[str, Kind], Change] = {}
        self._totals: dict[tuple[str, Kind], FieldTotals] = {}

    def changes(self) -> list[Change]:
        """Return the changes, sorted by path."""
        changes = []
        for name, change in sorted(self._changes.items()):
            total = self._totals[name].total()
            change.before = total.before
            change.after = total.after
            change.values = total.values
            fields = self._totals[name].fields(change.path)
            changes.append(RecordChange(**vars(change), fields=fields) if fields else change)
        return changes

    def compare(self, key: str | None, before: Instance, after: Instance, examples: Examples | None = None) -> None:
        """Add the differences of one object."""
        examples = examples or Examples(before, after)
        concerned = set()
        for place, old, new in _differences(before, after):
            kind = _kind(old, new)
            name = (place.path, kind)
            keys = place.keys
            if name not in self._changes and len(self._changes) >= MOST_PATHS:
                name = (OTHER_PATHS, kind)
                keys = ()
            if name not in self._changes:
                self._changes[name] = Change(*name, key, place.exact_path(examples), before=None, after=None)
                self._totals[name] = FieldTotals()
            self._totals[name].add(keys, old, new, examples, is_secret=Secret in (type(old), type(new)))
            concerned.add(name)
        for name in concerned:
            self._changes[name].objects += 1


def _kind(old: Any, new: Any) -> Kind:
    if old is ABSENT:
        return Kind.ADDED
    return Kind.DROPPED if new is ABSENT else Kind.CHANGED


def _differences(before: Instance, after: Instance) -> Iterator[tuple[_Place, Any, Any]]:
    """Yield the place, the old value and the new value of each difference.

    The search is breadth-first, so a shared container counts once, at its shortest path.  It also descends into
    containers that are added or dropped as a whole, so that the numbers in them are summed.
    """
    pending: deque[tuple[_Place, Any, Any, bool]] = deque([(_Place("", {}), before, after, False)])
    # An added or dropped value may refer back to the root object.  That must not count the root as added or dropped.
    pairs = {(id(before), id(after)), (id(before), id(ABSENT)), (id(ABSENT), id(after))}
    matched = {id(before), id(after)}
    while pending:
        place, old_container, new_container, is_unordered = pending.popleft()
        for container in (new_container, old_container):
            if type(container) is Instance:
                place = place.within(container.class_name)
                break
        is_record = _may_be_record(place, old_container) or _may_be_record(place, new_container)
        pair_up = _members if is_unordered and type(old_container) is type(new_container) else _items
        for step, old, new in pair_up(old_container, new_container):
            old_content = _content(old)
            new_content = _content(new)
            if old_content is ABSENT and new_content is ABSENT:
                if old is ABSENT or new is ABSENT or _signature(old) != _signature(new):
                    yield place.child(step, is_record), old, new
                continue
            child = place.child(step, is_record)
            if type(old_content) is not type(new_content):
                yield child, old, new
                entered = [] if Secret in (type(old), type(new)) else [(old_content, ABSENT), (ABSENT, new_content)]
            elif (id(old_content), id(new_content)) in pairs:
                continue
            elif id(old_content) in matched and id(new_content) in matched:
                # The reference now points to a different object.  Comparing these two as well would take quadratic time
                # in a circular structure.
                yield child, old, new
                continue
            else:
                if type_of(old) != type_of(new):
                    yield child, old, new
                matched.update((id(old_content), id(new_content)))
                entered = [(old_content, new_content)]
            for first, second in entered:
                if first is not second and (id(first), id(second)) not in pairs:
                    pairs.add((id(first), id(second)))
                    pending.append((child, first, second, is_set(old) or is_set(new)))


def _may_be_record(place: _Place, container: Any) -> bool:
    """Return whether a container is a dict that may be a record.

    An attribute whose values are all records, such as orders by id, is a table and does not count.
    """
    if type(container) is not Pairs:
        return False
    is_attribute = isinstance(place.step, str)
    return not (is_attribute and all(type(unwrapped(item)) in (Pairs, Instance) for _, item in container.items))


def _content(value: Any) -> Any:
    """Return the container that a value is stored as, or else `ABSENT`."""
    value = unwrapped(value)
    return value if type(value) in CONTAINERS else ABSENT


def _items(old: Any, new: Any) -> Iterator[tuple[str | tuple[Any], Any, Any]]:
    """Yield the step, old value and new value of each item in two containers of one type.  Either may be ABSENT."""
    if list in (type(old), type(new)):
        lists = [() if each is ABSENT else each for each in (old, new)]
        for position, (old_item, new_item) in enumerate(zip_longest(*lists, fillvalue=ABSENT)):
            yield (position,), old_item, new_item
        return
    unmatched = {name: (step, item) for name, step, item in _named_items(new)}
    for name, step, old_item in _named_items(old):
        _, new_item = unmatched.pop(name, (step, ABSENT))
        yield step, old_item, new_item
    for step, new_item in unmatched.values():
        yield step, ABSENT, new_item


def _members(old: list[Any], new: list[Any]) -> Iterator[tuple[str | tuple[Any], Any, Any]]:
    """Like `_items`, but for sets.  The step to a member is the member itself."""
    dropped = []
    added = []
    as_dicts = [Pairs([(member, member) for member in members]) for members in (old, new)]
    for step, old_member, new_member in _items(*as_dicts):
        if new_member is ABSENT:
            dropped.append(old_member)
        elif old_member is ABSENT:
            added.append(new_member)
        else:
            yield step, old_member, new_member
    # A change to the members' class alters every member but keeps their order, so pair them by position.
    if len(dropped) == len(old) == len(new) and all(type(unwrapped(member)) is Instance for member in old):
        yield from (((before,), before, after) for before, after in zip(old, new, strict=True))
    else:
        yield from (((member,), member, ABSENT) for member in dropped)
        yield from (((member,), ABSENT, member) for member in added)


def _named_items(container: Any) -> Iterator[tuple[Any, str | tuple[Any], Any]]:
    """Yield a unique name, the step and the value of each field or item."""
    if type(container) is Instance:
        for name, value in visible_fields(container).items():
            yield name, name, value
    elif type(container) is Pairs:
        occurrences: Counter[Any] = Counter()  # Keys that are distinct in the live state may be equal once decoded.
        for key, value in container.items:
            signature = _signature(key)
            occurrences[signature] += 1
            yield (signature, occurrences[signature]), (key,), value


def _signature(value: Any) -> Any:
    """Return something hashable that is equal for values of the same type and content, even for NaN."""
    if value is None or type(value) in (str, int, bytes):
        return value
    if type(value) is Scalar:
        return value.tag, repr(value.plain)
    return type_of(value), json.dumps(to_json(value, secrets=True), sort_keys=True)
