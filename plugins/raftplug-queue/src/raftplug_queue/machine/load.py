"""The typical load for `raftplug bench`: one worker, and jobs that are put, reserved and deleted."""

from __future__ import annotations

from typing import Any, Final

from raftplug_queue.machine.requests import MAX_TTL_S, SECOND

_LEASE: Final = 1
_TUBE: Final = "default"
_BODY: Final = bytes(100)
_JOBS_PER_ROUND: Final = 1_000
_STEPS_PER_JOB: Final = 3


def transition(number: int) -> dict[str, Any]:
    """Return the transition with this number.  Each round begins by granting or renewing the worker's lease."""
    rounds, position = divmod(number, 1 + _JOBS_PER_ROUND * _STEPS_PER_JOB)
    if number == 0:
        return {"op": "grant", "lease": _LEASE, "ttl": MAX_TTL_S * SECOND}
    if position == 0:
        return {"op": "renew", "lease": _LEASE}
    jobs, step = divmod(position - 1, _STEPS_PER_JOB)
    job_id = rounds * _JOBS_PER_ROUND + jobs + 1  # The queue numbers its jobs from 1.
    if step == 0:
        return {"op": "put", "tube": _TUBE, "body": _BODY}
    if step == 1:
        return {"op": "reserve", "lease": _LEASE, "ticket": job_id, "tubes": [_TUBE]}
    return {"op": "delete", "id": job_id, "lease": _LEASE, "ticket": job_id}
