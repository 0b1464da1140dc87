"""`raftplug log`: the entries in a stopped node's data directory.  Offline; writes nothing."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from raftplug.cli import options, output
from raftplug.errors import InvalidArgument, MalformedMessage, RaftplugError

if TYPE_CHECKING:
    from raftplug.storage.outcomes import GroupOutcomes

_COLUMNS: Final = ("index", "term", "kind", "value")


@click.command("log")
@click.argument("data_dir", type=options.NamedPath(exists=True, file_okay=False, path_type=Path), metavar="DIR")
@options.group
@click.option(
    "--from", "first", type=click.IntRange(1), default=1, metavar="INDEX", help="Index of the first entry to show."
)
@options.as_json
def command(data_dir: Path, group: str, first: int, as_json: bool) -> None:
    """Show the Raft log of a stopped node.

    DIR is the node's data directory. Entries that a snapshot has replaced are not shown; after a clean stop, that may
    be all of them. The last entries may be uncommitted: one node's log does not show which are. A note marks the entry
    at which the node stopped, and entries that are marked or skipped (see `raftplug skip`).

    \b
    Example:
      raftplug log n1 --group accounts --from 1200
    """
    from raftplug import core
    from raftplug.replica.apply.replay import tie_to_log
    from raftplug.storage.disk import DirectoryStorage
    from raftplug.storage.log_blocks import entries_in

    with contextlib.closing(DirectoryStorage(data_dir, None, begin=False)) as storage:
        group = options.stored_group(group, storage.groups())
        stored = storage.load(group)
        if stored is None:
            there = ", ".join(storage.groups())
            raise InvalidArgument(f"{data_dir} has no group {group!r}: it has {there}")
        record = storage.outcomes().of(group)
    log = stored.log(core)
    tie_to_log(record, log, 0)
    notes = _notes(record, log)
    asked, first = first, max(first, stored.first)
    rows = (  # One entry at a time: decoded and formatted, a log takes many times its size.
        (index, term, *_shown(kind, payload)) for index, term, kind, payload in entries_in(stored) if index >= first
    )
    if as_json:
        ends = {"snapshot": log.base_index, "last": log.last_index}
        skipped = {"skipped": record.skipped} if record.skipped else {}
        head = output.as_json({"group": group, **ends, **skipped, "entries": []})
        click.echo(head.removesuffix("]}"), nl=False)
        for row in rows:
            note = {"note": notes[row[0]]} if row[0] in notes else {}
            entry = output.as_json(dict(zip(_COLUMNS, row, strict=True)) | note)
            click.echo(entry if row[0] == first else f", {entry}", nl=False)
        click.echo("]}")
    else:
        line = f"{{:>{max(5, len(str(log.last_index)))}}}  {{:>{max(4, len(str(stored.term)))}}}  {{:13}}  {{}}"
        click.echo(line.format(*map(str.upper, _COLUMNS)))
        for index in record.skipped:
            if asked <= index < stored.first:
                click.echo(line.format(index, "-", "transition", "(skipped; covered by the snapshot)"))
        for row in rows:
            remark = f"  ({notes[row[0]]})" if row[0] in notes else ""
            click.echo(line.format(*row[:3], output.as_json(row[3])) + remark)
        if asked > log.last_index:
            output.note(f"no entries to show: the log ends at {log.last_index}")
        elif asked < first:
            output.note(f"a snapshot has replaced the entries up to {first - 1}, so they cannot be shown")


def _notes(record: GroupOutcomes, log: Any) -> dict[int, str]:
    """What happened to single entries on this node, by index."""
    notes = {}
    if record.stop is not None:
        notes = dict.fromkeys(range(record.stop.first, record.stop.last + 1), "stopped here")
    elif record.is_complete and max(record.last, log.base_index) < log.last_index:
        notes[max(record.last, log.base_index) + 1] = "not applied from here on"
    return notes | dict.fromkeys(record.marks, "marked to be skipped") | dict.fromkeys(record.skipped, "skipped")


def _shown(kind: int, payload: bytes) -> tuple[str, Any]:
    """The name of an entry's kind, and what it says as plain data."""
    from raftplug import codec
    from raftplug._base import constants
    from raftplug._base.protocol import FENCES, Protocol, StateLimits
    from raftplug._machine.apply_context import Tick, shape_in
    from raftplug.core import decode_open, decode_transition
    from raftplug.core.trimmed import Trim
    from raftplug.replica.agreement.entries import Seal
    from raftplug.replica.skips import decision_in

    try:
        if kind == constants.SESSION_TRANSITION:
            return _shown_transition(codec.decode(decode_transition(payload)[-1]))
        if kind == constants.SESSION_OPEN:
            return "session", decode_open(payload)[1] or None
        if kind == constants.SESSION_CLOSE:
            if (trim := Trim.in_close(payload)) is not None:
                return "session-trim", trim.session
            return "session-close", int.from_bytes(payload, "little")
        if kind == constants.TICK:
            if (limits := StateLimits.in_tick(payload)) is not None:
                return "limits", limits._asdict()
            if (protocol := Protocol.in_tick(payload)) is not None:
                return "protocol", protocol._asdict()
            tick = Tick.decode(payload)
            return "shape" if shape_in(payload) else "tick", [tick.time_us, tick.wall_us]
        if kind == constants.CONFIGURATION and payload in FENCES:
            return "protocol", Protocol(FENCES[payload])._asdict()
        if kind == constants.SEAL:
            seal = Seal.decode(payload)
            return seal.act.name.lower(), {
                "code": seal.code.label,
                **({"up_to": seal.sums.index} if seal.sums.index else {}),
            }
        if kind == constants.NOOP and (decision := decision_in(payload)) is not None:
            return decision[0].decode(), decision[1]
        if kind == constants.TRANSITION:
            return _shown_transition(codec.decode(payload))
        if kind == constants.CONFIGURATION:
            return "configuration", codec.decode(payload)
        return "no-op", None
    except MalformedMessage:
        return "unreadable", payload


def _shown_transition(transition: Any) -> tuple[str, Any]:
    """Show an entry of `raftplug objects set` as a correction, without its secrets, and any other as it is."""
    from raftplug.classes.calls import CORRECT
    from raftplug.classes.stored.json_forms import plain_to_json

    match transition:
        case {"key": key, "call": request} | {"key": key, "raftplug.unmigrated": request}:
            pass
        case request:
            key = None
    if type(request) is dict and CORRECT in request:
        # Any client can log such a request, so it need not be a valid one.
        with contextlib.suppress(RaftplugError, LookupError, TypeError, ValueError, AttributeError, ArithmeticError):
            correction = request[CORRECT]
            values = {name: plain_to_json(value) for name, value in correction["set"].items()}
            described = {"reason": correction["reason"], "revision": correction["revision"], "set": values}
            return "correction", {"key": key} | described
    return "transition", transition
