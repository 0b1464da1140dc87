"""Two versions of a `Replicated` class, and `Driven`, which runs a class's state machine without a replica."""

import enum
from dataclasses import dataclass

import raftplug
from raftplug import logged
from raftplug.machine.adapters import attached
from raftplug.machine.apply_context import ApplyContext, Tick
from raftplug.machine.failures import stops_call


class Size(enum.Enum):
    SMALL, LARGE = 1, 2


@dataclass
class Line:
    count: int
    size: Size = Size.SMALL


@dataclass
class Empty(Exception):
    owner: str


class Cart(raftplug.Replicated):
    def __init__(self):
        self.lines, self.last, self.note, self.timer, self.ids = {}, None, "", None, []

    @raftplug.replicated
    def add(self, name: str, count: int = 1) -> int:
        self.last = self.lines.setdefault(name, Line(0))
        self.last.count += count
        if self.last.count < 0:
            raise ValueError("below zero")
        return self.last.count

    @raftplug.replicated
    def annotate(self, text: str, times: int = 1) -> None:
        self.lines.pop("tea", None)
        self.note = text * times

    @raftplug.replicated
    def checkout(self):
        id = logged.emit(self.lines)
        if not self.lines:
            raise Empty(logged.key())
        self.lines = {}
        self.ids.append(logged.uuid4())
        return id

    @raftplug.replicated
    def checkout_in(self, seconds: int) -> None:
        logged.cancel(self.timer)
        self.timer = logged.call_later(seconds, self.checkout)

    @raftplug.replicated
    def close(self, seconds: int = 0) -> None:
        if seconds:
            logged.call_later(seconds, self.close)
        else:
            logged.delete()
            self.checkout()

    def count(self, name: str) -> int:
        return self.lines[name].count if name in self.lines else 0

    def whole(self):
        return {"key": logged.key(), **vars(self)}


class Cart2(Cart):
    version = 2

    def __init__(self):
        super().__init__()
        self.total = self.mark = None

    def migrate(self, old_version):
        if self.note == "bad":
            raise ValueError("a bad note")
        self.total, self.mark = sum(each.count for each in self.lines.values()), logged.uuid4()


class Driven:
    """Runs the state machine of keyed objects in `directory`, or of a single instance if that is None.

    With `logs_schemas` it acts as the leader of a group with protocol 4, which logs the class's schema after a start.
    """

    def __init__(self, kind, directory=None, logs_schemas=True, **options):
        self.logs_schemas = logs_schemas
        self.directory, self.options, self.at = directory, options, ApplyContext()
        self.at.set_tick(Tick(0, 10**15, b"12345678", kind.version + 1))
        self.machine = self.make(kind)
        self.lead()

    def lead(self):
        if self.logs_schemas and self.machine.lacks_schema():
            self.apply_schema(self.machine.own_schema())

    def apply_schema(self, shape):
        self.machine.apply_schema(shape, self.at)
        self.at.take_touched()

    def make(self, kind):
        if self.directory:
            self.directory.mkdir(exist_ok=True)
        machine = attached(raftplug.keyed(kind)(self.directory, self.options) if self.directory else kind())
        machine.effects_for(True)
        return machine

    def addressed(self, key, call):
        return {"key": key, "call": call} if self.directory else call

    def apply(self, transition):
        self.at.index += 1
        return self.machine.apply_at(transition, self.at)

    def call(self, key, *call):
        return self.apply(self.addressed(key, [*call]))

    def read(self, key, *call):
        return self.machine.types.decode(self.machine.query(self.addressed(key, [*call])))

    def outcome(self, method, *arguments):
        try:
            return getattr(self, method)(*arguments)
        except Exception as raised:
            if stops_call(raised):
                raise
            return type(raised).__name__, str(raised)

    def sleep(self, seconds):
        end = self.at.time_us + round(seconds * 1e6)
        while (due := self.machine.due()) is not None and due <= end:
            self.at.index, self.at.time_us = self.at.index + 1, max(due, self.at.time_us)
            self.machine.tick(self.at)
        self.at.time_us = end

    def snapshot(self):
        return list(self.machine.stream_snapshot(self.at.index, 1))

    def fill_disk(self):
        """Stop the file from growing, and have each change written to it immediately."""
        self.machine.store.run("PRAGMA max_page_count = 1")
        self.machine.store._most_bytes = 0

    def restart(self, kind=None, pieces=None):
        pieces = self.snapshot() if pieces is None else pieces
        self.machine.store.close()
        self.machine = self.make(kind or type(self.machine.subject))
        self.machine.load_snapshot(self.at.index, 1, iter(pieces))
        self.lead()

    def upgrade(self):
        self.at.index, self.at.version = self.at.index + 1, self.machine.version
        self.machine.upgraded(self.at)
