"""`raftplug objects timers`: lists pending and failed timers, and stops, retries or discards them."""

from __future__ import annotations

from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

import click

from raftplug.cli import options, output
from raftplug.cli.commands.objects.confirmation import confirm, yes
from raftplug.cli.commands.objects.show import show_secrets
from raftplug.errors import RaftplugError
from raftplug.inspection.foreign import short

if TYPE_CHECKING:
    from raftplug.client.objects.timers import GroupTimers

_ALL: Final = "all"
_WIDEST_CELL: Final = 100


@click.command("timers")
@click.argument("name", required=False, metavar="[KEY]")  # The name `key` is taken by --key-file.
@click.option("--failed", "only_failed", is_flag=True, help="List only the failed timers.")
@click.option(
    "--limit", type=click.IntRange(1, 10**9), default=100, show_default=True, metavar="N", help="List at most N timers."
)
@click.option("--retry", metavar="ID", help="Run the failed timer with this ID again; `all` retries all failed timers.")
@click.option("--discard", metavar="ID", help="Remove the failed timer with this ID; `all` removes all failed timers.")
@click.option("--stop", is_flag=True, help="Keep the object's due timers as failed ones, instead of running them.")
@yes
@show_secrets
@options.request_options(60.0)
def command(
    target: options.Target,
    timeout: float,
    as_json: bool,
    name: str | None,
    only_failed: bool,
    limit: int,
    retry: str | None,
    discard: str | None,
    stop: bool,
    yes: bool,
    show_secrets: bool,
) -> None:
    """List timers, retry or discard failed ones, or stop overdue ones.

    Failed timers come first, each with its ID, its error and the time at which it failed. Pending timers show the time
    at which they are due. KEY restricts the list, and `--retry all` or `--discard all`, to one object. The table
    shortens long cells; --json does not.

    Listing the pending timers of all keyed objects requires a new snapshot, as an export does. --failed avoids that.

    A timer that fails again after --retry is listed with a new ID. --discard asks for confirmation.

    --stop is for an object that never catches up with its timers, which `status` reports as timers_overdue. The object
    then accepts writes and can be deleted. Keyed objects need KEY.

    \b
    Examples:
      raftplug objects timers --group wallets
      raftplug objects timers alice --retry all --group wallets
      raftplug objects timers alice --stop --group wallets
    """
    from raftplug.client.objects.corrections import require_base_class
    from raftplug.client.objects.export import check_key, is_keyed
    from raftplug.client.objects.timers import GroupTimers

    if (retry is not None) + (discard is not None) + stop > 1:
        raise click.UsageError("--retry, --discard and --stop exclude each other")
    with target.connect() as client:
        has_keys = is_keyed(client, timeout)
        require_base_class(client, timeout)
        if name is not None:
            check_key(client, name, timeout)
        timers = GroupTimers(client, timeout, show_secrets)
        if stop:
            if has_keys and name is None:
                raise click.UsageError("--stop needs the KEY of an object")
            _report("stopped", timers.stop(name), as_json, "due")
        elif retry is not None:
            _report("retried", _resolve(timers, name, retry, retries=True), as_json)
        elif discard is not None:
            confirm("Discard all failed timers?" if discard == _ALL else "Discard this failed timer?", yes)
            _report("discarded", _resolve(timers, name, discard, retries=False), as_json)
        else:
            pending = () if only_failed else timers.pending(name, has_keys)
            rows = list(islice(chain(timers.failed(name, limit + 1), pending), limit + 1))
            _print(rows[:limit], len(rows) > limit, has_keys, as_json)


def _resolve(timers: GroupTimers, key: str | None, selection: str, retries: bool) -> int:
    """Retry or discard the failed timer whose id is `selection`, or all of them for "all".  Return how many."""
    resolve_one = timers.retry if retries else timers.discard
    if key is not None:
        ids = [failure.id for failure in timers.failures(key) if selection in (_ALL, failure.id)]
        count = sum(resolve_one(id) is not False for id in ids)  # None means success, but the result was not cached.
    elif selection == _ALL:
        count = timers.retry_all() if retries else timers.discard_all()
    else:
        count = int(resolve_one(selection) is not False)
    if not count and selection != _ALL:
        raise RaftplugError(f"no failed timer is kept under the id {short(selection)}: list them again")
    return count


def _report(action: str, count: int, as_json: bool, kind: str = "failed") -> None:
    if as_json:
        output.emit_json({action: count})
    else:
        output.say(f"{action} {count:,} {kind} {'timer' if count == 1 else 'timers'}")


def _print(rows: list[dict[str, Any]], has_more: bool, has_keys: bool, as_json: bool) -> None:
    if as_json:
        output.emit_json({"timers": rows, "more": has_more})
        return
    if not rows:
        output.note("no timers")
        return
    header = ["KEY", "STATUS", "ID", "TIME", "CALL", "ERROR"]
    cells = [[row["key"], row["status"], row["id"], in_seconds(row["time"]), _call(row), row["error"]] for row in rows]
    first = 0 if has_keys else 1
    output.emit_table(header[first:], [list(map(shortened, row[first:])) for row in cells])
    if has_more:
        output.note("there are more timers: raise --limit")


def shortened(cell: str | None) -> str | None:
    """Cut the middle out of a long key, call or error.  --json shows them in full."""
    if not isinstance(cell, str) or len(cell) <= _WIDEST_CELL:
        return cell
    kept = (_WIDEST_CELL - len("...")) // 2
    return f"{cell[:kept]}...{cell[-kept:]}"


def in_seconds(time: str | None) -> str | None:
    """Shorten an ISO 8601 time in UTC to whole seconds."""
    return time and time[: len("2030-01-31T12:00:00")] + "Z"


def _call(timer: dict[str, Any]) -> str:
    """Format a timer's method call like source code, with its arguments as JSON."""
    if timer["args"] is None:
        return f"{timer['method']}(...)"
    keywords = [f"{name}={output.readable_json(value)}" for name, value in timer["kwargs"].items()]
    arguments = [*map(output.readable_json, timer["args"]), *keywords]
    return f"{timer['method']}({', '.join(arguments)})"
