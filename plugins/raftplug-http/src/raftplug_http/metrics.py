"""/metrics for Prometheus, /healthz and /readyz."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import accumulate
from typing import Any, Final

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import (
    CollectorRegistry,
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.registry import Collector
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from raftplug import Node
from raftplug.errors import ClusterError, RaftplugError
from raftplug.kit.batching import nothing
from raftplug.kit.listener import Right
from raftplug_http.routes import Endpoint

_LABELS: Final = ["group", "node"]
_GAUGES: Final = {
    "term": "Term of the node.",
    "commit": "Index of the last committed entry that the node knows.",
    "applied": "Index of the last entry that the state machine has applied.",
    "last": "Index of the last entry in the log.",
    "lag": "Committed entries that the node knows and has not applied.",
    "is_leader": "1 if the node leads the group.",
    "has_leader": "1 if the node knows a leader.",
    "problems": "How many problems `raftplug status` lists for the node.",
    "voters": "How many voters the group has.",
    "sessions": "Sessions of clients.",
    "waiting": "Queries that wait for a change, such as watches.",
    "keys": "Keys in the store.",
    "leases": "Leases.",
    "revision": "Revision of the store.",
    "state_bytes": "Size of the state, as the quota counts it.",
    "quota_bytes": "The group's max_state_bytes; 0 if it has none yet.",
    "history_bytes": "Size of the earlier revisions that the state machine keeps.",
    "log_bytes": "Size of the log.",
    "snapshot_bytes": "Size of the last snapshot.",
    "sessions_bytes": "Size of the results that client sessions keep.",
}
_DURATIONS: Final = {
    "commit": "From the append of an entry by the leader to its commit; of one entry at a time.",
    "turn": "Turns of the node's event loop.",
    "disk": "Transactions of the data directory, most of which is the disk's sync.",
}
_TRAFFIC: Final = ("sent_frames", "sent_bytes", "received_frames", "received_bytes")


class _Status(Collector):
    """The metrics of a node's status.

    Args:
        group: the group's name.
        row: the node's row of the status.
        store: the status of the state machine, or nothing.
    """

    def __init__(self, group: str, row: dict[str, Any], store: dict[str, int]) -> None:
        self._own = [group, str(row["id"])]
        self._measured = row["metrics"]
        self._values = {name: row[name] for name in ("term", "commit", "applied", "last")}
        self._values |= {
            "lag": row["commit"] - row["applied"],
            "is_leader": row["role"] == "leader",
            "has_leader": row["leader"] is not None,
            "problems": len(row["problems"]),
            "voters": len(row["voters"]),
            "sessions": self._measured["sessions"],
            "waiting": self._measured["waiting"],
            **{f"{name}_bytes": size for name, size in row.get("sizes", {}).items()},
            **store,
        }

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics."""
        for name, text in _GAUGES.items():
            if name in self._values:
                gauge = GaugeMetricFamily(f"raftplug_{name}", text, labels=_LABELS)
                gauge.add_metric(self._own, int(self._values[name]))
                yield gauge
        for name, text in _DURATIONS.items():
            found = self._measured[name]
            counts = list(accumulate(found["counts"]))
            buckets = [(str(2**power / 1e6), count) for power, count in enumerate(counts[:-1])]
            histogram = HistogramMetricFamily(f"raftplug_{name}_seconds", text, labels=_LABELS)
            histogram.add_metric(self._own, [*buckets, ("+Inf", counts[-1])], found["total_us"] / 1e6)
            yield histogram
        for place, name in enumerate(_TRAFFIC):
            text = f"{name.replace('_', ' ').capitalize()}, by peer."
            counter = CounterMetricFamily(f"raftplug_{name}", text, labels=[*_LABELS, "peer"])
            for peer, traffic in self._measured["peers"].items():
                counter.add_metric([*self._own, str(peer)], traffic[place])
            yield counter
        refused = CounterMetricFamily("raftplug_refused_frames", "Refused frames.", labels=[*_LABELS, "reason"])
        for reason, count in self._measured["refused"].items():
            refused.add_metric([*self._own, reason], count)
        yield refused


def routes(node: Node, group: str) -> list[Endpoint]:
    """The routes for a group of a node."""
    process = CollectorRegistry()
    ProcessCollector(registry=process)

    async def metrics(request: Request) -> Response:
        registry = CollectorRegistry()
        try:
            row = await asyncio.to_thread(node.status, group)
        except RaftplugError as error:
            return PlainTextResponse(f"{error}\n", 503)
        try:
            found = await node.read_async({"op": "status"}, group=group, consistency="stale")
            store = {name: found[name] for name in ("keys", "leases", "revision")}
        except (RaftplugError, LookupError, TypeError):  # A witness, or another state machine.
            store = {}
        registry.register(_Status(group, row, store))
        return Response(generate_latest(registry) + generate_latest(process), media_type=CONTENT_TYPE_LATEST)

    async def alive(request: Request) -> Response:
        return PlainTextResponse("ok\n")

    async def ready(request: Request) -> Response:
        """A node is ready if it can answer a linearizable read."""
        try:
            await node.read_async(nothing, group=group, timeout=2)
        except ClusterError as error:
            return PlainTextResponse(f"{error}\n", 503)
        return PlainTextResponse("ok\n")

    return [
        Endpoint("GET", "/metrics", metrics, Right.READ),
        Endpoint("GET", "/healthz", alive, Right.NONE),
        Endpoint("GET", "/readyz", ready, Right.NONE),
    ]
