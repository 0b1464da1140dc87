"""A replicated work queue: the state machine `queue`, its Python client, a Celery broker and a beanstalkd service."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftplug import hookimpl, lazy

if TYPE_CHECKING:
    import click

    from raftplug import Node
    from raftplug_queue.errors import Draining as Draining
    from raftplug_queue.errors import JobLost as JobLost
    from raftplug_queue.errors import NoJob as NoJob
    from raftplug_queue.job import AsyncJob as AsyncJob
    from raftplug_queue.job import Job as Job
    from raftplug_queue.jobs import AsyncJobs as AsyncJobs
    from raftplug_queue.jobs import Jobs as Jobs
    from raftplug_queue.machine.queue import WorkQueue as WorkQueue
    from raftplug_queue.stats import JobInfo as JobInfo
    from raftplug_queue.stats import TubeStats as TubeStats

_HOMES = {
    "raftplug_queue.errors": ["Draining", "JobLost", "NoJob"],
    "raftplug_queue.job": ["AsyncJob", "Job"],
    "raftplug_queue.jobs": ["AsyncJobs", "Jobs"],
    "raftplug_queue.machine.queue": ["WorkQueue"],
    "raftplug_queue.stats": ["JobInfo", "TubeStats"],
}
if not TYPE_CHECKING:
    __all__ = sorted(name for names in _HOMES.values() for name in names)
    __getattr__, __dir__ = lazy.exports(__name__, _HOMES)


def _machine() -> WorkQueue:
    from raftplug_queue.machine.queue import WorkQueue

    return WorkQueue()


async def _serve(node: Node, group: str, url: str) -> None:
    from raftplug_queue.beanstalkd.service import serve

    await serve(node, group, url)


def _check(url: str) -> None:
    from raftplug_queue.beanstalkd.service import listener_of

    listener_of(url)


vars(_serve).update(check=_check, machines=("queue",))


@hookimpl
def raftplug_state_machines() -> dict[str, Any]:
    return {"queue": _machine}


@hookimpl
def raftplug_services() -> dict[str, Any]:
    return {"beanstalkd": _serve}


@hookimpl
def raftplug_commands() -> list[click.Command]:
    from raftplug_queue.commands import queue

    return [queue]
