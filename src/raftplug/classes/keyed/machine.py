"""`keyed`: the state machine that runs one `Replicated` object per key."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import astuple, dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

from raftplug import codec
from raftplug._base.protocol import SUPPORTED
from raftplug._compat.class_rules import rules_of_log
from raftplug._machine.adapters import MigrationFailed
from raftplug._machine.apply_context import ApplyContext, Tick
from raftplug._machine.fingerprint import code_of
from raftplug._machine.state_machine import Snapshot
from raftplug._util.foreign import short, type_name
from raftplug.arguments import whole
from raftplug.classes import calls, changes
from raftplug.classes.base import Replicated
from raftplug.classes.evolution.other_classes import differs_in_other_classes_only
from raftplug.classes.evolution.parameters import PARAMETERS
from raftplug.classes.evolution.shapes import ClassShape, interface_at
from raftplug.classes.execution import ALL
from raftplug.classes.keyed.cache import Cache
from raftplug.classes.keyed.edit_check import EditCheck, record_kinds
from raftplug.classes.keyed.editions import Editions
from raftplug.classes.keyed.execution import PREFIX, KeyedExecutor
from raftplug.classes.keyed.migration_steps import MigrationSteps
from raftplug.classes.keyed.patches import PATCH, Patches
from raftplug.classes.keyed.steps import Step, Steps
from raftplug.classes.keyed.transactions import Transaction
from raftplug.classes.ledger.ledger import Ledger
from raftplug.classes.machine import ReplicatedMachine
from raftplug.classes.rules import PRESENT
from raftplug.classes.store import FILE, Frames, Store, Table, opening
from raftplug.classes.tracking.current import here
from raftplug.errors import InvalidArgument
from raftplug.gauges import Gauge
from raftplug.problems import Problem

_OPTIONS: Final = {"cache_objects": 10_000, "cache_bytes": 16 << 20}
_TIMERS_AT_ONCE: Final = 250
_READ_AT_ONCE: Final = 50
_SWEPT_AT_ONCE: Final = 50
_BYTES_AT_ONCE: Final = 256 << 10
_SWEEP_PAUSE_US: Final = 100_000
_SWEEP_AGAIN_US: Final = 60_000_000
_RETRY_US: Final = 5_000_000
_FREE_BYTES: Final = 64 << 20


@dataclass(slots=True)
class _Group:
    """The state of a group beside its rows.

    Attributes:
        version: that of the class which is in effect.
        code: the id of the last code that was checked against the rows.
        initial: the edition and the body from which each new object starts.
        chain: the checksum of all changes.
        due: no object has an earlier timer.
        upgrades: the index, the epoch and the tick of each one before the first shape that some rows may not have had.
        migrates: whether the class had `migrate` at one of those, or at one in `Steps`.
        sweep_due, swept, failures: when the sweep that converts all rows goes on, its last key, and its failures.
        failure: the error of the last object that this sweep or the one before could not load, or a timer since.
    """

    version: int
    code: bytes
    initial: list[Any]
    chain: int = 0
    objects: int = 0
    size: int = 0
    due: int | None = None
    upgrades: list[list[Any]] = field(default_factory=list)
    migrates: bool = False
    sweep_due: int | None = None
    swept: str = ""
    failures: int = 0
    failure: str | None = None


class KeyedMachine(KeyedExecutor, ReplicatedMachine):
    """The objects of a group.  One instance of their class, the *carrier*, takes the state of each in turn."""

    def open(self, directory: Path, options: Mapping[str, int]) -> None:
        """Begin without objects, after `start`."""
        self.is_attached = True
        self.state.follow(PRESENT)
        self._directory, self._code = directory, code_of(self).id
        self._fresh = self.state.parts(), self.state.chain
        self._cache = Cache(options["cache_objects"], options["cache_bytes"], self._write)
        self._migration_steps = MigrationSteps(type(self.subject))
        self._begin()

    def _begin(self) -> None:
        self.store = Store(self._directory / FILE, self._reset)
        self.patches = Patches(self.store)
        self.ledger, self._table = Ledger(self.store, self._count), Table(self.store, "objects")
        self._steps, self._changes = Steps(), 0
        self._editions = Editions(self.state, self._steps)
        self._group = _Group(self.state.definition.version, self._code, self._initial())
        self._cache.clear()
        self._last_failure = None

    def _reset(self) -> bool:
        if shutil.disk_usage(self._directory).free < _FREE_BYTES + self._group.size:
            return False
        self.close()
        self._begin()
        return True

    def _initial(self) -> list[Any]:
        self.state.resume(*self._fresh)
        return [self._editions.current(), PREFIX.pack(self.state.chain) + self._editions.dump()]

    def close(self) -> None:
        self.store.close()

    def view(self) -> Any:
        return self

    # Requests

    def _apply_to_group(self, transition: Any, at: ApplyContext) -> Any:
        if type(transition) is dict and calls.DELETE in transition:
            return self._delete(calls.checked_key(transition[calls.DELETE]), at)
        match transition if self.state.rules.has_transactions else None:
            case {calls.ATOMICALLY: requests}:
                return Transaction(self, requests).execute(at)
            case {calls.ONCE: [_, _, {calls.ATOMICALLY: requests}] | [_, _, {calls.ATOMICALLY: requests}, False]}:
                return self._once(transition, Transaction(self, requests).execute, at)
        raise self._unaddressed(transition)

    def _ask_group(self, request: Any) -> Any:
        match request:
            case {calls.KEYS: [str(prefix), str(after), limit]}:
                return self._table.keys(prefix, after, whole(limit, "limit", 1, calls.MOST_KEYS))
            case {calls.COUNT: None}:
                return self._group.objects
        raise self._unaddressed(request)

    def _delete(self, key: str, at: ApplyContext) -> bool:
        self._cache.remove(key)
        row = self._table.get(key)
        if row is not None:
            self._table.delete(key)
            self.ledger.alarms.remove(key)
            self.ledger.failed_timers.forget_object(key)
            self._group.objects -= 1
            self._group.size -= row.size
            self._count(key.encode())
            self._hasten_sweep(key, at)
            if self._last_failure is not None and self._last_failure[0] == key:
                self._last_failure = None
            at.touch("/" + key)
        return row is not None

    def _unaddressed(self, request: Any) -> ValueError:
        return ValueError(
            f'this group has one {type_name(self)} per key: use raftplug.objects, or send {{"key": KEY, "call": '
            f"[METHOD, ARGUMENT, ...]}}, not {short(request)}"
        )

    def effects_for(self, is_sealed: bool, protocol: int = SUPPORTED) -> Callable[[], int]:
        rules = rules_of_log(True, protocol)  # No release without seals runs keyed objects.
        if rules.checks_objects and not self.state.rules.checks_objects:
            self._cache.save_all()
            self._cache.clear()  # Its objects were loaded without the check.
        self.state.follow(rules)
        return self.take_changes

    def take_effects(self) -> int:
        return self.take_changes()

    def digest(self) -> bytes:
        return b"%d %d" % (self._group.version, self._group.chain)

    # One object

    def change_object(self, key: str, at: ApplyContext, work: Callable[..., Any], argument: Any) -> int:
        self._changing(key, at, work, argument)
        return self._loaded.size

    def _convert_loaded(self, key: str, edition: int) -> None:
        for upgrade in self._group.upgrades:
            self._migrate(key, *upgrade)
        self._catch_up(key, self._steps.after(self._editions.header(edition)["steps"]))

    def _catch_up(self, key: str, steps: list[Step]) -> None:
        """Take the carrier's object through steps, as of their entries."""
        for number, (shape, time_us, upgrade) in enumerate(steps):
            # A corrected `migrate` may need what later shapes add.
            for step in steps[number:] if upgrade else steps[number : number + 1]:
                self.state.shaper.reshape(step.shape, time_us)
            if upgrade:
                self._shape = shape
                self._migrate(key, *upgrade)
        if steps:
            self.state.shaper.describe(self._steps.common)

    def _migrate(self, key: str, index: int, epoch: int, time_us: int, wall_us: int, seed: bytes, version: int) -> None:
        """Upgrade the carrier's object as of the entry at which the group did, whenever it is loaded."""
        if self.state.version < version - 1:
            at = ApplyContext()
            at.index, at.epoch = index, epoch
            at.set_tick(Tick(time_us, wall_us, blake2b(seed + key.encode(), digest_size=8).digest(), version))
            self._upgrade(at)

    # Timers and upgrades

    def due(self) -> int | None:
        due, sweep = self._group.due, self._group.sweep_due
        return self.ledger.due(due if sweep is None else min(sweep, due or sweep))

    def alarm(self) -> int | None:
        return self.ledger.alarms.due if self.state.rules.has_alarms else None

    def tick(self, at: ApplyContext) -> None:
        group = self._group
        self.ledger.tick(at)
        ringing = self.ledger.alarms.ringing(at.wall_us, _TIMERS_AT_ONCE) if self.state.rules.has_alarms else []
        if ringing or (group.due is not None and group.due <= at.time_us):
            timers, size, random = _TIMERS_AT_ONCE, _BYTES_AT_ONCE, at.random()
            keys = [*dict.fromkeys([*ringing, *self._table.due(at.time_us, timers)])]
            for number, key in enumerate(keys):
                if not number % _READ_AT_ONCE:
                    self._table.prefetch(keys[number : number + _READ_AT_ONCE])
                if key in ringing:
                    self.ledger.alarms.remove(key)  # `_keep` sets its next one.
                try:
                    timers -= self._changing(key, at, self._wake, (timers, random))
                    size -= self._loaded.size
                except MigrationFailed as error:
                    size -= self._set_aside(key)
                    self._retry_later(key, error, at)
                if timers <= 0 or size <= 0:
                    break
            group.due = self._table.first_due()
        if group.sweep_due is not None and group.sweep_due <= at.time_us:
            self._sweep(at)

    def _set_aside(self, key: str) -> int:
        """Let the timers of an object wait until a sweep can load it.  Return its size."""
        row = self._table.get(key)
        assert row is not None
        if row.due is not None:
            self._table.put(key, *row._replace(due=None))
        return row.size

    def _retry_later(self, key: str, error: MigrationFailed, at: ApplyContext) -> None:
        """Report an object whose timers were set aside, and make sure that a sweep returns to it."""
        group, steps = self._group, self._steps
        if group.sweep_due is None:
            group.swept = ""
            group.sweep_due = at.time_us + _RETRY_US
            steps.again_us = at.time_us + _SWEEP_AGAIN_US
        elif not self.state.rules.checks_objects:
            return  # Earlier releases leave the sweep alone, and its timing is part of the entries' outcomes.
        elif group.swept:
            group.failures += 1  # The present sweep may have passed the object, so another must follow.
        group.failure = _failure_text(key, error)
        steps.failed = key if steps.count else None

    def _sweep(self, at: ApplyContext) -> None:
        """Store the next few objects at the group's version, and with its shape."""
        group, steps, size = self._group, self._steps, _BYTES_AT_ONCE
        if not group.swept:
            if steps.failed is not None and at.time_us < steps.again_us:
                group.sweep_due = at.time_us + _RETRY_US
                with suppress(MigrationFailed):
                    self._changing(steps.failed, at, self._convert, None)
                return
            steps.swept = steps.count
        group.sweep_due = at.time_us + _SWEEP_PAUSE_US
        keys = self._table.keys("", group.swept, _SWEPT_AT_ONCE)
        for group.swept in keys:
            try:
                self._changing(group.swept, at, self._convert, None)
                size -= self._loaded.size
            except MigrationFailed as error:
                group.failures += 1
                group.failure = _failure_text(group.swept, error)
                steps.failed = group.swept if steps.count else None
                size -= self._set_aside(group.swept)
            if size <= 0:
                return
        if len(keys) == _SWEPT_AT_ONCE:
            return
        if group.failures:
            group.swept, group.failures, group.sweep_due = "", 0, at.time_us + _SWEEP_AGAIN_US
            if steps.count:
                steps.again_us, group.sweep_due = group.sweep_due, at.time_us + _RETRY_US
        else:
            group.upgrades, group.failure = [], None
            if steps.end_sweep():
                group.swept = ""
            else:
                group.sweep_due = None
            group.migrates &= steps.has_upgrades()
            self._editions.refresh()

    def _hasten_sweep(self, key: str, at: ApplyContext) -> None:
        """An object is migrated or gone.  If it is the one that is reported, the others need not wait either."""
        if key == self._steps.failed:
            self._steps.failed = self._group.failure = None
            self._group.sweep_due = at.time_us + _SWEEP_PAUSE_US

    def _convert(self, _: None, at: ApplyContext) -> None:
        self._is_changed = True

    def lacks_shape(self, has_values: bool = True) -> bool:
        own, last = self.state.shaper.own, self._steps.shape
        if own is None or last is None:
            return own is not None and self.state.rules.has_shapes
        if not has_values and differs_in_other_classes_only(own, last.interface, last.version, self.state):
            return False
        if has_values and self._history_is_behind():
            return True
        is_same = own.is_described_by(last.interface, own.version) and own.checksum() == last.checksum()
        return not (is_same if has_values else own.is_outlined_in(last.interface))

    def _version_and_classes(self) -> tuple[int, dict[str, list[str]]]:
        return self._group.version, self._steps.common.get("classes", {})

    def has_shape(self) -> bool:
        return self._steps.count > 0

    def _reshape(self, shape: ClassShape, at: ApplyContext) -> None:
        group, steps = self._group, self._steps
        if shape.version < group.version:
            return
        with self._changing_group():
            steps.base = steps.base or group.initial
            if steps.changes_objects(shape):
                self._add_step(Step(shape, at.time_us))
            self._start_objects_with(shape)
            EditCheck(self).check_object("")
        self._count(b"%d %d" % (shape.checksum(), PREFIX.unpack_from(self._group.initial[1])[0]))

    @contextmanager
    def _changing_group(self) -> Iterator[None]:
        """No object stays in the cache.  If the block raises, the group and its steps are as before."""
        self._cache.save_all()
        self._cache.clear()
        group, steps = deepcopy(self._group), self._steps.plain()
        try:
            yield
        except BaseException:
            self._group = group
            self._steps.restore(steps)
            raise
        finally:
            here.key = None
            self._last_failure = None
            self._editions.refresh()

    def _add_step(self, step: Step) -> None:
        """A sweep that is under way goes on, so that frequent deployments cannot keep it from ending."""
        group, steps, due = self._group, self._steps, step.time_us + _SWEEP_PAUSE_US
        steps.add(step)
        if group.objects or step.upgrade:
            group.swept = "" if group.sweep_due is None else group.swept
            group.sweep_due = min(due, group.sweep_due or due)
        else:
            steps.swept = steps.count
            steps.end_sweep()

    def _start_objects_with(self, shape: ClassShape) -> None:
        """Set the state from which new objects start."""
        state, group, steps = self.state, self._group, self._steps
        fields = {"fields": steps.common.get("fields", {})}
        if shape.version == group.version:
            interface = interface_at(fields, shape, False)
            body = PREFIX.pack(shape.chain) + shape.initial
            group.initial = steps.base = [self._editions.number(shape.version, interface), body]
        else:
            here.key = ""
            self._read_body(*steps.base)
            state.shaper.reshape(shape, 0)
            interface = state.interface | {"fields": fields["fields"] | state.interface["fields"]}
            group.initial = [self._editions.current(), PREFIX.pack(state.chain) + self._editions.dump()]
        steps.describe(shape, interface)

    def upgraded(self, at: ApplyContext) -> None:
        """Raise the group's version, unless the migration fails for one of the first objects."""
        if self._group.version < at.version - 1:
            with self._numbered(at) as own:
                self._upgrade_group(own)

    def _upgrade_group(self, at: ApplyContext) -> None:
        group, state = self._group, self.state
        upgrade: list[Any] = [at.index, at.epoch, at.time_us, at.wall_us, at.random().randbytes(8), at.version]
        shape = self._steps.shape
        with self._changing_group():
            self._try_migration(shape, upgrade)
            is_last = at.version - 1 == (shape or state.definition).version
            if not is_last:
                here.key = ""
                self._load("", None, 0)
                self._shape = shape
                self._migrate("", at.index, at.epoch, 0, *upgrade[3:])
            group.version, group.migrates = at.version - 1, group.migrates or state.definition.migrates
            if shape is None:
                group.upgrades.append(upgrade)
                group.sweep_due, group.swept, group.failures = at.time_us + _SWEEP_PAUSE_US, "", 0
            else:
                self._add_step(Step(shape, at.time_us, upgrade))
            if not is_last:
                group.initial = [self._editions.current(), PREFIX.pack(state.chain) + self._editions.dump()]
                if shape is not None:
                    self._steps.base = group.initial
                    self._steps.describe(shape, state.interface)
            elif shape is None:
                group.initial = self._initial()
            else:
                self._start_objects_with(shape)
        at.touch(ALL)

    def _try_migration(self, shape: ClassShape | None, upgrade: list[Any]) -> None:
        """Migrate copies of as many objects as one entry has time for, and raise MigrationFailed if one fails.

        Success says nothing about the other objects, each of which can still fail alone.  But a version cannot be
        taken back, so this is the last chance to keep a rollback possible when `migrate` is plainly broken.
        """
        size = _BYTES_AT_ONCE
        for key in self._table.keys("", "", _SWEPT_AT_ONCE):
            if size <= 0:
                break
            here.key = key
            size -= self._load_checked(key, self._table.get(key), 0).size
            self._shape = shape
            self._migrate(key, *upgrade)

    # Snapshots

    def _head(self, index: int, term: int) -> bytes:
        self._cache.save_all()
        parts = {"objects": [*astuple(self._group)], "editions": self._editions.plain(), "ledger": self.ledger.plain()}
        steps = {"steps": self._steps.plain()} if self._steps.count else {}
        # Until the sweep after the first shape has ended, replicas may differ in rows, and in their editions' numbers.
        alike = {changes.INDEX: index} if self._steps.passed() else {}
        needed = {"migrate": self._needed_steps()} if self._is_migrating() else {}
        kinds = record_kinds(self.state.definition.types)
        code = {"kinds": kinds} | ({PARAMETERS: self.state.parameters} if self._editions.timer_calls() else {})
        return codec.encode({"place": [index, term], **parts, **steps, **alike, **needed, **code})

    def _is_migrating(self) -> bool:
        """Whether some objects may be stored at an earlier version than the group's."""
        return bool(self._group.upgrades) or self._steps.has_upgrades()

    def _needed_steps(self) -> list[list[Any]]:
        """Return each version that rows may still have to leave, with the fingerprint of its step of `migrate`."""
        versions = range(self._editions.lowest_version(), self._group.version)
        return [[version, self._migration_steps.fingerprint(version)] for version in versions]

    def stream_snapshot(self, index: int, term: int) -> Iterator[bytes]:
        return self.store.capture(self._head(index, term))

    def checkpoint(self, index: int, term: int, note: bytes) -> None:
        """Keep the present state in the directory, with a note of the replica's."""
        self.store.commit(self._head(index, term), note)

    def last_checkpoint(self) -> tuple[bytes, bytes] | None:
        """Before any other use: the last note, and the bytes with which `load_snapshot` returns to its state."""
        head, note = self.store.saved()
        return (note, opening(head)) if head and note else None

    def load_snapshot(self, index: int, term: int, pieces: Iterator[bytes]) -> None:
        frames, before = Frames(pieces), (self._group, self._steps, self._editions)
        head = {} if frames.head is None else codec.decode(frames.head)
        if "objects" not in head:
            self.set_snapshot(Snapshot(index, term, None))
        try:
            with self.patches.loading(frames, head) if PATCH in head else self.store.loading(frames) as keys:
                self._group, self._steps = _Group(*head["objects"]), Steps(head.get("steps"))
                self._editions = Editions(self.state, self._steps, *head["editions"])
                self._check_code(self.keys() if keys is None else keys, head)
        except BaseException:
            self._group, self._steps, self._editions = before
            raise
        self.ledger = Ledger(self.store, self._count, head["ledger"])
        self._cache.clear()
        self._last_failure = None

    def set_snapshot(self, snapshot: Snapshot) -> None:
        raise InvalidArgument("the state is not that of keyed objects: run raftplug.keyed in a new group")

    def _check_code(self, keys: Iterable[str], head: dict[str, Any]) -> None:
        """Refuse an edit before it serves, as far as that is cheap.  `_load_checked` checks each object in any case.

        Args:
            keys: those of the objects that this code has not seen.
            head: that of their snapshot, which describes the code that made it.
        """
        group, definition = self._group, self.state.definition
        if group.migrates and not definition.migrates and group.version <= definition.version:
            raise InvalidArgument(f"some objects are not migrated yet: keep {type_name(self)}.migrate until they are")
        if group.code != self._code:
            in_use = self._table.tags()
            self._editions.keep({*in_use, group.initial[0], *self._steps.base[:1]})
            check = EditCheck(self)
            if group.version != definition.version:
                check.check_object("")
            elif self._steps.count:
                self._read_body(*group.initial)  # No edit can lose its data, but reads need it until the next shape.
            if in_use:
                check.check_steps(in_use, head.get("migrate", []))
                if check.needs_objects(in_use, head.get("kinds", {})):
                    self._check_objects(keys)
                else:
                    check.check_editions(in_use)
            group.code = self._code
        self.state.parameters = EditCheck(self).check_timers(self.keys(), head.get(PARAMETERS))
        if group.version == definition.version and not self._steps.count:
            group.initial = self._initial()

    def _check_objects(self, keys: Iterable[str]) -> None:
        check = EditCheck(self)
        for key in keys:
            check.check_object(key)

    def keys(self) -> Iterator[str]:
        """All keys, in order."""
        page = [""]
        while page := self._table.keys("", page[-1], calls.MOST_KEYS):
            yield from page

    # Reports

    def state_sizes(self) -> Any:
        return {"state": self._used(), "history": self.ledger.backlog.size}

    def state_problems(self) -> Iterator[Problem]:
        yield from super().state_problems()
        failure = self._group.failure
        if failure is None and self._last_failure is not None:
            failure = _failure_text(*self._last_failure)
        if failure is not None:
            yield Problem("migration_failed", failure, "Deploy corrected code, or delete the object.")

    def state_gauges(self) -> Iterator[Gauge]:
        yield Gauge("objects", self._group.objects, help="Keyed objects that exist.")
        yield Gauge("objects_migrating", self._is_migrating(), help="1 while objects may have an earlier version.")
        yield from self.ledger.gauges()


def _failure_text(key: str, error: object) -> str:
    return f"object {short(key)}: {error}"


class _Factory:
    def __init__(self, kind: type[Replicated]) -> None:
        self.kind, self.__name__, self.__doc__ = kind, kind.__name__, kind.__doc__

    def __call__(self, directory: Path, options: Mapping[str, Any]) -> KeyedMachine:
        machine = KeyedMachine.around(self.kind, (), {})
        machine.open(Path(directory), self.check_options(options))
        return machine

    @staticmethod
    def check_options(options: Mapping[str, Any]) -> dict[str, int]:
        checked = dict(_OPTIONS)
        for name, value in options.items():
            if name not in checked:
                raise InvalidArgument(f"unknown option {short(name)}: keyed objects have {' and '.join(_OPTIONS)}")
            checked[name] = whole(int(value) if str(value).isdecimal() else value, name, 1, 1 << 40)
        return checked


def keyed(kind: type[Replicated]) -> Callable[..., Any]:
    """Return the factory of a state machine that keeps one object of a `Replicated` class per key, on disk.

    Name it in a plugin, or pass it to a `Node`; callers use `raftplug.objects`.  Its options `cache_objects` (10,000)
    and `cache_bytes` (16 MiB, as the quota counts them) bound the objects in memory.

    Raises:
        InvalidArgument: `kind` is no such class.
    """
    if not (isinstance(kind, type) and issubclass(kind, Replicated)):
        raise InvalidArgument(f"keyed needs a subclass of raftplug.Replicated, not {short(kind)}")
    return _Factory(kind)
