"""`FieldHistory`: the fields that edits have added to classes, for the outcomes and messages that are older.

Kept outcomes and waiting messages are too many to rewrite at an edit.  So the group remembers the default that each
field had when it was added, and puts it into an older value on delivery.  A later change of that default then changes
nothing that was stored.  The defaults come from the log, so all replicas deliver the same, whatever code they run.

Values are plain data, in which an object of a declared class is {"~object": [the class's name, its fields]}.  Among the
fields, keys that begin with "~" are bookkeeping, such as EXTRA (undeclared attributes) and UNSET (fields never set).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftplug import codec
from raftplug._base.constants import LARGEST_RESULT
from raftplug.errors import _FAILED_CALL, InvalidTransition
from raftplug.typed.shapes import EXTRA, UNSET

ALIAS_PREFIX: Final = "~"
"""In a description, this precedes the `__name__` of an exception that is declared under another name."""
_MOST_DEFAULT_BYTES: Final = 2 << 20  # Twice the largest schema.  Beyond it, the oldest additions are forgotten.
_ADDITION_BYTES: Final = 64  # What an addition counts for beside its default and its names.
_LARGEST_VALUE: Final = LARGEST_RESULT - (8 << 10)  # The rest is for a message's id and key.


class SentClass(NamedTuple):
    """A declared class, as results, exceptions and messages show it.

    Attributes:
        names: its fields, or the members of an Enum.
        defaults: by field, the encoded plain data of each default that is equal for all objects.
        is_model: whether it is a pydantic model, whose objects list the fields that were not set.
    """

    names: list[str]
    defaults: dict[str, bytes]
    is_model: bool


class Position(NamedTuple):
    """A point in the log: the serial number of an entry, and the number that the next message gets there."""

    serial: int
    message: int


class _Addition(NamedTuple):
    """A field with a default, which an edit has added.

    Attributes:
        field, default: its name, and its default as encoded plain data.
        rivals: the earlier fields of which it may be only the new name; None if the earlier fields are unknown.
        serial, message: the `Position` of the edit.
    """

    field: str
    default: bytes
    rivals: list[str] | None
    serial: int
    message: int


def _decoded(description: bytes) -> dict[str, SentClass]:
    if not description:
        return {}
    return {name: SentClass(*parts) for name, parts in codec.decode(description).items()}


class FieldHistory:
    """The additions of one group.  It is empty unless an edit was logged while the group kept outcomes or messages.

    Args:
        plain: the result of `plain`.
    """

    _description: bytes  # That of the last edit; empty if no edit is recorded.
    _classes: dict[str, SentClass]  # The same, decoded.
    _additions: list[tuple[str, _Addition]]  # With the name of the class, in the order of the log.
    _by_class: dict[str, dict[str, list[_Addition]]]  # Those of the present fields, by class and field.

    def __init__(self, plain: Sequence[Any] | None = None) -> None:
        self.clear()
        if plain:
            description, additions = plain
            self._description = description
            self._classes = _decoded(description)
            self._additions = [(name, _Addition(*parts)) for name, parts in additions]
            self._index()

    def clear(self) -> None:
        """Forget all edits."""
        self._description = b""
        self._classes = {}
        self._additions = []
        self._by_class = {}

    def plain(self) -> list[Any] | None:
        """Return what a snapshot must hold; None if it is empty."""
        if not self._description:
            return None
        return [self._description, [[name, [*addition]] for name, addition in self._additions]]

    def known(self) -> dict[str, list[str]] | None:
        """Return the fields or members of each class as of the last edit; None if no edit is recorded."""
        if not self._description:
            return None
        return {name: sent.names for name, sent in self._classes.items()}

    def lacks(self, description: bytes) -> bool:
        """Return whether the last edit had other classes than these."""
        return _decoded(description) != self._classes

    def record(self, description: bytes, had: Mapping[str, list[str]], is_new_version: bool, at: Position) -> None:
        """Note an edit.

        Args:
            description: what `description.describe` returned for the edited code.
            had: the fields of each class before the edit, as far as the state knows them.
            is_new_version: whether the edit has a migration, which may move any field's value to a new field.
            at: its position.
        """
        classes = _decoded(description)
        for name, sent in classes.items():
            recorded = self._classes[name].names if name in self._classes else []
            before = recorded or had.get(name)
            for field, default in sent.defaults.items():
                is_recorded = field in recorded and field in self._by_class.get(name, ())
                if is_recorded:
                    continue  # It keeps the default with which it was added.
                rivals = None  # Unknown, unless this very edit adds the field.
                if before and field not in before:
                    # Without a migration, only a field that this edit removes can have been renamed.
                    rivals = sorted(old for old in before if is_new_version or old not in sent.names)
                self._additions.append((name, _Addition(field, default, rivals, *at)))
        self._description = description
        self._classes = classes
        self._forget_oldest()
        self._index()

    def _forget_oldest(self) -> None:
        """Bound the additions, which are a part of every snapshot's head."""
        size = sum(_size(addition) for _, addition in self._additions)
        while size > _MOST_DEFAULT_BYTES:
            _, oldest = self._additions.pop(0)
            size -= _size(oldest)

    def _index(self) -> None:
        self._by_class = {}
        for name, addition in self._additions:
            if name in self._classes and addition.field in self._classes[name].names:
                self._by_class.setdefault(name, {}).setdefault(addition.field, []).append(addition)

    def result(self, data: bytes, serial: int) -> Any:
        """Return the plain data of a result that was kept at this serial number, with the fields that it lacks."""
        if self._by_class:
            data = self._completed(data, lambda addition: serial < addition.serial)
        return codec.decode(data)

    def exception_fields(self, kind: str, declared_name: str | None, fields: Any, serial: int) -> Any:
        """Return the fields of an exception that was kept at this serial number, and those that it lacks.

        `kind` is the `__name__` of its class, which other classes may share.  `declared_name` is unique, but empty
        if the class was not declared, and None in a record from before protocol 5.
        """
        if not self._by_class or declared_name == "":
            return fields
        if declared_name is not None and declared_name in self._classes:
            name = declared_name
        elif ALIAS_PREFIX + kind in self._classes:
            name = ALIAS_PREFIX + kind
        else:
            name = kind
        data = codec.encode({"~object": [name, fields or {}]}, codec.SNAPSHOT_DEPTH)
        _, completed = self.result(data, serial)["~object"]
        return completed or fields

    def message(self, data: bytes, number: int) -> bytes:
        """Return the encoded body of the message with this number, with the fields that it lacks."""
        if not self._by_class:
            return data
        return self._completed(data, lambda addition: number < addition.message)

    def _completed(self, data: bytes, is_later: Callable[[_Addition], bool]) -> bytes:
        """Return an encoded value with the fields that its objects lack.

        `is_later` tells whether an addition came after the value.  If the defaults would make the value too large or
        too deep to deliver, it stays as it is stored.
        """
        room = _LARGEST_VALUE - len(data)

        def complete(plain: Any) -> None:
            nonlocal room
            match plain:
                case {"~object": [str(name), dict(fields)]} if len(plain) == 1:
                    for addition in self._lacking(name, fields, is_later):
                        room -= len(addition.default) + 2 * len(addition.field)
                        if room < 0:
                            raise InvalidTransition("the value is too large")
                        self._add(name, fields, addition)
                    complete([*fields.values()])
                case dict():
                    complete([*plain.values()])
                case list():
                    for item in plain:
                        complete(item)

        plain = codec.decode(data)
        try:
            complete(plain)
            return codec.encode(plain, codec.DEPTH - 1)
        except InvalidTransition:
            return data

    def _lacking(self, name: str, fields: dict[str, Any], is_later: Callable[[_Addition], bool]) -> list[_Addition]:
        """Return the additions that an object needs."""
        if name not in self._by_class:
            return []
        extra = fields.get(EXTRA) or {}
        # A plain class has all of its attributes under EXTRA.
        stored = [field for field in fields if not str(field).startswith("~")] or [*extra]
        # The fields of the object that its class has no more.  The last two names are parts of any exception.
        dropped = {*stored}.difference(self._classes[name].names, ["args", _FAILED_CALL])
        found = []
        for field, additions in self._by_class[name].items():
            if field in fields or field in extra:
                continue
            # A field may have been added twice, around a rollback.  And until its version takes effect, even newer
            # values lack it.
            # So take the first addition after the value, or else the last one.
            addition = next(filter(is_later, additions), additions[-1])
            # A default must not take the place of a value that the object has under an earlier name.
            earlier_names = dropped
            if addition.rivals is not None:
                earlier_names = dropped.intersection(addition.rivals)
            if not earlier_names:
                found.append(addition)
        return found

    def _add(self, name: str, fields: dict[str, Any], addition: _Addition) -> None:
        """Give the plain data of an object a field with its default.  A pydantic model lists it as not set."""
        default = codec.decode(addition.default)
        if [*fields] == [EXTRA]:  # The form of a plain class.
            fields[EXTRA][addition.field] = default
            return
        fields[addition.field] = default
        if self._classes[name].is_model:
            unset = fields.get(UNSET, {}).get("~tuple", [])
            fields[UNSET] = {"~tuple": sorted([*unset, addition.field])}


def _size(addition: _Addition) -> int:
    return _ADDITION_BYTES + len(addition.default) + sum(map(len, addition.rivals or ()))
