"""`raftplug snapshot`: nodes make a snapshot of their state now."""

from __future__ import annotations

import time
from typing import Any

import click

from raftplug._base.ids import Id
from raftplug.cli import options, output
from raftplug.errors import Unavailable, Unconfirmed


@click.command("snapshot")
@click.option(
    "--id",
    type=options.NODE_ID,
    metavar="ID",
    help="Take a snapshot only on this node. Default: every reachable node except witnesses.",
)
@options.request_options(300.0)
def command(id: Id | None, target: options.Target, timeout: float, as_json: bool) -> None:
    """Take a snapshot and compact the log.

    The snapshot covers all applied entries. Nodes take one automatically as their logs grow; use this
    command before adding a node.

    \b
    Example:
      raftplug snapshot --redis redis://localhost:6379 --group accounts
    """
    until = time.monotonic() + timeout
    made: list[dict[str, Any]] = []
    failed: list[str] = []
    with target.connect() as client:
        ids = [id]
        if id is None:  # Witnesses have no state.
            rows = client.status()["nodes"]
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
