"""/metrics for Prometheus."""

from __future__ import annotations

import asyncio
from collections import ChainMap
from collections.abc import Iterable
from itertools import accumulate
from typing import Any, Final

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import CollectorRegistry, Metric
from prometheus_client.registry import Collector
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from raftplug import Node
from raftplug.errors import RaftplugError
from raftplug.kit.listener import Right
from raftplug.problems import problems_in
from raftplug_http.groups import Reading, Readings, statuses
from raftplug_http.routes import Endpoint

METRICS: Final = {
    "term": "The node's current term.",
    "commit": "Index of the last entry that the node knows to be committed.",
    "applied": "Index of the last entry that the state machine has applied.",
    "last": "Index of the last entry in the log.",
    "lag": "Number of entries that the leader had committed as of its last append, and the node has not applied yet.",
    "is_leader": "1 if the node leads the group.",
    "has_leader": "1 if the node is the leader, or is hearing from a leader.",
    "writable": "1 if the group can acknowledge a write, as far as the node can tell.",
    "problems": "Number of problems that the node reports.",
    "voters": "Number of voters in the group.",
    "sessions": "Number of client sessions.",
    "waiting": "Number of queries that are waiting for a change, such as watches.",
    "keys": "Keys in the store.",
    "leases": "Leases in the store.",
    "revision": "Revision of the store.",
    "state_bytes": "Size of the state, as the quota counts it.",
    "quota_bytes": "The group's max_state_bytes; 0 if it has none yet.",
    "history_bytes": "Size of the earlier revisions that the state machine keeps.",
    "log_bytes": "Size of the log.",
    "snapshot_bytes": "Size of the last snapshot.",
    "sessions_bytes": "Size of the results cached in client sessions.",
    "snapshot_index": "Index of the last snapshot; 0 if there is none.",
    "snapshot_timestamp_seconds": "Unix time at which this process last made or installed a snapshot.",
    "backup_timestamp_seconds": "Unix time of the group's last backup, rounded down to the minute, or to 1% of "
    "max_backup_age_ms if that is less. Recorded only if that setting or an archive is configured.",
    "problem": "1 for each problem `code` that the node reports.",
    "reachable_voters": "Number of voters whose acknowledgements reach the leader, including the leader. A follower "
    "counts the voters that it hears from and whose disks accept writes.",
    "survivable_failures": "How many more nodes may fail before the group stops; only the leader reports it.",
    "gauges_failed": "1 if some of the state machine's own gauges are missing; /status has the reason.",
    "leader_changes_total": "Number of leader changes that the node has seen.",
    "proposals_failed_total": "Proposals that the node refused because of overload, or that ended without a result.",
    "damage_found_total": "Number of times that this process has found corruption in the replica's stored data.",
    "repairs_total": "Number of times that this process has repaired corruption in the replica's stored data.",
    "commit_seconds": "Time from the leader's append of an entry to its commit; sampled one entry at a time.",
    "requests_total": "Reads and writes that have finished on this node, by `kind`.",
    "request_errors_total": "Reads and writes that have failed on this node, by `kind` and `error`.",
    "request_seconds": "Time from the arrival of a successful request to its response, by `kind`.",
    "started": "0 while the node waits for its transport or opens its data directory, then 1.",
    "build_info": "Always 1, with the labels `version` and `core`.",
    "disk_free_bytes": "Free space on the disk that holds the data directory.",
    "disk_total_bytes": "Size of the disk that holds the data directory.",
    "archive_lag_seconds": "How long the oldest committed entry has waited to be archived; only with archive_dir.",
    "scrub_timestamp_seconds": "Unix time at which the node last completed a scrub of its files; 0 if it never has.",
    "scrub_interval_seconds": "The node's scrub_interval_ms, in seconds; 0 if it does not scrub.",
    "certificate_expiry_timestamp_seconds": "Unix time at which the certificate in a `file` expires.",
    "peers": "Other nodes that share a group with the node.",
    "reachable_peers": "Peers that the node hears from directly.",
    "peer_state": "1 for the current `state` of each `peer`: alive, suspect or dead.",
    "peer_round_trip_seconds": "The minimum of the last three round trips, by `peer`.",
    "peer_clock_offset_seconds": "How far the wall clock of a `peer` is ahead of the node's; negative if it is behind.",
    "redis_round_trip_seconds": "A recent round-trip time to the transport's server, by `server`.",
    "turn_seconds": "Duration of the node's event loop iterations.",
    "disk_seconds": "Duration of the data directory's transactions, which is mostly the time to sync to disk.",
    "sent_frames_total": "Sent frames, by `peer`.",
    "sent_bytes_total": "Sent bytes, by `peer`.",
    "received_frames_total": "Received frames, by `peer`.",
    "received_bytes_total": "Received bytes, by `peer`.",
    "refused_frames_total": "Refused frames, by `reason`.",
}
"""The help text of each metric, keyed by the metric's name without the `raftplug_` prefix."""
_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"  # The only version that every scraper accepts.
_HISTOGRAMS: Final = ("commit_seconds", "request_seconds", "turn_seconds", "disk_seconds")
_TRAFFIC: Final = ("sent_frames", "sent_bytes", "received_frames", "received_bytes")


def type_of(name: str) -> str:
    """Return the Prometheus type of a metric in `METRICS`."""
    return "histogram" if name in _HISTOGRAMS else "counter" if name.endswith("_total") else "gauge"


class _Scrape(Collector):
    """Collects the samples for one /metrics response."""

    def __init__(self, node: Node) -> None:
        self._id = node.id
        self._families = {
            name: Metric(f"raftplug_{name}".removesuffix("_total"), text, type_of(name))
            for name, text in METRICS.items()
        }

    def collect(self) -> Iterable[Metric]:
        """Return the metric families."""
        return self._families.values()

    def response(self) -> Response:
        """Render the collected metrics, plus the standard process metrics, as an HTTP response."""
        registry = CollectorRegistry()
        registry.register(self)
        ProcessCollector(registry=registry)
        return Response(generate_latest(registry), media_type=_CONTENT_TYPE)

    def add(self, group: str, name: str, value: float, suffix: str = "", /, **labels: str) -> None:
        """Add a sample to the metric `name`, labelled with the group and this node.  `suffix` extends its name."""
        labels.update(group=group, node=str(self._id))
        self._families[name].add_sample(f"raftplug_{name}{suffix}", labels, value)

    def add_group(self, group: str, row: dict[str, Any], reading: Reading) -> None:
        """Add one group's metrics, from this node's status of the group (`row`) and its state machine's gauges."""
        measured, codes = row["metrics"], {each.code for each in problems_in(row)}
        values = {
            **{f"{name}_bytes": size for name, size in row["sizes"].items()},
            **{name: row[name] for name in ("term", "commit", "applied", "last", "lag")},
            **{name: measured[name] for name in ("sessions", "waiting", "snapshot_index")},
            **{f"{name}_total": measured[name] for name in ("leader_changes", "proposals_failed")},
            "is_leader": row["role"] == "leader",
            "has_leader": codes.isdisjoint(("no_leader", "group_waiting", "group_failed")),
            "writable": row["obstacle"] is None,
            "problems": len(row["problems"]),
            "voters": len(row["voters"]),
            "reachable_voters": row["voters_up"],
            "survivable_failures": row["survives"],
            "snapshot_timestamp_seconds": measured["snapshot_ms"] and measured["snapshot_ms"] / 1000,
            "backup_timestamp_seconds": row["backup_ms"] and row["backup_ms"] / 1000,
            "damage_found_total": row["damage"]["findings"],
            "repairs_total": row["damage"]["repairs"],
            "gauges_failed": reading.error is not None,
            **reading.store,
        }
        for name, value in values.items():
            if name in METRICS and value is not None:
                self.add(group, name, value)
        for code in sorted(codes):
            self.add(group, "problem", 1, code=code)
        self._add_histogram(group, "commit_seconds", measured["commit"])
        for gauge in reading.gauges:
            name = f"machine_{gauge.name}"
            if name not in self._families:
                self._families[name] = Metric(f"raftplug_{name}", gauge.help or "Of the state machine.", "gauge")
            self.add(group, name, gauge.value, **gauge.labels)

    def add_node(self, group: str, row: dict[str, Any]) -> None:
        """Add the node-wide metrics, taken from `row`, the node's status of any one of its groups.

        They are labelled with `group` only, instead of once for each group, so that sums over groups are correct.
        """
        measured, peers = row["metrics"], row["peer_states"]
        self.add(group, "started", 1)
        self.add(group, "build_info", 1, version=row["version"], core=row["core"])
        for name, size in (row["disk"] or {}).items():
            self.add(group, f"disk_{name}_bytes", size)
        if archive := row.get("archive"):
            self.add(group, "archive_lag_seconds", archive["lag_ms"] / 1000)
        if scrub := row["scrub"]:
            self.add(group, "scrub_timestamp_seconds", (scrub["last_ms"] or 0) / 1000)
            self.add(group, "scrub_interval_seconds", scrub["interval_ms"] / 1000)
        for file, expires in {each["file"]: each["expires"] for each in reversed(row["certificates"])}.items():
            self.add(group, "certificate_expiry_timestamp_seconds", expires, file=file)
        self.add(group, "peers", len(peers))
        self.add(group, "reachable_peers", sum(peer["reachable"] for peer in peers))
        for peer in peers:
            for state in ("alive", "suspect", "dead"):
                self.add(group, "peer_state", peer["state"] == state, peer=str(peer["id"]), state=state)
            if peer["round_trip_us"] is not None:
                self.add(group, "peer_round_trip_seconds", peer["round_trip_us"] / 1e6, peer=str(peer["id"]))
        for id, ahead_us in measured.get("clocks", ()):
            self.add(group, "peer_clock_offset_seconds", ahead_us / 1e6, peer=str(id))
        for server, seconds in measured["round_trips"].items():
            self.add(group, "redis_round_trip_seconds", seconds, server=server)
        for name in ("turn", "disk"):
            self._add_histogram(group, f"{name}_seconds", measured[name])
        for id, traffic in measured["peers"].items():
            for name, count in zip(_TRAFFIC, traffic, strict=True):
                self.add(group, f"{name}_total", count, peer=str(id))
        for reason, count in measured["refused"].items():
            self.add(group, "refused_frames_total", count, reason=reason)

    def add_requests(self, group: str, kinds: dict[str, Any]) -> None:
        """Add the request counts, errors and latencies of a group.  `kinds` has the counters for each request kind.

        Only a limited number of groups get their own counters.  The rest share one set, with `group` set to "(others)".
        """
        for kind, meter in kinds.items():
            self.add(group, "requests_total", sum(meter["counts"]) + sum(meter["errors"].values()), kind=kind)
            for error, count in meter["errors"].items():
                self.add(group, "request_errors_total", count, kind=kind, error=error)
            self._add_histogram(group, "request_seconds", meter, kind=kind)

    def _add_histogram(self, group: str, name: str, durations: dict[str, Any], **labels: str) -> None:
        *counts, total = accumulate(durations["counts"])
        for power, count in enumerate(counts):
            self.add(group, name, count, "_bucket", le=str(2**power / 1e6), **labels)
        self.add(group, name, total, "_bucket", le="+Inf", **labels)
        self.add(group, name, total, "_count", **labels)
        self.add(group, name, durations["total_us"] / 1e6, "_sum", **labels)


def routes(node: Node, served: str, readings: Readings) -> list[Endpoint]:
    """Return the /metrics route for a running node."""

    def render(rows: dict[str, dict[str, Any]], found: dict[str, Reading]) -> Response:
        scrape = _Scrape(node)
        for group in rows:
            scrape.add_group(group, rows[group], found[group])
        for group, kinds in ChainMap(*(row["metrics"]["requests"] for row in rows.values())).items():
            scrape.add_requests(group, kinds)
        scrape.add_node(served, next(iter(rows.values())))
        return scrape.response()

    async def metrics(request: Request) -> Response:
        try:
            rows = await statuses(node)
        except RaftplugError as error:
            return PlainTextResponse(f"{error}\n", 503)
        return await asyncio.to_thread(render, rows, await readings.read(rows))

    return [Endpoint("GET", "/metrics", metrics, Right.READ)]


def standby_routes(node: Node, served: str) -> list[Endpoint]:
    """Return the /metrics route for a node that has not started."""

    async def metrics(request: Request) -> Response:
        scrape = _Scrape(node)
        scrape.add(served, "started", 0)
        for group in node.leaders():
            scrape.add(group, "has_leader", 0)
            scrape.add(group, "writable", 0)
        return scrape.response()

    return [Endpoint("GET", "/metrics", metrics, Right.READ)]
