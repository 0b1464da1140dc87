"""Value classes, and helpers that drive a `Replicated` object without a cluster."""

import enum
from collections import defaultdict, deque
from dataclasses import dataclass, field, is_dataclass
from decimal import Decimal
from typing import NamedTuple

import pydantic

from raftplug import codec
from raftplug.base.constants import FAILED, TICK, TRANSITION
from raftplug.machine.adapters import driven
from raftplug.machine.apply_context import Tick
from raftplug.testing.kits.replica import TERM, Replica


class Color(enum.Enum):
    RED = enum.auto()
    BLUE = enum.auto()


class Right(enum.Flag):
    READ = 1
    WRITE = 2


@dataclass
class Item:
    name: str
    price: Decimal = Decimal(0)
    parts: list = field(default_factory=list)


@dataclass(slots=True)
class Slotted:
    count: int = 0
    parts: list = field(default_factory=list)


@dataclass(frozen=True)
class Point:
    x: int
    y: object = 0


class Pair(NamedTuple):
    left: object
    right: object = None


class Model(pydantic.BaseModel, extra="allow", validate_assignment=True):
    count: int = 0
    parts: list = []
    _note: str = "none"


class Plain:
    def __init__(self, parts):
        self.parts = parts


CLASSES = (Color, Right, Item, Slotted, Point, Pair, Model, Plain)


def graph(value, seen=None):
    """Return a comparable form of a value, which shows its classes, its order, and which mutable parts are shared."""
    seen = {} if seen is None else seen
    name = value.__class__.__name__
    if isinstance(value, set | frozenset):
        return name, sorted(map(repr, value))
    if isinstance(value, tuple):
        return name, [graph(each, seen) for each in value]
    if isinstance(value, Point):
        return name, value.x, graph(value.y, seen)
    if not (isinstance(value, list | dict | deque | Model | Plain) or is_dataclass(value)):
        return name, repr(value)
    if id(value) in seen:
        return seen[id(value)][0]
    seen[id(value)] = len(seen), value
    if isinstance(value, list | deque):
        return name, getattr(value, "maxlen", None), [graph(each, seen) for each in value]
    if isinstance(value, dict):
        factory = getattr(value.default_factory, "__name__", None) if isinstance(value, defaultdict) else None
        return name, factory, [(graph(key, seen), graph(each, seen)) for key, each in value.items()]
    if isinstance(value, Model):
        fields = {**vars(value), **value.model_extra, "note": value._note, "set": value.model_fields_set}
    else:
        fields = {"count": value.count, "parts": value.parts} if isinstance(value, Slotted) else vars(value)
    return name, [(key, graph(each, seen)) for key, each in fields.items()]


def snapshot_of(subject):
    return b"".join(driven(subject).stream_snapshot(1, 1))


def restored(kind, data):
    subject = kind()
    driven(subject).load_snapshot(1, 1, iter([data[at : at + 7] for at in range(0, len(data), 7)]))
    return subject


class Member(Replica):
    """One replica of a class, whose log the test writes."""

    def __init__(self, kind, snapshot_from=None):
        super().__init__(kind)
        self.subject = self.machine.subject
        if snapshot_from is not None:
            self.load(snapshot_from.applier.applied, b"".join(snapshot_from.snapshot()))

    def pass_time(self, seconds=0, version=2):
        """Apply a tick at `seconds`.  `version` is the group's version, which is the class's version plus one."""
        self.apply([(TICK, TERM, Tick(1 + seconds * 10**6, 10**15 + seconds * 10**6, b"12345678", version).encode())])

    def call(self, *request):
        ((code, value),) = self.apply([(TRANSITION, TERM, codec.encode(self.plain(request)))])
        return value[0] if code == FAILED else value

    def plain(self, request):
        is_tracked = self.applier.abilities.tracks
        return self.machine.state.definition.types.encode(list(request)) if is_tracked else list(request)

    def read(self, *request):
        return self.ask(codec.encode(list(request)))[1]
