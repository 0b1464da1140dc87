"""Stored values in a form that needs none of the user's classes, and the two decoders that make them.

A *value* is None, a bool, a number, a str, bytes, a list of values, or an instance of a class in this module.  A list
stands for any sequence or set.  As in the state, containers may be shared and may form cycles.

`BodyDecoder` reads the format of snapshots (classes/snapshots.py), and `from_plain` that of messages (typed/types.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, NamedTuple

import msgpack

from raftplug import codec
from raftplug._util.foreign import SECRET
from raftplug.classes.snapshots import NEW, PARSED, SEEN
from raftplug.classes.tracking.containers import TRACKED
from raftplug.errors import MalformedMessage
from raftplug.typed.scalars import READERS

_IS_MAPPING: Final = tuple(issubclass(kind, dict) for kind in TRACKED)  # A snapshot names a container by its position.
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
    """A dict of any kind.  It is no Python dict, because keys that differ in the state may be equal here."""

    items: list[tuple[Any, Any]]


@dataclass(slots=True, eq=False)
class Instance:
    """An instance of a declared class, with its fields as `Shape.read` names them."""

    class_name: str
    fields: dict[str, Any]


class Body(NamedTuple):
    """One decoded object.

    Attributes:
        subject: the user's object; its fields are the attributes.
        timers: the table of timers (see classes/timers.py).
        instances: those of declared classes that it holds, at any depth.
    """

    subject: Instance
    timers: Pairs
    instances: list[Instance]


class BodyDecoder:
    """Decodes one body after another, from a stream of bytes or from the rows of keyed objects.

    Args:
        pieces: the stream.

    Attributes:
        aliases: by Enum, the member for which each alias stands.  A row keeps a member's old name until it is written.
    """

    def __init__(self, pieces: Iterable[bytes] = ()) -> None:
        self._pieces: Iterator[bytes] = iter(pieces)
        self.aliases: dict[str, dict[str, str]] = {}
        self._unread = memoryview(b"")
        self._table: list[Any] = []  # The mutable objects of the present body, by number.
        self._instances: list[Instance] = []
        self._values = msgpack.Unpacker(
            self, object_hook=self._value, strict_map_key=False, read_size=_READ_BYTES, max_buffer_size=0
        )

    def read(self, count: int) -> bytes:
        """Return up to so many of the next bytes.  The unpacker reads this object like a file."""
        while not self._unread:
            piece = next(self._pieces, None)
            if piece is None:
                return b""
            self._unread = memoryview(piece)
        data = self._unread[:count]
        self._unread = self._unread[count:]
        return bytes(data)

    def header(self) -> dict[str, Any]:
        """Decode the header with which the snapshot of a single instance begins.  Return {} if there is none."""
        try:
            header = codec.decode(self._values.unpack())
        except (TypeError, ValueError, LookupError, msgpack.OutOfData, MalformedMessage):
            return {}
        return header if isinstance(header, dict) else {}

    def decode(self, body: bytes) -> Body:
        """Decode a body that is given whole."""
        self._unread = memoryview(body)
        return self.next_body()

    def next_body(self) -> Body:
        """Decode the body that follows in the stream."""
        subject = Instance("", {})
        timers = Pairs([])
        # Object 0 is the user's object, and object 1 the dict of its attributes.  Here they are the same.
        self._table = [subject, subject, timers]
        self._instances = []
        for target in islice(self._table, 1, None):  # The table grows meanwhile.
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
        """Return what a map in the snapshot stands for.  The unpacker calls this for each map."""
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
        return Pairs(list(form.items()))  # Release 0.3.0 wrote an untracked dict as a map.

    def _member(self, form: list[Any]) -> Any:
        """Return the name of an Enum's member; for a flag, or a member without a name, its value."""
        match form:
            case [class_name, str(name)] if class_name in self.aliases:
                return self.aliases[class_name].get(name, name)
        return form[-1]

    def _new_object(self, kind: str | int) -> Any:
        """Add an empty object to the table.  `kind` is the name of a class, or the number of a container."""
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
        """Return an immutable object, given its stored form, or else the names and the values of its fields."""
        if class_name == PARSED:
            return parts[0]
        if len(parts) == 1:
            return from_plain(codec.decode(parts[0]))
        names, values, *_identity = parts
        made = Instance(class_name, dict(zip(names, values, strict=True)))
        self._instances.append(made)
        return made


def from_plain(plain: Any) -> Any:
    """Return the value for plain data that `Types.encode` has made."""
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
