"""`raftplug objects messages`: lists, retries and discards the outbox messages that have used up their attempts."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import click

from raftplug.cli import options, output
from raftplug.cli.commands.objects.confirmation import confirm, yes
from raftplug.cli.commands.objects.show import show_secrets
from raftplug.cli.commands.objects.timers import in_seconds, shortened
from raftplug.errors import QueryFailed, RaftplugError, Unavailable
from raftplug.inspection.foreign import short

if TYPE_CHECKING:
    from raftplug.client.client import Client

_ALL: Final = "all"


@click.command("messages")
@click.argument("name", required=False, metavar="[KEY]")  # The name `key` is taken by --key-file.
@click.option(
    "--limit", type=click.IntRange(1, 10**9), default=100, show_default=True, metavar="N", help="List at most N."
)
@click.option("--retry", metavar="ID", help="Deliver the kept message with this ID again; `all` retries all of them.")
@click.option("--discard", metavar="ID", help="Remove the kept message with this ID; `all` removes all of them.")
@click.option("--discard-lane", metavar="LANE", help="Remove all messages of this lane of the object KEY, kept or not.")
@yes
@show_secrets
@options.request_options(60.0)
def command(
    target: options.Target,
    timeout: float,
    as_json: bool,
    name: str | None,
    limit: int,
    retry: str | None,
    discard: str | None,
    discard_lane: str | None,
    yes: bool,
    show_secrets: bool,
) -> None:
    """List kept outbox messages, and retry or discard them.

    A message is kept once it has used up the `attempts` of its worker. The later messages of its lane wait until it is
    discarded, or retried and acknowledged. KEY restricts the list, and `--retry all` or `--discard all`, to the
    messages that one object has emitted. The table shortens long cells; --json does not.

    BLOCKS tells whether later messages wait in the message's lane.

    A retried message starts again with attempt 1. --discard and --discard-lane ask for confirmation.

    \b
    Examples:
      raftplug objects messages --group accounts
      raftplug objects messages alice --retry all --group accounts
    """
    from raftplug.classes import calls
    from raftplug.client.objects.export import check_key, is_keyed

    if [retry, discard, discard_lane].count(None) < 2:
        raise click.UsageError("--retry, --discard and --discard-lane exclude each other")
    with target.connect() as client:
        has_keys = is_keyed(client, timeout)
        if name is not None or discard_lane is not None:
            check_key(client, name, timeout)
        kept = (row for row in _kept(client, timeout) if name in (None, row["key"]))
        if discard_lane is not None:
            confirm(f"Discard all messages of the lane {short(discard_lane)}?", yes)
            count = _discard_lane(client, timeout, name, calls.checked_key(discard_lane, "a lane"))
            _report("discarded", count, as_json, "")
        elif retry is not None:
            _report("retried", _resolve(client, timeout, calls.RETRY_MESSAGES, _ids(kept, retry, name)), as_json)
        elif discard is not None:
            ids = _ids(kept, discard, name)
            if ids:
                confirm(f"Discard {_counted(len(ids))}?", yes)
            _report("discarded", _resolve(client, timeout, calls.ACKNOWLEDGE_MANY, ids), as_json)
        else:
            rows = [row | {"body": _body(row["body"], show_secrets)} for row in islice(kept, limit + 1)]
            _print(rows[:limit], len(rows) > limit, has_keys, as_json)


def _kept(client: Client, timeout: float) -> Iterator[dict[str, Any]]:
    """Yield the kept messages, oldest first, with their bodies still encoded."""
    from raftplug.classes.calls import FAILED_MESSAGES, MOST_KEYS, NEEDS_LANES

    id = ""
    try:
        while page := client.read({FAILED_MESSAGES: [id, MOST_KEYS]}, timeout):
            for id, attempts, key, wall_us, body, blocks_lane, error in page:
                emitted = datetime.fromtimestamp(wall_us / 1e6, UTC).isoformat()
                head = {"key": key or None, "id": id, "emitted": emitted}
                yield head | {"attempts": attempts, "blocks_lane": blocks_lane, "body": body, "error": error}
    except QueryFailed as refusal:
        if refusal.kind != "ValueError":  # That is how earlier releases refuse an unknown query.
            raise
        raise Unavailable(f"kept messages work {NEEDS_LANES}") from None


def _body(encoded: bytes, shows_secrets: bool) -> Any:
    from raftplug import codec
    from raftplug.classes.stored.json_forms import plain_to_json

    return plain_to_json(codec.decode(encoded), shows_secrets)


def _ids(kept: Iterator[dict[str, Any]], selection: str, key: str | None) -> list[str]:
    ids = [row["id"] for row in kept if selection in (_ALL, row["id"])]
    if not ids and selection != _ALL:
        owner = "" if key is None else f" for the object {short(key)}"
        raise RaftplugError(f"no message is kept{owner} under the id {short(selection)}: list them again")
    return ids


def _resolve(client: Client, timeout: float, request: str, ids: list[str]) -> int:
    """Retry or acknowledge messages, and return how many of them that has changed."""
    from raftplug.classes.calls import MOST_KEYS

    parts = (ids[start : start + MOST_KEYS] for start in range(0, len(ids), MOST_KEYS))
    return sum(client.propose({request: part}, timeout) for part in parts)


def _discard_lane(client: Client, timeout: float, key: str | None, lane: str) -> int:
    from raftplug.classes.calls import DISCARD_LANE
    from raftplug.client.objects.protocols import await_protocol_10

    await_protocol_10(client, timeout, "lanes can be discarded")
    total, is_empty = 0, False
    while not is_empty:
        count, is_empty = client.propose({DISCARD_LANE: [key or "", lane]}, timeout)
        total += count
    return total


def _counted(count: int, adjective: str = "kept ") -> str:
    return f"{count:,} {adjective}{'message' if count == 1 else 'messages'}"


def _report(action: str, count: int, as_json: bool, adjective: str = "kept ") -> None:
    if as_json:
        output.emit_json({action: count})
    else:
        output.say(f"{action} {_counted(count, adjective)}")


def _print(rows: list[dict[str, Any]], has_more: bool, has_keys: bool, as_json: bool) -> None:
    if as_json:
        output.emit_json({"messages": rows, "more": has_more})
        return
    if not rows:
        output.note("no kept messages")
        return
    header = ["KEY", "ID", "EMITTED", "ATTEMPTS", "BLOCKS", "BODY", "ERROR"]
    cells = []
    for row in rows:
        body = output.readable_json(row["body"])
        blocks = "yes" if row["blocks_lane"] else "no"
        cells.append([row["key"], row["id"], in_seconds(row["emitted"]), row["attempts"], blocks, body, row["error"]])
    first = 0 if has_keys else 1
    output.emit_table(header[first:], [list(map(shortened, row[first:])) for row in cells])
    if has_more:
        output.note("there are more messages: raise --limit")
