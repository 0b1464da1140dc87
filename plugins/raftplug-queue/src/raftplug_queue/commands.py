"""The `raftplug queue` command and its subcommands.  A tube is a named queue of jobs, as in beanstalkd."""

from __future__ import annotations

import base64
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from raftplug import reading
from raftplug.cli import Target, binary_stdout, echo, emit, request_options
from raftplug.outcomes import may_take_effect
from raftplug_queue.machine.requests import MAX_BODY, MAX_U32, PRIORITY, TTR_S

if TYPE_CHECKING:
    from raftplug_queue.jobs import Jobs

_tube = click.option("--tube", default="default", show_default=True, metavar="NAME", help="The tube, or Celery queue.")


@contextmanager
def _jobs(target: Target, timeout: float, tube: str = "default") -> Iterator[Jobs]:
    from raftplug_queue.jobs import Jobs

    with target.connect() as client:
        yield Jobs(client, tube, timeout=timeout)


def _row(record: Any) -> dict[str, Any]:
    return {name: round(value, 3) if type(value) is float else value for name, value in asdict(record).items()}


@click.group("queue")
def queue() -> None:
    """Put, inspect and kick the jobs of a work queue."""


@queue.command()
@click.argument("body")
@_tube
@click.option(
    "--priority",
    type=click.IntRange(0, MAX_U32),
    default=PRIORITY,
    show_default=True,
    metavar="N",
    help="The job's priority; 0 is the most urgent.",
)
@click.option("--delay", default="0", metavar="TIME", help="The delay until the job is ready, such as 30s or 5min.")
@click.option(
    "--ttr", default=f"{TTR_S}s", show_default=True, metavar="TIME", help="The time to run: how long reservations last."
)
@click.option("--attempts", type=click.IntRange(1, MAX_U32), metavar="N", help="Bury the job after N failed attempts.")
@click.option("--dedup-key", metavar="TEXT", help="Do not add the job if the tube already has one with this key.")
@request_options()
def put(
    body: str,
    tube: str,
    delay: str,
    ttr: str,
    dedup_key: str | None,
    target: Target,
    timeout: float,
    as_json: bool,
    **options: Any,
) -> None:
    """Add a job, and print its id.

    If BODY is -, the body is read from standard input, byte for byte.
    """
    options.update(delay=delay, ttr=ttr, key=dedup_key)
    data = sys.stdin.buffer.read(MAX_BODY + 1) if body == "-" else os.fsencode(body)
    with _jobs(target, timeout, tube) as jobs:
        id = jobs.put(data, **options)
    emit({"id": id} if as_json else id, as_json)


@queue.command()
@click.option("--tube", metavar="NAME", help="Show only this tube.")
@request_options()
def stats(tube: str | None, target: Target, timeout: float, as_json: bool) -> None:
    """Show each tube's depth and age, and the quota usage.

    In the usage table, "temporary" counts the messages in temporary queues: rpc:// results, worker commands and events.
    "results" counts what the Celery result backend raftplug:// has stored.
    """
    with _jobs(target, timeout, tube or "default") as jobs:
        rows = list(map(_row, [jobs.stats()] if tube else jobs.tubes()))
        usage = {} if tube else jobs.usage()
    used = [{"quota_used_by": kind, "count": count, "bytes": size} for kind, (count, size) in usage.items()]
    emit({"tubes": rows, "usage": used} if as_json else rows, as_json)
    if not as_json and any(each["count"] for each in used):
        echo()
        emit(used, False)


@queue.command()
@click.argument("which", metavar="[ID|ready|delayed|buried]", default="ready")
@_tube
@click.option("--raw", is_flag=True, help="Print only the body, byte for byte. In a terminal, escapes are used.")
@request_options()
def peek(which: Any, tube: str, raw: bool, target: Target, timeout: float, as_json: bool) -> None:
    """Show a job without reserving it.

    Give a job id, or a state to see the tube's next job in that state. The default is the next ready job. A body that
    is not valid UTF-8 is shown as body_base64.
    """
    if raw and as_json:
        raise click.UsageError("give either --raw or --json")
    with _jobs(target, timeout, tube) as jobs:
        job = jobs.peek(reading.integer(which) if which.isdecimal() else which)
    if job is None:
        raise click.ClickException(f"there is no job {which}" if which.isdecimal() else f"{tube} has no {which} job")
    if raw:
        with binary_stdout() as stdout:
            stdout.write(job.body)
        return
    row = _row(job)
    try:
        row["body"] = job.body.decode()
    except UnicodeError:
        row["body_base64"] = base64.b64encode(row.pop("body")).decode()
    emit(row, as_json)


@queue.command()
@click.argument("count", type=click.IntRange(0), required=False)
@_tube
@click.option("--delayed", is_flag=True, help="Kick delayed jobs instead of buried ones.")
@click.option("--job", type=click.IntRange(0), metavar="ID", help="Kick only this job.")
@request_options()
def kick(
    count: int | None, tube: str, delayed: bool, job: int | None, target: Target, timeout: float, as_json: bool
) -> None:
    """Make a tube's buried jobs ready again.

    With COUNT, only the first COUNT jobs are kicked.
    """
    if job is not None and count is not None:
        raise click.UsageError("give either COUNT or --job")
    with _jobs(target, timeout, tube) as jobs:
        if job is not None and not jobs.kick_job(job):
            raise click.ClickException(f"there is no buried or delayed job {job}")
        emit({"kicked": jobs.kick(count, delayed=delayed) if job is None else 1}, as_json)


@queue.command()
@request_options()
def bindings(target: Target, timeout: float, as_json: bool) -> None:
    """List the queues of Celery and kombu, with their bindings."""
    with _jobs(target, timeout) as jobs:
        rows = [dict(zip(("tube", "exchange", "kind", "pattern"), row, strict=True)) for row in jobs.bindings()]
    emit({"bindings": rows} if as_json else rows, as_json)


@queue.command()
@click.argument("tubes", metavar="TUBE...", nargs=-1, required=True)
@request_options()
def delete(tubes: tuple[str, ...], target: Target, timeout: float, as_json: bool) -> None:
    """Delete tubes with their bindings and jobs.

    Jobs that are currently reserved are not deleted, and stay with their workers.
    """
    from raftplug_queue.jobs import Jobs

    with target.connect() as client:
        count = Jobs(client, tubes[0], timeout=timeout).delete_tube()
        with may_take_effect("some of the tubes were deleted"):
            count += sum(Jobs(client, tube, timeout=timeout).delete_tube() for tube in tubes[1:])
    emit({"deleted_jobs": count}, as_json)


@queue.command()
@click.option("--off", is_flag=True, help="Accept new jobs again.")
@request_options()
def drain(off: bool, target: Target, timeout: float, as_json: bool) -> None:
    """Refuse new jobs, so that workers can empty the queue.

    Draining applies to all tubes and nodes, and lasts until you run this command with --off. Nothing is deleted.
    """
    with _jobs(target, timeout) as jobs:
        jobs.drain(not off)
    emit({"draining": not off}, as_json)
