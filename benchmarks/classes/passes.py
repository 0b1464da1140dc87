"""CPU time of each pass over all keyed objects, in one process and without a cluster.

    python benchmarks/classes/passes.py [--small N] [--large N] [--json FILE]

    rehearse   `raftplug rehearse` with a migration
    start      the first start of an edit that drops an attribute, which loads every object
    sweep      the conversion of every object after a migration, without its pauses

If a pass is linear, its time per object is the same at both sizes.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import click

import raftplug
from raftplug import core
from raftplug.machine.adapters import attached
from raftplug.machine.apply_context import ApplyContext, Tick
from raftplug.offline.rehearsal.replica import groups_in
from raftplug.offline.rehearsal.steps import rehearse
from raftplug.storage import snapshot_format
from raftplug.storage.backup_format import Writer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write


class Wallet(raftplug.Replicated):
    def __init__(self) -> None:
        self.balance = 0
        self.note = ""

    @raftplug.replicated
    def deposit(self, amount: int) -> None:
        self.balance += amount


class WithoutNote(Wallet):
    def __init__(self) -> None:
        self.balance = 0


class InCents(Wallet):
    version = 2

    def migrate(self, old_version: int) -> None:
        self.balance *= 100


@contextmanager
def timed(figures: dict[str, float], name: str) -> Iterator[None]:
    began = time.process_time()
    yield
    figures[name] = time.process_time() - began


def opened(kind: type[raftplug.Replicated], directory: Path) -> Any:
    """Return the machine of keyed objects, as a replica makes it."""
    machine = attached(raftplug.keyed(kind)(directory, {}))
    machine.effects_for(True)
    return machine


def entry(index: int, machine: Any) -> ApplyContext:
    at = ApplyContext()
    at.index = index
    at.set_tick(Tick(0, 10**15, bytes(8), machine.version))
    return at


def build(directory: Path, count: int) -> bytes:
    """Store `count` wallets and their backup.  Return the first piece of their snapshot, which names the rows' file."""
    with closing(opened(Wallet, directory)) as machine:
        at = entry(1, machine)
        machine.apply_schema(machine.own_schema(), at)
        for number in range(count):
            at.index += 1
            machine.apply_at({"key": f"{number:08}", "call": ["deposit", 1]}, at)
            at.take_touched()
        return write_backup(directory / "all.backup", "wallets", machine, at.index)


def write_backup(path: Path, group: str, machine: Any, index: int) -> bytes:
    """Write a backup of a machine, and return the first piece of its snapshot."""
    head, *rows = machine.stream_snapshot(index, 1)
    sessions = core.Sessions()
    sessions.tick = Tick(0, 10**15, bytes(8), machine.version)
    members = core.Configuration(["n1", "n2", "n3"]).plain()
    contents = snapshot_format.contents(members, sessions.snapshot(), snapshot_format.STREAM, iter([head, *rows]))
    builder = snapshot_format.SnapshotBuilder(index, 1, 0, 0, contents, 256 << 10)
    pieces = [piece.data for piece in builder.step(lambda: False)]
    writer = Writer(path, group, builder.made())
    for piece in pieces:
        writer.write(piece)
    writer.finish()
    return bytes(head)


def measure(directory: Path, count: int) -> dict[str, float]:
    """Return the CPU seconds of each pass."""
    figures: dict[str, float] = {}
    head = build(directory, count)
    backup = directory / "all.backup"

    with timed(figures, "rehearse"), groups_in(backup) as (group,):
        report = rehearse(group, f"{__name__}:InCents", {}, lambda done, total: None)
    assert (report.error, report.objects) == (None, count), report

    with timed(figures, "start"), closing(opened(WithoutNote, directory)) as machine:
        machine.load_snapshot(count + 1, 1, iter([head]))

    with closing(opened(InCents, directory)) as machine:
        machine.load_snapshot(count + 1, 1, iter([head]))
        at = entry(count + 2, machine)
        machine.apply_schema(machine.own_schema(), at)
        machine.upgraded(at)
        with timed(figures, "sweep"):
            while (due := machine.due()) is not None:
                assert not any(machine.state_problems())
                at.index += 1
                at.time_us = due
                machine.tick(at)
                at.take_touched()
    return figures


@click.command()
@click.option("--small", default=100_000, show_default=True, help="Objects in the first run.")
@click.option("--large", default=1_000_000, show_default=True, help="Objects in the second run.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(small: int, large: int, file: Path | None) -> None:
    """Measure each pass over all keyed objects, at two sizes."""
    figures = {}
    for size, count in (("small", small), ("large", large)):
        with tempfile.TemporaryDirectory() as directory:
            figures[size] = measure(Path(directory), count)
        for name, seconds in figures[size].items():
            click.echo(f"{name:8} {count:>9,} objects: {seconds:7.1f} s of CPU, {1e6 * seconds / count:5.0f} µs each")
    write(file, figures)


if __name__ == "__main__":
    main()
