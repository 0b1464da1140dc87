"""`raftplug snapshot`: asks nodes to take a snapshot of their state now."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from typing import Any

import click

from raftplug.base.ids import Id
from raftplug.classes.remnants import is_short_number
from raftplug.cli import options, output
from raftplug.client.erasure import Report, erase
from raftplug.errors import Unavailable, Unconfirmed


@click.command("snapshot")
@click.option(
    "--id",
    type=options.NODE_ID,
    metavar="ID",
    help="Take a snapshot only on this node. Default: every reachable node except witnesses.",
)
@click.option(
    "--erase",
    "texts",
    multiple=True,
    metavar="TEXT",
    help="Remove all deleted data from the files of every member, and check that the group no longer holds TEXT, "
    "such as the key of a deleted object. May be repeated.",
)
@options.request_options(300.0)
def command(id: Id | None, texts: tuple[str, ...], target: options.Target, timeout: float, as_json: bool) -> None:
    """Take a snapshot and compact the log.

    The snapshot covers all applied entries. Nodes take one automatically as their logs grow; use this
    command before adding a node.

    --erase does not delete any object itself; it removes what remains of data that was already deleted. Until TEXT is
    gone from every member, the command fails and lists what is left; run it again later. Backups and archives are not
    changed, but the command names the nodes' archives.

    \b
    Examples:
      raftplug snapshot --redis redis://localhost:6379 --group accounts
      raftplug snapshot --group accounts --erase alice@example.com
    """
    if texts:
        if id is not None:
            raise click.UsageError("--erase applies to every member, so it cannot be combined with --id")
        if not all(texts):
            raise click.UsageError("--erase needs a text that is not empty")
        with target.connect() as client:
            report = erase(client, texts, timeout)
            nodes = client.status()["nodes"]
        archives = [{"id": row["id"], "directory": row["archive"]["directory"]} for row in nodes if "archive" in row]
        _show_erasure(report, texts, target.group, as_json, archives)
        return
    until = time.monotonic() + timeout
    made: list[dict[str, Any]] = []
    failed: list[str] = []
    with target.connect() as client:
        ids = [id]
        if id is None:  # Witnesses have no state.
            rows = client.status()["nodes"]
            rows.sort(key=lambda row: bool(row["problems"]))  # Unhealthy nodes last: they may use up the timeout.
            ids = [row["id"] for row in rows if row["role"] not in (None, "witness")]
        else:
            client.info(min(timeout, options.DISCOVERY_S))
        for each in ids:
            try:
                made.append(client.snapshot(each, timeout=max(0.1, until - time.monotonic())))
            except Unavailable as error:
                failed.append(f"{each}: {error}")
    if as_json:
        output.emit_json({"group": target.group, "snapshots": made})
    else:
        rows = [(each["id"], each["index"], each["term"], each["bytes"], each["digest"][:16]) for each in made]
        output.table(("id", "index", "term", "bytes", "digest"), rows)
    if failed:
        raise Unconfirmed("; ".join(failed))


def _show_erasure(
    report: Report, texts: tuple[str, ...], group: str, as_json: bool, archives: Sequence[dict[str, Any]] = ()
) -> None:
    """Print the result of an erasure, and raise Unconfirmed unless it is complete."""
    unfinished = [str(id) for id, obstacle in report.nodes.items() if obstacle is not None]
    only_as_text = [text for text in texts if is_short_number(os.fsencode(text))]
    reasons = []
    if report.remnants.count:
        places = "place" if report.remnants.count == 1 else "places"
        reasons.append(f"the group's state holds the text in {report.remnants.count:,} {places}")
    if unfinished:
        reasons.append(f"old data may remain on {', '.join(unfinished)}")
    if as_json:
        nodes = [{"id": id, "done": obstacle is None, "reason": obstacle} for id, obstacle in report.nodes.items()]
        remnants = [remnant._asdict() for remnant in report.remnants.first]
        result = {"group": group, "erased": not reasons, "index": report.state_index, "nodes": nodes}
        result["only_as_text"] = only_as_text
        result["archives_not_erased"] = archives
        output.emit_json({**result, "remnants": remnants, "remnant_count": report.remnants.count})
    else:
        for id, obstacle in report.nodes.items():
            output.say(f"{id}: {obstacle or 'old data removed'}")
        for remnant in report.remnants.first:
            output.say(f"still in {remnant.describe()}")
        for text in only_as_text:
            output.say(f"{text} was searched only as a text: as a number it is too short to tell from other data")
        if not reasons:
            output.say(f"erased from group {group}: no member holds the text in that group's data")
    if archives:
        # Entries cannot be cut out of an archive, since later checksums and outcomes depend on them.
        where = ", ".join("{directory} on {id}".format_map(archive) for archive in archives)
        output.note(
            f"warning: the archive was not erased, and may hold the text: {where}; "
            "to remove it, empty the group's folder under each cluster there, and make a new backup"
        )
    if reasons:
        raise Unconfirmed(f"not erased yet: {', and '.join(reasons)}")
