"""The commands `raftplug lock`, `raftplug election` and `raftplug primitives`.

job.py runs the job of `raftplug lock run`, and supervisor.py stops it before its lock expires.  demo.py is
`raftplug primitives demo`.
"""

from __future__ import annotations

import math
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import click

from raftplug import Client
from raftplug.cli import Target, emit, request_options, target
from raftplug.errors import InvalidArgument
from raftplug.facade import sync
from raftplug.system import require_posix
from raftplug_primitives.arguments import seconds_of
from raftplug_primitives.errors import NotAcquired
from raftplug_primitives.machine.fields import MOST_TTL_S
from raftplug_primitives.requests import proposed, read

_KINDS: Final = ("lock", "semaphore", "election")  # Each kind has separate names.


@click.group("lock")
def lock() -> None:
    """Inspect and break locks, or run a command under one."""


@lock.command("ls")
@request_options()
def list_locks(target: Target, timeout: float, as_json: bool) -> None:
    """List the held locks, semaphores and elections."""
    with target.connect() as client:
        rows = [{**row, "kind": kind} for kind in _KINDS for row in _listed(client, kind, timeout)]
    emit(rows, as_json)


@lock.command("info")
@click.argument("name")
@request_options()
def show_lock(name: str, target: Target, timeout: float, as_json: bool) -> None:
    """Show who holds a lock, and who waits for it.

    NAME may also be a semaphore or an election.
    """
    with target.connect() as client:
        queues = _queues(client, name, timeout)
    rows = [
        {"state": state, **_row(each), "kind": kind}
        for kind, queue in queues.items()
        for state, contenders in (("holds", queue["holders"]), ("waits", queue["waiting"]))
        for each in contenders
    ]
    emit(rows, as_json)


@lock.command("break")
@click.argument("name")
@click.option("--kind", type=click.Choice(_KINDS), help="What to break, if several kinds are held under this name.")
@request_options()
def break_lock(name: str, kind: str | None, target: Target, timeout: float, as_json: bool) -> None:
    """Force-release a lock, semaphore or election.

    The next waiter gets the lock immediately. The previous holder notices the loss within a third of its TTL.
    """
    with target.connect() as client:
        transition = {"op": "break", "kind": kind or _held_kind(client, name, timeout), "name": name}
        tokens = sync(proposed)(client, transition, timeout)
    emit({"name": name, "broken": tokens}, as_json)


def _queues(client: Client, name: str, timeout: float) -> dict[str, Any]:
    """Return the holders and waiters under `name`, by kind."""
    return {kind: sync(read)(client, {"op": "queue", "kind": kind, "name": name}, timeout) for kind in _KINDS}


def _held_kind(client: Client, name: str, timeout: float) -> str:
    """Return the kind of resource that is held under `name`, or "lock" if none is."""
    kinds = [kind for kind, queue in _queues(client, name, timeout).items() if queue["holders"]]
    if len(kinds) > 1:
        choices = " or ".join(f"--kind {kind}" for kind in kinds)
        raise InvalidArgument(f"several kinds are held under the name {name!r}: give {choices}")
    return kinds[0] if kinds else "lock"


def _duration(context: click.Context, parameter: click.Parameter, value: str | None) -> float | None:
    if value is not None and value.strip().lower().removeprefix("+") in ("inf", "infinity"):
        return math.inf
    try:
        return seconds_of(value)
    except InvalidArgument:
        raise click.BadParameter(f"{value!r} is not a duration such as 30, 500ms, 10s or 5m") from None


_DURATION: dict[str, Any] = {"metavar": "DURATION", "callback": _duration, "show_default": True}


@lock.command("run", short_help="Run a command while holding a lock.")
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--ttl", default="10s", help="How long the lock stays held if this process dies.", **_DURATION)
@click.option("--wait", help="Give up after this time; 0 tries once. The default is to wait forever.", **_DURATION)
@click.option(
    "--hold-at-least",
    default="0",
    help="Keep the lock held for at least this long after acquiring it, even if the command exits earlier, so that "
    "cron on a host whose clock is behind does not repeat the job.",
    **_DURATION,
)
@click.option(
    "-E",
    "--conflict-exit-code",
    type=click.IntRange(0, 255),
    default=1,
    show_default=True,
    metavar="N",
    help="The exit code if another process still holds the lock after --wait. With 0, nothing is printed.",
)
@target
def run(
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait: float | None,
    hold_at_least: float,
    conflict_exit_code: int,
    target: Target,
) -> None:
    """Run a command while holding a lock: raftplug lock run NAME -- COMMAND...

    The command runs in its own process group, with the lock's fencing token in RAFTPLUG_LOCK_TOKEN. The whole process
    group gets SIGTERM and then SIGKILL when the command exits, the lock is lost, or this process is killed.

    Exits with the command's exit code, with 1 if the lock was lost or the cluster is unreachable, or with 126 or 127 if
    the command cannot be run.
    """
    from raftplug_primitives.commands.job import run_locked
    from raftplug_primitives.locks import Lock

    require_posix("raftplug lock run")
    if hold_at_least > MOST_TTL_S:
        raise click.BadParameter("the maximum is 24h", param_hint="--hold-at-least")
    with target.connect() as client:
        try:
            code = run_locked(Lock(client, name, ttl, wait), command, hold_at_least)
        except NotAcquired as error:
            code = conflict_exit_code
            if code:
                conflict = click.ClickException(str(error))
                conflict.exit_code = code  # type: ignore[misc]
                raise conflict from None
    raise click.exceptions.Exit(code)


@click.group("election")
def election() -> None:
    """Inspect leader elections.

    To show the candidates, or to end a term, use `raftplug lock info` and `raftplug lock break`.
    """


@election.command("ls")
@request_options()
def list_elections(target: Target, timeout: float, as_json: bool) -> None:
    """List the elections that have a leader."""
    with target.connect() as client:
        rows = _listed(client, "election", timeout)
    emit(rows, as_json)


@click.group("primitives")
def primitives() -> None:
    """List stored primitives, or demonstrate fencing tokens."""


@primitives.command("ls")
@request_options()
def list_names(target: Target, timeout: float, as_json: bool) -> None:
    """List the stored counters, maps, queues and other primitives."""
    with target.connect() as client:
        found = sync(read)(client, {"op": "names"}, timeout)
    emit([_named(kind, name) for kind, name in found], as_json)


def _named(kind: str, name: str) -> dict[str, str]:
    """Return the output row of `raftplug primitives ls` for one stored object, with the kind that users know."""
    if kind == "map" and "/" in name:  # Sets, values and barriers are stored as maps named "KIND/NAME".
        kind, name = name.split("/", 1)
    return {"kind": kind, "name": name}


@primitives.command("demo")
@click.option("--redis", "url", metavar="URL", help="Use this Redis server instead of starting one.")
@click.option("--svg", type=click.Path(dir_okay=False, path_type=Path), help="Write a timeline to this SVG file.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def run_demo(url: str | None, svg: Path | None, as_json: bool) -> None:
    """Demonstrate fencing tokens by pausing a lock holder.

    Two processes each add 1 to a balance under the same lock, and one of them is paused for longer than the lock's
    TTL.  The demo runs once with redis-py's Lock and once with raftplug's, and shows which writes succeed.
    """
    from raftplug_primitives.commands.demo import demo

    demo(url, svg, as_json)


def _listed(client: Client, kind: str, timeout: float) -> list[dict[str, Any]]:
    """Return an output row for each holder of a resource of this kind."""
    found = sync(read)(client, {"op": "list", "kind": kind}, timeout)
    return [{"name": each["name"], **_row(each), "waiting": each["waiting"]} for each in found]


def _row(found: dict[str, Any]) -> dict[str, Any]:
    since = datetime.fromtimestamp(found["since"] // 1_000_000, UTC) if found["since"] else None
    value = {} if found["value"] is None else {"value": found["value"]}
    return {
        "holder": found["holder"],
        "token": found["token"],
        "since": since and f"{since:%Y-%m-%dT%H:%M:%SZ}",
        **value,
    }
