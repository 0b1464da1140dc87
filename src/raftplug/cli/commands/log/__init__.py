"""`raftplug log`: shows the entries in an archive or in a stopped node's data directory.  Offline and read-only."""

from __future__ import annotations

import contextlib
import json
from base64 import b64encode
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from raftplug.classes.stored.requests import keys_in
from raftplug.cli import options, output
from raftplug.errors import InvalidArgument, MalformedMessage, RaftplugError
from raftplug.offline.points import Point, parse_point, parse_time, shown_time

if TYPE_CHECKING:
    from raftplug.storage.outcomes import GroupOutcomes

_COLUMNS: Final = ("index", "term", "kind", "value")


class _Selection(NamedTuple):
    """The options that choose entries."""

    first: int
    since: datetime | None
    before: Point | None
    key: str | None

    def matches_key(self, kind: str, value: Any) -> bool:
        """Return whether an entry passes the --key filter.  `kind` and `value` are as returned by `_shown`."""
        if self.key is None:
            return True
        if kind == "correction":
            return bool(value["key"] == self.key)
        return kind == "transition" and self.key in keys_in(value)


@click.command("log")
@click.argument(
    "directories",
    type=options.NamedPath(exists=True, file_okay=False, path_type=Path),
    nargs=-1,
    required=True,
    metavar="DIR...",
)
@options.group
@click.option(
    "--from", "first", type=click.IntRange(1), default=1, metavar="INDEX", help="Index of the first entry to show."
)
@click.option("--since", metavar="TIME", help="Show only entries from this time on, such as 14:05 or 2026-03-01T14:05.")
@click.option("--before", metavar="INDEX|TIME", help="Stop before this entry or time.")
@click.option("--key", metavar="KEY", help="Show only the calls, corrections and deletions of this keyed object.")
@options.as_json
def command(
    directories: tuple[Path, ...],
    group: str,
    first: int,
    since: str | None,
    before: str | None,
    key: str | None,
    as_json: bool,
) -> None:
    """Show the Raft log from an archive or a stopped node.

    If DIR is an archive (the archive_dir setting), the nodes may keep running, and the archives of several nodes are
    merged. Only archives record times; a TIME without a time zone is local time. If selected entries are missing
    because of a gap or corruption, the command shows the rest and exits with code 1. The log includes calls that
    failed. Individual timers have no entries of their own.

    If DIR is a data directory, entries that a snapshot has replaced are not shown; after a graceful shutdown, that may
    be all of them. The last entries may be uncommitted, which one node's log cannot tell. Notes point out the entry at
    which the node stopped, and entries that were skipped or are marked to be skipped (see `raftplug skip`).

    \b
    Examples:
      raftplug log archive --group accounts --since 14:00 --before 15:00 --key alice
      raftplug log n1 --group accounts --from 1200
    """
    from raftplug.storage.archive.inspection import holds_archive

    start = None if since is None else parse_time(since)
    end = None if before is None else parse_point(before)
    if start is not None and isinstance(end, datetime) and start >= end:
        raise InvalidArgument(f"--since ({start.isoformat()}) must be earlier than --before ({end.isoformat()})")
    selection = _Selection(first, start, end, key)
    others = [directory for directory in directories if not holds_archive(directory)]
    if not others:
        _show_archive(directories, group, selection, as_json)
    elif len(directories) > 1 or start is not None or isinstance(end, datetime):
        raise InvalidArgument(
            f"{others[0]} has no archived entries: to filter by time or read several directories, give archive "
            "directories (the paths in the nodes' archive_dir setting) instead of data directories"
        )
    else:
        _show_data_directory(others[0], group, selection, as_json)


def _show_archive(directories: Sequence[Path], group: str, selection: _Selection, as_json: bool) -> None:
    from raftplug.cli.commands.log.archived_log import ArchivedLog

    log = ArchivedLog(directories, group)
    line = f"{{:>{max(5, len(str(log.last)))}}}  {{:32}}  {{:13}}  {{}}"
    if as_json:
        head = output.as_json({"group": log.group, "first": log.first, "last": log.last, "entries": []})
        output.echo(head.removesuffix("]}"), nl=False)
    else:
        output.echo(line.format("INDEX", "TIME", "KIND", "VALUE"))
    count = 0
    for entry in log.entries(selection.first, selection.since, selection.before):
        kind, value = _shown(entry.kind, entry.payload)
        if not selection.matches_key(kind, value):
            continue
        time = shown_time(entry.time_us)
        note = log.note_on(entry)
        if as_json:
            row = {"index": entry.index, "term": entry.term, "time": time, "kind": kind, "value": value}
            text = output.as_json(row | ({"note": note} if note else {}))
            output.echo(f", {text}" if count else text, nl=False)
        else:
            text = output.searchable_json(_searchable(value))
            output.echo(line.format(entry.index, time, kind, text) + (f"  ({note})" if note else ""))
        count += 1
    if as_json:
        output.echo("]}")
    elif not count:
        output.note(f"none of the archived entries {log.first} to {log.last} of group {log.group} matches")
        if selection.key is not None:
            output.note("--key finds only the keyed objects of a Replicated class; search other groups with grep")
    if not log.is_complete:
        raise click.exceptions.Exit(1)


def _searchable(value: Any) -> Any:
    """Convert plain data for JSON output, decoding bytes as UTF-8 where possible so that grep can find a kv key."""
    if isinstance(value, list):
        return [_searchable(item) for item in value]
    if isinstance(value, dict):
        return {key: _searchable(item) for key, item in value.items()}
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"base64": b64encode(value).decode()}
    return value


def _show_data_directory(data_dir: Path, group: str, selection: _Selection, as_json: bool) -> None:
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
    asked, first = selection.first, max(selection.first, stored.first)
    end = selection.before if isinstance(selection.before, int) else log.last_index + 1
    decoded = (  # Decode lazily: a decoded and formatted log needs many times its stored size in memory.
        (index, term, *_shown(kind, payload))
        for index, term, kind, payload in entries_in(stored)
        if first <= index < end
    )
    rows = (row for row in decoded if selection.matches_key(*row[2:]))
    if as_json:
        ends = {"snapshot": log.base_index, "last": log.last_index}
        skipped = {"skipped": record.skipped} if record.skipped else {}
        head = output.as_json({"group": group, **ends, **skipped, "entries": []})
        output.echo(head.removesuffix("]}"), nl=False)
        for count, row in enumerate(rows):
            note = {"note": notes[row[0]]} if row[0] in notes else {}
            entry = output.as_json(dict(zip(_COLUMNS, row, strict=True)) | note)
            output.echo(f", {entry}" if count else entry, nl=False)
        output.echo("]}")
    else:
        line = f"{{:>{max(5, len(str(log.last_index)))}}}  {{:>{max(4, len(str(stored.term)))}}}  {{:13}}  {{}}"
        output.echo(line.format(*map(str.upper, _COLUMNS)))
        for index in record.skipped:
            if asked <= index < min(stored.first, end):
                output.echo(line.format(index, "-", "transition", "(skipped; covered by the snapshot)"))
        for row in rows:
            remark = f"  ({notes[row[0]]})" if row[0] in notes else ""
            text = output.searchable_json(json.loads(output.as_json(row[3])))
            output.echo(line.format(*row[:3], text) + remark)
        if asked > log.last_index:
            output.note(f"no entries to show: the log ends at {log.last_index}")
        elif asked < first:
            output.note(f"a snapshot has replaced the entries up to {first - 1}, so they cannot be shown")


def _notes(record: GroupOutcomes, log: Any) -> dict[int, str]:
    """Return remarks, by index, on the entries that this node stopped at, skipped, will skip or has not applied."""
    notes = {}
    if record.stop is not None:
        notes = dict.fromkeys(range(record.stop.first, record.stop.last + 1), "stopped here")
    elif record.is_complete and max(record.last, log.base_index) < log.last_index:
        notes[max(record.last, log.base_index) + 1] = "not applied from here on"
    return notes | dict.fromkeys(record.marks, "marked to be skipped") | dict.fromkeys(record.skipped, "skipped")


def _shown(kind: int, payload: bytes) -> tuple[str, Any]:
    """Return the display name of an entry's kind, and the entry's content as plain data."""
    from raftplug import codec
    from raftplug.base import constants
    from raftplug.base.protocol import FENCES, Protocol, StateLimits
    from raftplug.core import decode_open, decode_transition
    from raftplug.core.session_removal import Removal
    from raftplug.core.trimmed import Trim
    from raftplug.machine.aborts import aborts_in
    from raftplug.machine.apply_context import Tick, shape_in
    from raftplug.replica.agreement.entries import Seal
    from raftplug.replica.skips import decision_in

    try:
        if kind == constants.SESSION_TRANSITION:
            return _shown_transition(codec.decode(decode_transition(payload)[-1]))
        if kind == constants.SESSION_OPEN:
            return "session", decode_open(payload)[1] or None
        if kind == constants.SESSION_CLOSE:
            if (removal := Removal.in_close(payload)) is not None:
                return "session-remove", removal.name or {"idle_us": removal.idle_us}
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
        if kind == constants.NOOP and (aborts := aborts_in(payload)):
            return "abort", [abort._asdict() for abort in aborts]
        if kind == constants.TRANSITION:
            return _shown_transition(codec.decode(payload))
        if kind == constants.CONFIGURATION:
            return "configuration", codec.decode(payload)
        return "no-op", None
    except MalformedMessage:
        return "unreadable", payload


def _shown_transition(transition: Any) -> tuple[str, Any]:
    """Return a transition's display kind and value.

    An entry written by `raftplug objects set` is shown as a "correction", without its secrets.  Any other transition is
    shown unchanged.
    """
    from raftplug.classes.calls import CORRECT
    from raftplug.classes.stored.json_forms import plain_to_json

    match transition:
        case {"key": key, "call": request} | {"key": key, "raftplug.unmigrated": request}:
            pass
        case request:
            key = None
    if type(request) is dict and CORRECT in request:
        # Any client can propose such a request, so it may be malformed.
        with contextlib.suppress(RaftplugError, LookupError, TypeError, ValueError, AttributeError, ArithmeticError):
            correction = request[CORRECT]
            values = {name: plain_to_json(value) for name, value in correction["set"].items()}
            described = {"reason": correction["reason"], "revision": correction["revision"], "set": values}
            return "correction", {"key": key} | described
    return "transition", transition
