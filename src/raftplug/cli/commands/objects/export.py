"""`raftplug objects export`: writes all objects as of one log index, as JSON Lines."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click
from click.core import ParameterSource

from raftplug.cli import options, output
from raftplug.cli.commands.objects.show import show_secrets
from raftplug.cli.termination import sigterm_raises
from raftplug.errors import InvalidArgument

if TYPE_CHECKING:
    from raftplug.client.objects.export import Export

_LINES_PER_REPORT: Final = 1_000


@click.command("export")
@click.argument("file", type=options.NamedPath(dir_okay=False, allow_dash=True), default="-", metavar="[FILE]")
@click.option(
    "--backup",
    type=options.NamedPath(exists=True, dir_okay=False, allow_dash=True),
    metavar="FILE",
    help="Export from this backup instead of a running group; - is standard input.",
)
@click.option("--force", is_flag=True, help="Overwrite FILE if it exists.")
@click.option(
    "--as-stored", is_flag=True, help="Also include objects that are not migrated yet, and each object's version."
)
@show_secrets
@options.url("URL of the Redis or Valkey server, or of another installed transport. Repeatable.")
@options.group
@options.prefix
@options.key
@options.timeout(600.0)
@options.as_json
def command(
    file: str,
    backup: str | None,
    force: bool,
    as_stored: bool,
    show_secrets: bool,
    url: str | list[str] | None,
    group: str,
    prefix: str,
    key: options.KeyOption,
    timeout: float,
    as_json: bool,
) -> None:
    """Write all objects as of one log index, as JSON Lines.

    Each line looks like {"key": "alice", "state": {"cents": 100}}. Writes continue during the export, but the lines
    come from one snapshot, so a total computed over them is exact. That snapshot is first copied to TMPDIR. FILE
    appears only when it is complete. Without FILE, or with -, the lines go to standard output, and the report to
    standard error.

    \b
    Examples:
      raftplug objects export wallets.jsonl --redis redis://localhost:6379 --group wallets
      raftplug objects export --backup all.backup --group wallets | jq .state.cents
    """
    if backup is None and url is None:
        raise click.UsageError("Give --redis for a running group, or --backup")
    choices = {"secrets": show_secrets, "as_stored": as_stored, "timeout": timeout}
    streams = file == "-"
    if not streams:
        _check_destination(file, backup, force)
    path = os.path.realpath(file) if os.path.islink(file) else file  # Replace a symlink's target, not the link.
    with output.binary_stdout() if streams else _complete_file(path) as destination:
        if backup is None:
            assert url is not None
            export = _from_group(options.fitting(options.Target(url, group, prefix, key)), choices)
        else:
            export = _from_backup(backup, group, choices)
        with export:
            # On the same terminal, a progress bar would get mixed up with the exported lines.
            _write_lines(export, destination, shows_progress=not (streams and output.is_terminal()))
    if as_json:
        output.echo(output.as_json({"file": file, "index": export.index, "objects": export.count}), err=streams)
    else:
        noun = "object" if export.count == 1 else "objects"
        output.echo(f"exported {export.count:,} {noun} as of entry {export.index}", err=streams)


def _from_group(target: options.Target, choices: dict[str, Any]) -> Export:
    from raftplug.cli.hints import hint
    from raftplug.client.objects.export import export_objects
    from raftplug.errors import ClusterError

    try:
        with target.connect() as client, output.progress(f"snapshot of {target.group}") as progress:
            return export_objects(client, progress=progress, **choices)
    except (ClusterError, InvalidArgument) as error:
        if text := hint(error, target.group, target.connect):
            error.add_note(text)
        raise


def _from_backup(file: str, group: str, choices: dict[str, Any]) -> Export:
    from raftplug.client.objects.export import export_objects

    is_named = click.get_current_context().get_parameter_source("group") is not ParameterSource.DEFAULT
    source = sys.stdin.buffer if file == "-" else file
    with output.progress("check of the backup") as progress:
        return export_objects(source, group=group if is_named else None, progress=progress, **choices)


def _write_lines(export: Export, destination: BinaryIO, shows_progress: bool) -> None:
    encode = json.JSONEncoder(check_circular=False, allow_nan=False).encode
    with output.progress("export", unit="objects") as progress:
        for done, item in enumerate(export, 1):
            destination.write(encode(item).encode() + b"\n")
            if shows_progress and (done % _LINES_PER_REPORT == 0 or done == export.count):
                progress(done, export.count)


def _check_destination(path: str, backup: str | None, force: bool) -> None:
    if not os.path.lexists(path):
        return
    if os.path.exists(path):
        if not os.path.isfile(path):  # Renaming would replace a device or a pipe.
            raise InvalidArgument(f"{path} is not a regular file: give another name, or redirect standard output")
        if backup not in (None, "-") and os.path.samefile(path, str(backup)):
            raise InvalidArgument(f"{path} is the backup itself: give another name")
    if not force:
        raise InvalidArgument(f"{path} already exists: give another name, or --force")


@contextmanager
def _complete_file(path: str) -> Iterator[BinaryIO]:
    """Yield a temporary file that is durably renamed to `path` if the block succeeds, and removed otherwise."""
    from raftplug.storage.filesystem import os_errors
    from raftplug.storage.new_file import new_file

    with sigterm_raises(KeyboardInterrupt()), os_errors(path, "written"), new_file(path) as file:
        yield file
