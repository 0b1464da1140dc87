"""`rehearse`: does to one group of a backup what a deployment would, and reports the step that fails."""

from __future__ import annotations

import enum
import pkgutil
import tempfile
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, field
from typing import IO, Any, Final

from raftplug._machine.adapters import subject_of
from raftplug.classes import calls
from raftplug.classes.keyed.inspected import InspectedMachine
from raftplug.classes.machine import ReplicatedMachine
from raftplug.client.backup import Backup, Progress
from raftplug.errors import InvalidTransition, MachineFailed
from raftplug.rehearsal.replica import LocalReplica, Machine, explained, recorded
from raftplug.storage.snapshot_format import Reader
from raftplug.wire.description import MachineName

_MOST_NAMED: Final = 1_000


class Step(enum.StrEnum):
    LOAD = "load"
    MIGRATE = "migrate"
    SNAPSHOT = "snapshot"
    RELOAD = "reload"


@dataclass(slots=True)
class Report:
    """The result for one group.

    Attributes:
        step: the last one that began.
        error: why it failed; None if all have passed.
        warning: what a node would need besides this code.
        from_version, to_version: those of the backup and of the code.
        objects, failed_objects: the numbers of keyed objects.
        failures: the errors of the first failed objects, by key.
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


def rehearse(backup: Backup, name: str, options: Mapping[str, Any], progress: Progress) -> Report:
    """Try the installed state machine of that name, or MODULE:NAME.  `progress` estimates the bytes done."""
    report = Report(backup.group, name)
    try:
        with tempfile.TemporaryFile() as file, explained():
            machine = pkgutil.resolve_name(name) if ":" in name else name
            saved, digest = _convert(machine, backup, options, file, report, progress)
            report.step = Step.RELOAD
            with closing(LocalReplica(machine, backup, options)) as replica:
                replica.load(saved)
                if replica.digest() != digest:
                    raise MachineFailed("the state has another digest after its snapshot is loaded")
    except MachineFailed as error:
        report.error = str(error)
    return report


def _convert(
    machine: Machine, backup: Backup, options: Mapping[str, Any], file: IO[bytes], report: Report, progress: Progress
) -> tuple[Reader, bytes | None]:
    with closing(LocalReplica(machine, backup, options)) as replica:
        reader, able = backup.reader(), replica.applier.abilities
        report.from_version, report.to_version = map(able.shown_version, (reader.sessions.tick.version, able.version))
        name = MachineName.of(subject_of(replica.machine), machine if isinstance(machine, str) else "")
        if (ran := recorded(backup)) is not None and not name.matches(ran, {}):
            report.warning = f"the backup is of {ran}: a node runs {name} on it only with `renamed`"
        replica.load(reader)
        if isinstance(replica.machine, ReplicatedMachine):
            for id, body in replica.machine.ledger.backlog.bodies():
                try:
                    replica.machine.types.decode(body)
                except InvalidTransition as error:
                    raise InvalidTransition(f"message {id} in the outbox: {error}") from None
        if report.from_version != report.to_version or not isinstance(replica.machine, InspectedMachine):
            report.step = Step.MIGRATE
        if isinstance(replica.machine, InspectedMachine):
            size = backup.snapshot.size
            _try_objects(replica, report, lambda done, of: progress(size * done // of, size))
        replica.upgrade()
        report.step = Step.SNAPSHOT
        return replica.save(file), replica.digest()


def _try_objects(replica: LocalReplica, report: Report, progress: Progress) -> None:
    machine, at = replica.machine, replica.next_entry()
    count = report.objects = machine.query({calls.COUNT: None})
    for number, key in enumerate(machine.keys(), 1):
        try:
            with explained():
                machine.rehearse(key, at)
        except MachineFailed as error:
            report.failed_objects += 1
            if report.failed_objects <= _MOST_NAMED:
                report.failures[key] = str(error)
        progress(number, count)
    if report.failed_objects:
        raise MachineFailed(f"{report.failed_objects:,} of {count:,} objects failed")
