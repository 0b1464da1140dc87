"""Random requests for raftplug's state machine tests, which check that replicas and restored snapshots agree.

Names come from tiny alphabets, and ids from the current state.  Otherwise nearly every request would name a job or
lease that does not exist, and test nothing.
"""

from __future__ import annotations

from random import Random
from typing import Any

from raftplug_queue.machine.requests import SECOND
from raftplug_queue.machine.state import QueueState


def transition(queue: QueueState, random: Random) -> dict[str, Any]:
    """Return a random transition for the state machine version that the group runs.  The queue may refuse it."""
    if random.random() < 0.1:
        return {"op": "batch", "requests": [transition(queue, random) for _ in range(3)]}
    pick = random.choice
    tube = pick("abc")
    delay = pick((0, 0, 0, SECOND))
    id = max(0, queue.last_id - random.randrange(5))
    lease = pick([*queue.holders.by_lease, 1])
    ticket = queue.total + random.randrange(9)
    job = queue.store.get(id)
    held = {"id": id, "lease": lease, "ticket": ticket}
    if job is not None:
        held |= {"lease": job.lease, "ticket": job.ticket}
    tickets = {"lease": held["lease"], "tickets": [held["ticket"], ticket]}
    new = {"body": random.randbytes(4), "priority": pick((0, 2000)), "attempts": pick((0, 1, 2))}
    binding = {"tube": tube, "exchange": "x", "kind": pick(("direct", "topic", "fanout")), "pattern": pick("a#")}
    options = {"count": pick((1, 3)), **{flag: random.random() < 0.5 for flag in ("wait", "untimed", "fair")}}
    requests: dict[str, dict[str, Any]] = {
        "put": {"tube": tube, **new, "delay": delay, "ttr": pick((1, 60)) * SECOND, "key": pick((None, None, "k"))},
        "reserve": {"lease": lease, "ticket": ticket, "tubes": [tube, pick("abc")], **options},
        "reserve_job": {"id": id, "lease": lease, "ticket": ticket},
        "delete": held,
        "release": {**held, "delay": delay},
        "bury": held,
        "touch": tickets,
        "cancel": {**tickets, "unused": pick((True, False))},
        "kick": {"tube": tube, "state": pick(("buried", "delayed")), "count": 2},
        "kick_job": {"id": id},
        "purge": {"tube": tube, "count": 5},
        "pause": {"tube": tube, "delay": delay, "keep": pick((True, False))},
        "drain": {"on": random.random() < 0.1},
        "grant": {"lease": random.randrange(5), "ttl": pick((2, 100)) * SECOND},
        "renew": {"lease": lease},
        "revoke": {"lease": lease},
        "pin": {"lease": lease, pick(("add", "drop")): [tube]},
        "bind": {**binding, "lease": pick((0, lease)), "limit": pick((0, 2))},
        "unbind": binding,
        "unbind_all": {"tube": tube},
        "publish": {"exchange": pick(("", "x")), "routing_key": tube, **new, "transient": pick((True, False))},
    }
    if queue.agreed > 1:
        key = pick("kl")
        flag = random.random() < 0.5
        staged = pick((None, None, "p"))
        value = {"key": key, "data": random.randbytes(4), "staged": staged, "ttl": delay}
        for op in ("put", "publish"):
            requests[op] |= {"room": pick(("", "work")), "staged": staged, "chord": pick((None, None, key))}
        requests["reserve"] |= {"lazy": flag, "ordered": pick((True, False))}
        requests["bury"] = {**held, "hold_back": flag}
        requests["bind"] |= {"ttl": delay, "keeps_jobs": flag}
        requests |= {
            "start": {**held, "once": flag},
            "consume": {"lease": lease, "ticket": pick((1, 2)), "tubes": [tube] if flag else []},
            "excuse": {},
            "stage": {"key": "p", "number": pick((0, 1)), "data": random.randbytes(4)},
            "set": {**value, "final": flag},
            "forget": {"key": pick("klp")},
            "join": {**value, "member": pick("mn")},
            "resize": {"key": key, "size": 2, "ttl": delay},
            "finish": {"key": key},
        }
    if queue.agreed > 2:
        requests["delete"] = pick((held, {**held, "lease": 9, "late": True}))  # Lease 9 is never granted.
        requests["open"] = {"key": pick("kl"), "sending": pick("st"), "ttl": delay}
    if queue.agreed > 3:
        requests["bind"] |= {"if_empty": pick((True, False))}
        requests["send"] = {"requests": [{"op": "put", **requests["put"]}], "sender": pick((1, 2)), "number": id}
    if queue.agreed > 4:
        requests["expire"] = {"key": pick("klp"), "ttl": delay}
    # Pick these operations more often, since they create the jobs, reservations and leases that the others act on.
    frequent = ["put", "reserve", "reserve", "grant"] * 3
    op = pick([*requests, *frequent])
    return {"op": op, **requests[op]}


def query(queue: QueueState, random: Random) -> dict[str, Any]:
    """Return a random query.  Half are `granted` queries, which ask for a waiting worker's jobs and may block."""
    lease, ticket = random.choice([*queue.holders.waiters, (1, 1)])
    queries: list[dict[str, Any]] = [
        *[{"op": "granted", "lease": lease, "ticket": ticket}] * 3,
        {"op": "first", "tube": random.choice("abc"), "state": random.choice(("ready", "delayed", "buried"))},
        {"op": random.choice(("tubes", "names", "totals", "usage"))},
        {"op": "changed", "keys": ["k", "l"], "serials": [0, queue.values.serial]},
    ]
    return random.choice(queries)
