"""`rehearse` simulates a deployment on one group of a backup, and reports what would change and what would fail."""

from __future__ import annotations

import enum
import pkgutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from typing import IO, Any, Final

from raftplug.classes import calls
from raftplug.classes.evolution.history import recorded_types
from raftplug.classes.evolution.undeclared import SUPERSEDED
from raftplug.classes.evolving import EvolvingState
from raftplug.classes.keyed.inspected import InspectedMachine
from raftplug.classes.machine import ReplicatedMachine
from raftplug.classes.stored.values import Body
from raftplug.classes.stored_groups.contents import Contents, StoredObject, object_in_plain_data
from raftplug.errors import InvalidTransition, MachineFailed, RaftplugError
from raftplug.machine.adapters import MigrationFailed, subject_of
from raftplug.offline.rehearsal.examples import EnumDecoder, Examples, with_timers, without_secrets
from raftplug.offline.rehearsal.misfits import misfits_in
from raftplug.offline.rehearsal.plan import Change, Plan
from raftplug.offline.rehearsal.replica import LocalReplica, Machine, explained, recorded
from raftplug.offline.rehearsal.timers import MethodTimers, TimerTotals
from raftplug.offline.rehearsal.unchecked import renamed_parameters, unannotated_in, unstored_in
from raftplug.storage.backup_format import Backup, Progress
from raftplug.storage.interface import PLAIN
from raftplug.storage.snapshot_format import Reader
from raftplug.wire.description import MachineName

_MAX_NAMED: Final = 1_000


class Step(enum.StrEnum):
    LOAD = "load"
    MIGRATE = "migrate"
    SNAPSHOT = "snapshot"
    RELOAD = "reload"


@dataclass(slots=True)
class Report:
    """The result of rehearsing one group.

    Attributes:
        step: the first step that failed, or else the last step.
        error: why that step failed; None if all steps passed.
        warning: what a node would need in addition to this code, such as the option `renamed`.
        from_version, to_version: the state machine's version in the backup and in the code.
        objects, failed_objects: how many keyed objects there are, and how many of them failed.
        failures: the errors of the first failed objects, by key.
        obstacles: each reason for a failure, and how many objects or outbox messages it affects.
        misfits: the values that a node accepts although they do not match the code, and how many objects have each.
        plan: the changes to the objects that passed; None if the values could not be compared.
        timers: the timers of the objects that passed, by method.
        unannotated: the stored values whose types were not checked, and how many objects have each.
        unstored: the attributes that stored objects read from the class body, and how many objects have each.
        renamed_parameters: for each affected method, its old and its new parameter names.
        advice: how the class could avoid making calls wait for its `migrate`.
    """

    group: str
    machine: str
    step: Step = Step.LOAD
    error: str | None = None
    warning: str | None = None
    from_version: int | None = None
    to_version: int | None = None
    objects: int | None = None
    failed_objects: int = 0
    failures: dict[str, str] = field(default_factory=dict)
    obstacles: dict[str, int] = field(default_factory=dict)
    misfits: dict[str, int] = field(default_factory=dict)
    plan: list[Change] | None = None
    timers: list[MethodTimers] = field(default_factory=list)
    unannotated: dict[str, int] = field(default_factory=dict)
    unstored: dict[str, int] = field(default_factory=dict)
    renamed_parameters: dict[str, list[list[str]]] = field(default_factory=dict)
    advice: str | None = None

    def add_obstacles(self, error: BaseException) -> None:
        """Count each obstacle that an error lists.  If it lists none, count the error itself."""
        _count(self.obstacles, _findings(error) or [str(error)], "(other obstacles)")

    def fail(self, text: str) -> None:
        """Record an error unless there already is one.  A rehearsal continues after errors, to find more obstacles."""
        self.error = self.error or text

    def begin(self, step: Step) -> None:
        """Record that a step begins, unless an earlier step has failed."""
        if self.error is None:
            self.step = step


class _Comparison:
    """Fills a report with the effects of the code change on each object that passed."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._plan = Plan()
        self._timers = TimerTotals()

    def add(self, key: str | None, before: Body, after: Body, state: EvolvingState, has_recorded_types: bool) -> None:
        """Compare one object.  `after` is the stored form of `state`."""
        report = self._report
        examples = Examples(with_timers(before), with_timers(after))
        self._plan.compare(key, before.subject, after.subject, examples)
        self._timers.add(key, before, after, state, examples)
        _count(report.misfits, misfits_in(state, has_recorded_types))
        _count(report.unannotated, sorted(unannotated_in(state, after, examples)))
        _count(report.unstored, sorted(unstored_in(state, after)))

    def finish(self) -> None:
        """Put the totals into the report."""
        self._report.plan = self._plan.changes()
        self._report.timers = self._timers.methods()


def _count(counts: dict[str, int], texts: Iterable[str], others: str = "(others)") -> None:
    """Count each string.  Once `counts` is full, new strings are counted under `others`."""
    for text in texts:
        has_room = text in counts or len(counts) < _MAX_NAMED
        name = text if has_room else others
        counts[name] = counts.get(name, 0) + 1


def _findings(error: BaseException | None) -> list[str]:
    """Return the obstacles listed by an error or by one of its causes, if any."""
    while isinstance(error, RaftplugError | MigrationFailed):
        if found := getattr(error, "obstacles", None):
            return [str(each) for each in found]
        error = error.__cause__
    return []


def rehearse(backup: Backup, name: str, options: Mapping[str, Any], progress: Progress) -> Report:
    """Rehearse a deployment on a backup.  `name` is the name of an installed state machine, or MODULE:NAME.

    `progress` counts objects for a group of keyed objects, and steps otherwise.
    """
    report = Report(backup.group, name)
    try:
        with tempfile.TemporaryFile() as file, explained():
            machine = pkgutil.resolve_name(name) if ":" in name else name
            converted = _convert(machine, backup, options, file, report, progress)
            if converted is None:
                return report
            saved, digest = converted
            _begin(Step.RELOAD, report, progress)
            with closing(LocalReplica(machine, backup, options)) as replica:
                replica.load(saved)
                if replica.digest() != digest:
                    raise MachineFailed("the state has another digest after its snapshot is loaded")
            if report.objects is None:
                progress(len(Step), len(Step))
    except MachineFailed as error:
        report.fail(str(error))
        report.add_obstacles(error)
    return report


def _begin(step: Step, report: Report, progress: Progress) -> None:
    report.begin(step)
    if report.objects is None:
        progress(list(Step).index(step), len(Step))


def _convert(
    machine: Machine, backup: Backup, options: Mapping[str, Any], file: IO[bytes], report: Report, progress: Progress
) -> tuple[Reader, bytes | None] | None:
    """Load and migrate a group.  Return its snapshot and digest, or None if keyed objects have failed."""
    with closing(LocalReplica(machine, backup, options)) as replica:
        reader, able = backup.reader(), replica.applier.abilities
        report.from_version, report.to_version = map(able.shown_version, (reader.sessions.tick.version, able.version))
        name = MachineName.of(subject_of(replica.machine), machine if isinstance(machine, str) else "")
        if (ran := recorded(backup)) is not None and not name.matches(ran, {}):
            report.warning = f"the backup is of {ran}: a node runs {name} on it only with `renamed`"
        replica.load(reader)
        if isinstance(replica.machine, ReplicatedMachine):
            _try_messages(replica.machine, report)
            report.renamed_parameters = renamed_parameters(replica.machine)
            replica.machine.guard_migrations()
            report.advice = replica.machine.migration_advice()
        is_keyed = isinstance(replica.machine, InspectedMachine)
        if not is_keyed:
            _begin(Step.MIGRATE, report, progress)
        elif report.from_version != report.to_version:
            report.begin(Step.MIGRATE)
        if is_keyed:
            _try_objects(replica, backup, report, progress)
            if report.failed_objects:
                return None
        is_single = isinstance(replica.machine, ReplicatedMachine) and not is_keyed
        has_recorded_types = is_single and recorded_types(replica.machine.state.interface) is not None
        try:
            replica.upgrade()
        except MigrationFailed as error:
            if not is_single:
                raise
            raise MigrationFailed(without_secrets(str(error), next(_states(backup.reader())).subject)) from None
        _begin(Step.SNAPSHOT, report, progress)
        saved = replica.save(file)
        if is_single:
            state = replica.machine.state
            comparison = _Comparison(report)
            comparison.add(None, next(_states(backup.reader())), _state_in(state.capture()), state, has_recorded_types)
            comparison.finish()
        return saved, replica.digest()


def _states(reader: Reader) -> Iterator[Body]:
    """Yield the stored objects of a group, in the order of their keys."""
    if reader.kind == PLAIN:
        yield object_in_plain_data(reader.data()).body
        return
    for stored in Contents(reader.stream(), EnumDecoder).objects():
        yield stored.without_superseded().body


def _state_in(pieces: Iterable[bytes]) -> Body:
    """Decode the snapshot of one object."""
    decoder = EnumDecoder(pieces)
    header = decoder.header()
    superseded = frozenset(header["interface"].get(SUPERSEDED, ()))
    stored = StoredObject(None, header["version"], decoder.next_body(), superseded=superseded)
    return stored.without_superseded().body


def _try_messages(machine: ReplicatedMachine, report: Report) -> None:
    for id, body in machine.ledger.backlog.bodies():
        try:
            machine.types.decode(body)
        except InvalidTransition as error:
            report.fail(f"InvalidTransition: message {id} in the outbox: {error}")
            report.add_obstacles(InvalidTransition(f"in the outbox: {error}"))


def _try_objects(replica: LocalReplica, backup: Backup, report: Report, progress: Progress) -> None:
    machine = replica.machine
    at = replica.next_entry()
    count = report.objects = machine.query({calls.COUNT: None})
    comparison = _Comparison(report)
    for number, (key, before) in enumerate(zip(machine.keys(), _states(backup.reader()), strict=True), 1):
        try:
            with explained():
                pieces = machine.rehearse(key, at)
        except MachineFailed as error:
            text = without_secrets(str(error), before.subject)
            report.add_obstacles(error if text == str(error) else MachineFailed(text))
            report.failed_objects += 1
            if report.failed_objects <= _MAX_NAMED:
                report.failures[key] = text
        else:
            comparison.add(key, before, _state_in(pieces), machine.state, machine.has_recorded_types())
        progress(number, count)
    comparison.finish()
    if report.failed_objects:
        report.fail(f"{report.failed_objects:,} of {count:,} objects failed")
