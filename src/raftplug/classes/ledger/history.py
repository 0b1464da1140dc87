"""When new code adds a field to a class, fills in its default in previously stored call results and outbox messages.

There can be too many cached outcomes and outbox messages to rewrite on each code change.  Instead, the group records
the default that each field had when it was added, and inserts that default into older values on delivery.  Changing the
default later therefore does not affect stored values.  The defaults come from the log, so all replicas deliver the same
values, even if they run different code.

Values are plain data, in which an instance of a declared class is {"~object": [class name, fields]}.  Field keys that
start with "~" are bookkeeping, such as EXTRA (undeclared attributes) and UNSET (fields never set).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftplug import codec
from raftplug.base.constants import LARGEST_RESULT
from raftplug.errors import _FAILED_CALL, InvalidTransition
from raftplug.typed.shapes import EXTRA, UNSET

ALIAS_PREFIX: Final = "~"
"""In a class description, prefixes the `__name__` of an exception that is declared under a different name."""
_MAX_DEFAULT_BYTES: Final = 2 << 20  # Twice the maximum schema size.  Above this, the oldest additions are evicted.
_ADDITION_BYTES: Final = 64  # Overhead charged per addition, on top of its default and the names in `rivals`.
_LARGEST_VALUE: Final = LARGEST_RESULT - (8 << 10)  # Leaves space for a message's id and key.


class SentClass(NamedTuple):
    """A declared class as it appears in results, exceptions and messages.

    Attributes:
        names: its field names, or the member names of an Enum.
        defaults: maps field names to defaults, as encoded plain data.  Omits defaults that vary between instances.
        is_model: whether it is a pydantic model, whose instances list their unset fields.
    """

    names: list[str]
    defaults: dict[str, bytes]
    is_model: bool


class Position(NamedTuple):
    """A point in the log: an entry's serial number, and the next outbox message number at that entry."""

    serial: int
    message: int


class _Addition(NamedTuple):
    """A field that was added by a code change and has a default.

    Attributes:
        field, default: its name, and its default as encoded plain data.
        rivals: the earlier fields that may have been renamed to this field; None if the earlier fields are unknown.
        serial, message: the `Position` of the code change.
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
    """The fields that code changes have added to one group's classes.

    The history is empty unless a code change was logged while the group had cached outcomes or outbox messages.

    Args:
        plain: the state to restore, as returned by `plain()`.
    """

    _description: bytes  # The class description from the latest code change; empty if none is recorded.
    _classes: dict[str, SentClass]  # `_description`, decoded.
    _additions: list[tuple[str, _Addition]]  # (class name, addition), in log order.
    _by_class: dict[str, dict[str, list[_Addition]]]  # Additions by class and field, for fields that still exist.

    def __init__(self, plain: Sequence[Any] | None = None) -> None:
        self.clear()
        if plain:
            description, additions = plain
            self._description = description
            self._classes = _decoded(description)
            self._additions = [(name, _Addition(*parts)) for name, parts in additions]
            self._index()

    def clear(self) -> None:
        """Forget all recorded code changes."""
        self._description = b""
        self._classes = {}
        self._additions = []
        self._by_class = {}

    def plain(self) -> list[Any] | None:
        """Return the history as lists of built-in values, to be stored in a snapshot; None if it is empty."""
        if not self._description:
            return None
        return [self._description, [[name, [*addition]] for name, addition in self._additions]]

    def known(self) -> dict[str, list[str]] | None:
        """Map each class's name to its field names (for an Enum, its member names) as of the latest code change.

        Return None if no code change is recorded.
        """
        if not self._description:
            return None
        return {name: sent.names for name, sent in self._classes.items()}

    def lacks(self, description: bytes) -> bool:
        """Return whether `description`, the encoded fields and defaults of all classes, is not the last recorded."""
        return _decoded(description) != self._classes

    def record(self, description: bytes, had: Mapping[str, list[str]], is_new_version: bool, at: Position) -> None:
        """Record a code change: remember each new field's default, so that it can be filled into older values.

        Args:
            description: the new code's classes, with their fields and defaults, as encoded by `description.describe`.
            had: each class's fields before the change, as far as the state knows them.
            is_new_version: whether the change raises the class version.  If so, `migrate` may move any field's value to
                a new field.
            at: the position of the change in the log.
        """
        classes = _decoded(description)
        for name, sent in classes.items():
            recorded = self._classes[name].names if name in self._classes else []
            before = recorded or had.get(name)
            for field, default in sent.defaults.items():
                is_recorded = field in recorded and field in self._by_class.get(name, ())
                if is_recorded:
                    continue  # The field keeps the default it was added with.
                # `rivals` lists the old fields that may have been renamed to this field.  They are known only if this
                # code change is the one that adds the field.
                rivals = None
                if before and field not in before:
                    # Without a migration, only a field that this change removes can have been renamed.
                    rivals = sorted(old for old in before if is_new_version or old not in sent.names)
                self._additions.append((name, _Addition(field, default, rivals, *at)))
        self._description = description
        self._classes = classes
        self._forget_oldest()
        self._index()

    def _forget_oldest(self) -> None:
        """Forget the oldest added fields until the others fit the size limit, since every snapshot includes them."""
        size = sum(_size(addition) for _, addition in self._additions)
        while size > _MAX_DEFAULT_BYTES:
            _, oldest = self._additions.pop(0)
            size -= _size(oldest)

    def _index(self) -> None:
        self._by_class = {}
        for name, addition in self._additions:
            if name in self._classes and addition.field in self._classes[name].names:
                self._by_class.setdefault(name, {}).setdefault(addition.field, []).append(addition)

    def result(self, data: bytes, serial: int) -> Any:
        """Decode a call's cached result, and fill in the defaults of fields that were added since then.

        `serial` is the serial number (log position) of the entry that cached the result.
        """
        if self._by_class:
            data = self._completed(data, lambda addition: serial < addition.serial)
        return codec.decode(data)

    def exception_fields(self, kind: str, declared_name: str | None, fields: Any, serial: int) -> Any:
        """Return a cached exception's `fields`, plus the defaults of any fields that were added since it was cached.

        Args:
            kind: the exception class's `__name__`, which other classes may share.
            declared_name: the unique name under which the state machine declares that class.  It is empty if the class
                was not declared, and None if the exception was cached before protocol version 5.
            fields: the exception's cached fields.
            serial: the serial number (log position) of the entry that cached the exception.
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
        """Return `data`, the encoded body of outbox message `number`, with defaults for fields added since then."""
        if not self._by_class:
            return data
        return self._completed(data, lambda addition: number < addition.message)

    def _completed(self, data: bytes, is_later: Callable[[_Addition], bool]) -> bytes:
        """Return the encoded value `data` with defaults filled in for its objects' missing fields.

        `is_later` returns whether a field was added after the value was stored.  If the defaults would make the value
        too large or too deeply nested to deliver, return `data` unchanged.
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
        """Return the added fields whose defaults should be filled into a stored instance of the class `name`.

        `fields` is what the instance has stored.  `is_later` returns whether a field was added after that.
        """
        if name not in self._by_class:
            return []
        extra = fields.get(EXTRA) or {}
        # An ordinary class, without declared fields, stores all of its attributes in a dict under the key EXTRA.
        stored = [field for field in fields if not str(field).startswith("~")] or [*extra]
        # Find the stored fields that the class no longer has.  Any exception can have "args" and `_FAILED_CALL`, so
        # those two do not count.
        dropped = {*stored}.difference(self._classes[name].names, ["args", _FAILED_CALL])
        found = []
        for field, additions in self._by_class[name].items():
            if field in fields or field in extra:
                continue
            # A field can be added twice: before and after a rollback of the code.  Use the default from the first
            # addition after the value was stored.  If there is none, use the last addition.  (A value that is newer
            # than the addition can still lack the field, until the class version with that field takes effect.)
            addition = next(filter(is_later, additions), additions[-1])
            # If the instance has a dropped field, this field may be that one renamed.  Then skip it: its default must
            # not mask the value stored under the old name.  `rivals`, if known, lists the possible old names.
            earlier_names = dropped
            if addition.rivals is not None:
                earlier_names = dropped.intersection(addition.rivals)
            if not earlier_names:
                found.append(addition)
        return found

    def _add(self, name: str, fields: dict[str, Any], addition: _Addition) -> None:
        """Insert an added field and its default into `fields`, the stored form of an instance of the class `name`.

        A pydantic model also stores which of its fields were never set, so add the field to that list too.
        """
        default = codec.decode(addition.default)
        if [*fields] == [EXTRA]:  # An ordinary class keeps all of its attributes under this one key.
            fields[EXTRA][addition.field] = default
            return
        fields[addition.field] = default
        if self._classes[name].is_model:
            unset = fields.get(UNSET, {}).get("~tuple", [])
            fields[UNSET] = {"~tuple": sorted([*unset, addition.field])}


def _size(addition: _Addition) -> int:
    return _ADDITION_BYTES + len(addition.default) + sum(map(len, addition.rivals or ()))
