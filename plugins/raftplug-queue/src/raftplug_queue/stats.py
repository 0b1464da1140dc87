"""What `peek` and `stats` return.  Times are in seconds, and rely on the wall clocks of the leader and this host."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any

from raftplug_queue.machine.requests import SECOND


def _since(wall_us: int) -> float:
    return max(0.0, time.time() - wall_us / SECOND) if wall_us else 0.0


def _until(wall_us: int) -> float:
    return max(0.0, wall_us / SECOND - time.time())


@dataclass(frozen=True)
class JobInfo:
    """The state of a job.  `time_left` is the rest of its delay or reservation; `attempts` is its limit, or 0."""

    id: int
    tube: str
    state: str
    priority: int
    age: float
    delay: float
    ttr: float
    time_left: float
    reserves: int
    timeouts: int
    releases: int
    buries: int
    kicks: int
    attempts: int
    key: str | None
    body: bytes


@dataclass(frozen=True)
class TubeStats:
    """The jobs of a tube by state, its waiting workers, the age of its oldest ready job, and the rest of its pause.

    `consumers` counts Celery's workers and other kombu consumers; `bytes` is the tube's part of the quota.
    """

    tube: str
    ready: int = 0
    reserved: int = 0
    delayed: int = 0
    buried: int = 0
    waiting: int = 0
    oldest_age: float = 0.0
    pause_left: float = 0.0
    consumers: int = 0
    bytes: int = 0


def job_info(answer: dict[str, Any]) -> JobInfo:
    """Read the answer to the queries `job` and `first`."""
    fields = {**answer, "delay": answer["delay"] / SECOND, "ttr": answer["ttr"] / SECOND}
    age, left = _since(fields.pop("created")), _until(fields.pop("until"))
    return JobInfo(age=age, time_left=left, **fields)


def tube_stats(answer: dict[str, Any]) -> TubeStats:
    """Read the answer to the query `tube`."""
    counts = {name: answer[name] for name in ("tube", "ready", "reserved", "delayed", "buried", "waiting")}
    counts |= {name: answer.get(name, 0) for name in ("consumers", "bytes")}
    return TubeStats(**counts, oldest_age=_since(answer["oldest"]), pause_left=_until(answer["until"]))
