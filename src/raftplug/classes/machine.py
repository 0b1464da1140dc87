"""The state machine that a replica drives for a `Replicated` object."""

from __future__ import annotations

import logging
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from copy import copy
from functools import cached_property, partial
from hashlib import blake2b
from itertools import chain
from pathlib import Path
from typing import Any, Final, Self
from zlib import crc32

from raftplug import codec
from raftplug._base.protocol import SUPPORTED
from raftplug._machine.adapters import Adapter, MigrationFailed
from raftplug._machine.apply_context import ApplyContext
from raftplug._machine.failures import stops
from raftplug._machine.state_machine import Snapshot, Wait
from raftplug._util.foreign import described, short, type_name
from raftplug._util.libraries import is_application
from raftplug.classes import calls, legacy
from raftplug.classes.definition import MIGRATE
from raftplug.classes.evolution.other_classes import differs_in_other_classes_only
from raftplug.classes.evolution.shapes import ClassShape
from raftplug.classes.execution import ALL, Executor, bound_method
from raftplug.classes.ledger import description
from raftplug.classes.ledger.ledger import OTHER
from raftplug.classes.retries import Resolution
from raftplug.classes.store import Frames, Store
from raftplug.classes.tracking.current import here
from raftplug.classes.tracking.nested import timer_arguments
from raftplug.errors import InvalidArgument
from raftplug.gauges import Gauge
from raftplug.problems import Problem
from raftplug.typed.types import Types

_logger = logging.getLogger("raftplug.machine")
_TIMERS_AT_ONCE: Final = 1_000
_LARGEST_SHAPE: Final = 1 << 20


class ReplicatedMachine(Executor, Adapter):
    """Executes calls, timers and migrations, each atomically.

    Its version is that of the class plus one.  So a group applies at version 1 as long as a member runs the class
    without the base class, and a state that such members made keeps their rules until then.

    Attributes:
        is_attached: whether a replica drives it; else the module `local` does.
        local: the last entry of that module.
    """

    _shape: ClassShape | None = None  # That of the present upgrade.
    _had_earlier_rules = False  # Whether this process has seen the group before it had a `FieldHistory`.

    @classmethod
    def around(cls, kind: type, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Self:
        """Make an instance of a `Replicated` class, and return its adapter."""
        subject: Any = object.__new__(kind)
        machine = cls.of(subject)
        object.__setattr__(subject, "_raftplug_machine", machine)
        machine.start(lambda: subject.__init__(*args, **kwargs))
        return machine

    def start(self, initialize: Callable[[], None]) -> None:
        """Make the initial state."""
        self.is_attached = False
        self.nesting = legacy.Nesting(partial(legacy.new_state, self.subject, initialize))
        self.state = self.nesting.state
        self.state.admit = self._admit
        self._quota, self._topic, self._holds_messages = 0, ALL, False
        self.version = self.state.definition.version + 1
        self.store = Store()
        self.ledger = legacy.new_ledger(self.store, self._count)
        self.local: ApplyContext | None = None
        self._last_shape: tuple[int, ClassShape | None] = 0, None  # With the index of its entry.
        self._bare = None

    @property
    def types(self) -> Types:
        return self.state.types

    def attach(self) -> None:
        self.is_attached = True
        self._measure()

    def detach(self, at: ApplyContext) -> None:
        """Go on without a replica, from the time of this entry."""
        self.is_attached, self.local = False, at

    def _count(self, change: bytes) -> None:
        """Add a change outside the object to the checksums."""
        self.state.count(crc32(change))

    def _measure(self) -> None:
        if not self._bare and here.key is None:
            self.state.measured()

    @contextmanager
    def _numbered(self, at: ApplyContext) -> Iterator[ApplyContext]:
        """For an upgrade: the entry, with the next serial number as its own."""
        own = copy(at)
        own.epoch += self.ledger.next_serial(at) - at.serial
        yield own
        if self.state.rules.has_serials and self.state.definition.migrates:
            self.ledger.spend_serial(at)

    def _leave_untracked(self) -> None:
        self._bare = legacy.BareState(self.state)

    def _wait(self, request: Any) -> Any:
        match request:
            case {"raftplug.version": int(version)}:
                return self.state.version >= version or Wait(*self._topics(), answer=False)
            case {"raftplug.wait": [call, None | bytes() as seen]}:
                answer = self._ask(call)
                if seen is None:
                    return answer if self.types.decode(answer) else Wait(*self._topics(), answer=answer)
                digest = blake2b(codec.encode(answer), digest_size=16).digest()
                return Wait(*self._topics()) if digest == seen else [digest, answer]
            case {calls.TIMER_ARGUMENTS: str(id)}:
                return self._timer_arguments(id)
        return OTHER

    def _timer_arguments(self, id: str) -> Any:
        """Return the arguments of a failed timer of the present object as plain data; None if it is not kept."""
        failure = self.ledger.failed_timers.get(id)
        if failure is None or failure.key != (here.key or "") or not self.state.timers.has_failed(failure.timer):
            return None
        args, kwargs = timer_arguments(self.state.timers.table[failure.timer])
        return self.state.types.encode([args, kwargs])

    def _timer_failures(self, page: Any) -> list[Any]:
        match page:
            case [str(after), int(limit)] if limit > 0:
                last = self.ledger.failed_timers.last_id if self.state.rules.keeps_failed_timers else None
                return [self.ledger.timer_failures(after, limit), last]
        raise InvalidArgument(f"expected [AFTER, LIMIT] for a page of failed timers, not {short(page)}")

    def _resolve_failed_timers(self, request: Any, at: ApplyContext) -> Any:
        return Resolution(self, request).execute(at)

    def change_object(self, key: str, at: ApplyContext, work: Callable[..., Any], argument: Any) -> int:
        """Call `work(argument, at)` with an object as the state.  Return the bytes that it may have had to load."""
        work(argument, at)
        return 0

    @contextmanager
    def _watching_failed_timers(self) -> Iterator[None]:
        """Update the index of failed timers after a block that replaces the state, and so may remove any of them."""
        failed = self.state.timers.failed()
        yield
        self.state.timers.suspects += failed
        self._forget_removed_timers()

    def _topics(self) -> list[str]:
        return sorted({ALL, self._topic})

    def due(self) -> int | None:
        first = self.state.timers.first()
        return self.ledger.due(None if first is None else first[0])

    def alarm(self) -> int | None:
        """Like `due`, for the timers on the wall clock: µs since 1970."""
        first = self.state.timers.first_alarm() if self.state.rules.has_alarms else None
        return None if first is None else first[0]

    def tick(self, at: ApplyContext) -> None:
        self.ledger.tick(at)
        self._run_timers(at, _TIMERS_AT_ONCE, None)
        self._forget_removed_timers()

    def own_shape(self, most_bytes: int = _LARGEST_SHAPE) -> bytes | None:
        """The content of this code's shape entry, if it can have one; empty if it is too large for the log."""
        if (shape := self.state.shaper.own) is None:
            return None
        entries = description.attached(shape, self._sent_classes).encode(), shape.encode()
        return next((data for data in entries if len(data) <= min(most_bytes, _LARGEST_SHAPE)), b"")

    @cached_property
    def _sent_classes(self) -> bytes:
        """The classes of this code's results and messages, for the `FieldHistory`."""
        own = self.state.shaper.own
        try:
            return b"" if own is None else description.describe(self.state, own)
        except Exception as raised:  # The class still runs, and readers then take their own defaults.
            if stops(raised):
                raise
            _logger.warning("the defaults of %s's classes cannot be logged: %s", type_name(self), described(raised))
            return b""

    def _history_is_behind(self) -> bool:
        """Whether kept outcomes or messages need this code's shape, although the state may not."""
        if not self.state.rules.keeps_defaults:
            self._had_earlier_rules = True
            return False
        if not self.ledger.keeps_values():
            return False
        # An edit that adds a field is logged for the state's sake.  So an empty history can only have missed the
        # edits under earlier rules, and those of exceptions, which no state holds.
        may_have_missed = self._had_earlier_rules or description.has_exception_defaults(self.state.definition.types)
        if self.ledger.history.known() is None and not may_have_missed:
            return False
        return self.ledger.history.lacks(self._sent_classes)

    def _version_and_classes(self) -> tuple[int, dict[str, list[str]]]:
        """Return the version of the class that is in effect, and the fields of its declared classes."""
        return self.state.version, self.state.interface["classes"]

    def lacks_shape(self, has_values: bool = True) -> bool:
        """Whether the state needs this code's shape; without `has_values`, whether its calls do."""
        state = self.state
        if self._bare or not state.rules.has_shapes or (own := state.shaper.own) is None:
            return False
        if not has_values and differs_in_other_classes_only(own, state.interface, state.version, state):
            return False
        if has_values and self._history_is_behind():
            return True
        return not (
            own.is_described_by(state.interface, state.version) if has_values else own.is_outlined_in(state.interface)
        )

    def has_shape(self) -> bool:
        """Whether the group has had a shape."""
        return self.state.has_shape()

    def reshape(self, data: bytes, at: ApplyContext) -> None:
        """Take the shape of an entry; without data, this code's own.

        One that this code cannot hold changes nothing, so the checksums differ and this replica needs other code.
        """
        outside = sys.exception()
        try:
            if (shape := ClassShape.decode(data) if data else self.state.shaper.own) and not self._bare:
                shape, sent_classes = description.detached(shape)
                version, had = self._version_and_classes()
                self._reshape(shape, at)
                if self.state.rules.keeps_defaults and shape.version >= version:
                    self.ledger.note_edit(sent_classes or self._sent_classes, had, shape.version > version, at)
        except Exception as raised:
            if stops(raised, outside):
                raise
            _logger.warning("%s cannot take the shape of entry %d: %s", type_name(self), at.index, described(raised))
        finally:
            self._measure()
        at.touch(ALL)

    def _reshape(self, shape: ClassShape, at: ApplyContext) -> None:
        if shape.version >= self.state.version:
            with self._watching_failed_timers(), self.state.replacing():
                self.state.shaper.reshape(shape, at.time_us, checks=True)
            self.state.count(shape.checksum())
            self._last_shape = at.index, shape

    def upgraded(self, at: ApplyContext) -> None:
        """Raise the state to the group's version, with the shape in this entry, or else with this code's."""
        index, shape = self._last_shape
        self._shape = shape if index == at.index else self.state.shaper.own if self.state.has_shape() else None
        numbered = self._numbered(at) if self.state.version < at.version - 1 else nullcontext(at)
        with numbered as own, self._watching_failed_timers():
            self._upgrade(own)

    def _upgrade(self, at: ApplyContext) -> None:
        """Raise the state to the group's version, through all steps or none.

        Raises:
            MigrationFailed: a step raised, or left a value that cannot be stored.
        """
        state, target, outside = self.state, at.version - 1, sys.exception()
        state.at, state.random, old = at, None, state.version
        try:
            with state.replacing():
                if self._bare:
                    self._bare.leave()
                with state.upgrading(self._shape, at.time_us) if state.version < target else nullcontext():
                    state.enter(at.index * state.rules.has_origins)
                    for old in range(state.version, target):
                        state.version = old + 1
                        if state.definition.migrates:
                            state.atomically(state.migrate, bound_method(self.subject, MIGRATE), old)
            self._bare = None
        except Exception as raised:
            if stops(raised, outside):
                raise
            step = f"from version {old} to {old + 1}" if old else "to the base class"
            raise MigrationFailed(
                f"the migration of {type_name(self)} {step} failed, and changed nothing: {described(raised)} "
                f"(at {_place(raised, type(self.subject).__module__)})"
            ) from raised
        finally:
            self._measure()
        at.touch(self._topic)

    def effects_for(self, is_sealed: bool, protocol: int = SUPPORTED) -> Callable[[], int]:
        """Follow the rules of a group with or without seals at this version, and return its checksum of changes."""
        self.nesting.follow(legacy.rules_of_log(is_sealed, protocol))
        return self.take_changes if is_sealed else self.take_effects

    def take_effects(self) -> int:
        effects, self.state.effects = self.state.effects, 0
        return effects

    def digest(self) -> bytes:
        return b"" if self._bare else b"%d %d" % (self.state.version, self.state.chain)

    def stream_snapshot(self, index: int, term: int) -> Iterator[bytes] | None:
        if self._bare:
            return None
        if (ledger := self.ledger.plain()) is None:
            return self.state.capture()
        return chain(self.store.capture(codec.encode({"ledger": ledger})), self.state.capture())

    def load_snapshot(self, index: int, term: int, pieces: Iterator[bytes]) -> None:
        frames = Frames(pieces)
        head = {} if frames.head is None else codec.decode(frames.head)
        if "objects" in head:
            raise InvalidArgument(f"the state has one object per key: run raftplug.keyed({type_name(self)})")
        with self.store.loading(frames):
            self.state.load(frames.rest())
            self._bare = None
        self.ledger = legacy.new_ledger(self.store, self._count, head.get("ledger"))
        self._measure()

    def state_sizes(self) -> Any:
        counted = {"state": self._used(), "history": self.ledger.backlog.size} if self.state.size else {}
        return {**counted, **getattr(self.subject, "state_sizes", dict)()}

    def state_problems(self) -> Iterator[Problem]:
        return self.ledger.problems()

    def state_gauges(self) -> Iterator[Gauge]:
        yield from self.ledger.gauges()
        yield from getattr(self.subject, "state_gauges", tuple)()

    def create_snapshot(self, index: int, term: int) -> Snapshot:
        assert self._bare  # Any other state is streamed.
        return self._bare.snapshot(index, term)

    def set_snapshot(self, snapshot: Snapshot) -> None:
        self._bare = legacy.BareState(self.state, snapshot)


def _place(raised: Exception, module: str) -> str:
    """The innermost line of the user's code in the traceback of a migration."""
    place = "the end of the step"
    for frame, line in traceback.walk_tb(raised.__traceback__):
        if frame.f_globals.get("__name__") == module or is_application(frame.f_globals):
            place = f"{Path(frame.f_code.co_filename).name}:{line} in {frame.f_code.co_name}"
    return place
