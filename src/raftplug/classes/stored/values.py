"""A generic representation of stored values that needs none of the user's classes, and two decoders that produce it.

A *value* is None, a bool, a number, a str, bytes, a list of values, or an instance of a class in this module.  Every
sequence or set is represented as a list.  As in the state, containers may be shared and may form cycles.

`BodyDecoder` reads the snapshot format (classes/snapshots.py), and `from_plain` the message format (typed/types.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, NamedTuple

import msgpack

from raftplug import codec
from raftplug.classes.snapshots import NEW, PARSED, SEEN
from raftplug.classes.tracking.containers import TRACKED
from raftplug.errors import MalformedMessage
from raftplug.inspection.foreign import SECRET
from raftplug.typed.scalars import READERS

# A snapshot identifies each container type by its index in `TRACKED`.
_IS_MAPPING: Final = tuple(issubclass(kind, dict) for kind in TRACKED)
_READ_BYTES: Final = 64 << 10


@dataclass(slots=True, eq=False)
class Scalar:
    """A Decimal, a UUID, a date, a time or a large integer: its tag and its plain form (see typed/scalars.py)."""

    tag: str
    plain: Any


@dataclass(slots=True, eq=False)
class Secret:
    """A value whose class is declared as secret, such as pydantic's `SecretStr`."""

    value: Any


@dataclass(slots=True, eq=False)
class Pairs:
    """Any kind of dict, as (key, value) pairs.  A real dict would not do: distinct keys may decode to equal values."""

    items: list[tuple[Any, Any]]


@dataclass(slots=True, eq=False)
class Instance:
    """An instance of a declared class.  The field names are those that `Shape.read` returns."""

    class_name: str
    fields: dict[str, Any]


class Body(NamedTuple):
    """One decoded object.

    Attributes:
        subject: the user's object, with its attributes as `fields`.
        timers: the timer table (see classes/timers.py).
        instances: all instances of declared classes that the object contains, at any depth.
    """

    subject: Instance
    timers: Pairs
    instances: list[Instance]


class BodyDecoder:
    """Decodes stored objects one by one, from a snapshot or rows.  An object's body is its attributes and timers.

    Args:
        pieces: the byte stream, in chunks.

    Attributes:
        aliases: for each Enum class, maps aliases to member names.  A row keeps a renamed member's old name until the
            row is rewritten.
    """

    def __init__(self, pieces: Iterable[bytes] = ()) -> None:
        self._pieces: Iterator[bytes] = iter(pieces)
        self.aliases: dict[str, dict[str, str]] = {}
        self._unread = memoryview(b"")
        # The current body's mutable objects, in order of first occurrence.  The encoding refers to them by index.
        self._table: list[Any] = []
        self._instances: list[Instance] = []
        self._values = msgpack.Unpacker(
            self, object_hook=self._value, strict_map_key=False, read_size=_READ_BYTES, max_buffer_size=0
        )

    def read(self, count: int) -> bytes:
        """Return up to `count` bytes from the stream.  The msgpack unpacker uses this object as a file."""
        while not self._unread:
            piece = next(self._pieces, None)
            if piece is None:
                return b""
            self._unread = memoryview(piece)
        data = self._unread[:count]
        self._unread = self._unread[count:]
        return bytes(data)

    def header(self) -> dict[str, Any]:
        """Decode the header that precedes the object in a snapshot of just one object.  Return {} if there is none."""
        try:
            header = codec.decode(self._values.unpack())
        except (TypeError, ValueError, LookupError, msgpack.OutOfData, MalformedMessage):
            return {}
        return header if isinstance(header, dict) else {}

    def decode(self, body: bytes) -> Body:
        """Decode one complete body from `body` instead of from the stream."""
        self._unread = memoryview(body)
        return self.next_body()

    def next_body(self) -> Body:
        """Decode the next body in the stream."""
        subject = Instance("", {})
        timers = Pairs([])
        # The encoding numbers all mutable objects, and lists their contents in that order.  Number 0 is the user's
        # object, 1 is its attribute dict, and 2 is its timers.  Here, `subject` stands for both 0 and 1.
        self._table = [subject, subject, timers]
        self._instances = []
        for target in islice(self._table, 1, None):  # The table grows during the loop.
            count = self._values.unpack()
            values = list(islice(self._values, count))
            if len(values) < count:
                raise MalformedMessage("the snapshot ends within an object")
            if type(target) is list:
                target += values
            elif type(target) is Pairs:
                target.items += zip(values[::2], values[1::2], strict=True)
            else:
                target.fields.update(zip(values[::2], values[1::2], strict=True))
        return Body(subject, timers, self._instances)

    def _value(self, form: dict[Any, Any]) -> Any:
        """Return the value that a msgpack map in the snapshot represents.  The unpacker calls this for each map."""
        if len(form) == 1:
            ((marker, content),) = form.items()
            if marker == NEW:
                return self._new_object(content[0])
            if marker == SEEN:
                return self._table[content]
            if marker in READERS:
                return Scalar(marker, content)
            if marker in ("~tuple", "~frozenset"):
                return content
            if marker == "~enum":
                return self._member(content)
            if marker == "~object":
                return self._frozen_object(*content)
        # Any other map is an ordinary dict.  Release 0.3.0 wrote a dict that way if its changes were not tracked.
        return Pairs(list(form.items()))

    def _member(self, form: list[Any]) -> Any:
        """Decode a stored Enum member to its name, or to its value if it is a flag or has no name.

        If the member has been renamed since it was stored, return its current name.
        """
        match form:
            case [class_name, str(name)] if class_name in self.aliases:
                return self.aliases[class_name].get(name, name)
        return form[-1]

    def _new_object(self, kind: str | int) -> Any:
        """Create an empty instance, dict or list, and append it to `_table`, from where `next_body` fills it in later.

        `kind` is a class name, or else the index of a container type in `TRACKED`.
        """
        made: Any
        if isinstance(kind, str):
            made = Instance(kind, {})
            self._instances.append(made)
        elif _IS_MAPPING[kind]:
            made = Pairs([])
        else:
            made = []
        self._table.append(made)
        return made

    def _frozen_object(self, class_name: str, *parts: Any) -> Any:
        """Decode an immutable instance of the class `class_name`.

        `parts` is a single encoded value if the class has a custom stored form.  Otherwise, it starts with a list of
        the field names and a list of their values.
        """
        if class_name == PARSED:
            return parts[0]
        if len(parts) == 1:
            return from_plain(codec.decode(parts[0]))
        names, values, *_identity = parts
        made = Instance(class_name, dict(zip(names, values, strict=True)))
        self._instances.append(made)
        return made


def from_plain(plain: Any) -> Any:
    """Convert a value in the message format of `Types.encode` to generic containers such as `Pairs` and `Instance`."""
    if type(plain) is list:
        return [from_plain(item) for item in plain]
    if type(plain) is not dict:
        return plain
    match list(plain.items()):
        case [(tag, content)] if tag in READERS:
            return Scalar(tag, content)
        case [("~tuple" | "~set" | "~frozenset", list(items)) | ("~deque", [_, list(items)])]:
            return from_plain(items)
        case [("~dict" | "~counter" | "~ordereddict", list(pairs)) | ("~defaultdict", [_, list(pairs)])]:
            return _pairs_from_plain(pairs)
        case [("~enum", [_, member])]:
            return member
        case [("~object", [class_name, dict(fields)])]:
            if SECRET in fields:
                return Secret(from_plain(fields[SECRET]))
            return Instance(class_name, {name: from_plain(value) for name, value in fields.items()})
    return _pairs_from_plain(plain.items())


def _pairs_from_plain(pairs: Iterable[Any]) -> Pairs:
    return Pairs([(from_plain(key), from_plain(value)) for key, value in pairs])
