"""The sections of docs/performance.md: each measures its figures, and returns them as Markdown."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import tempfile
import textwrap
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import distance
import fleet
import groups
import locks
import peers
import scale
from figures import spread

from raftplug.bench import core, e2e
from raftplug.bench.record import Record, Report
from raftplug.transport.embedded_server import EmbeddedServer


@dataclass
class Section:
    text: str
    headline: str = ""  # For the README.
    records: list[Record] = field(default_factory=list)  # For a chart.


def number(value: float, digits: int = 3) -> str:
    return f"{float(f'{value:.{digits}g}'):,.10g}"


def cell(runs: Sequence[float] | None, digits: int = 3) -> str:
    """Median and range."""
    if not runs:
        return "not measured"
    low, median, high = (number(value, digits) for value in spread(list(runs)))
    return median if low == high else f"{median} ({low}\N{EN DASH}{high})"


def times(runs: list[float]) -> str:
    return f"{number(spread(runs)[1], 2)}\N{MULTIPLICATION SIGN}"


def ratios(above: Sequence[float], below: Sequence[float]) -> list[float]:
    return [over / under for over, under in zip(above, below, strict=True)]


def table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in (head, ["---"] * len(head), *rows))


def script(name: str, **options: object) -> Any:
    """Run a script of this folder, and return its JSON."""
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "figures.json")
        words = [f"--{option}={value}" for option, value in {**options, "json": file}.items()]
        command = [sys.executable, str(Path(__file__).with_name(name)), *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=1800)
        if done.returncode:
            raise RuntimeError(f"{name} failed:\n{done.stderr[-2000:]}")
        return json.loads(file.read_text())


def cores(smoke: bool) -> Section:
    report = Report()
    core.measure(report, quick=smoke, seconds=0.001 if smoke else 0.05, step=lambda: None)
    runs = {(each.name, each.payload_bytes, each.window, each.core): each.runs for each in report.records}
    rows = []
    for name, size, window, which in runs:
        if window and which == "cython":
            slow, fast = (runs[name, size, window, each] for each in ("python", "cython"))
            label = f"{size} B" if name == "commit" else f"{size} B, an object per entry"
            rows.append([label, number(window, 5), cell(slow), cell(fast), cell(ratios(fast, slow), 2)])
    python, cython = (cell(runs["log_bytes_per_entry", 16, None, each]) for each in ("python", "cython"))
    return Section(
        table(["payload", "batch", "Python", "Cython", "Cython / Python"], rows)
        + f"\n\nAn entry of 16 bytes takes {cython} bytes of memory in the compiled log, {python} in the Python log.",
        f"{times(report.ratio_runs['core.w64.cython_over_python'])} the entries per second",
        report.records,
    )


def end_to_end(smoke: bool) -> Section:
    report, found = Report(), list[e2e.Runs]()
    with EmbeddedServer(real=True) as server:
        for which, transport in (("cython", "tcp"), ("cython", "unix"), ("python", "tcp")):
            found.append(defaultdict(list))
            url = server.url if transport == "tcp" else server.unix_url
            with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
                e2e._round(url, Path(directory), which, found[-1], True, 0.01 if smoke else None)
            for (name, unit, window), runs in found[-1].items():
                own = None if name.startswith("floor") else which
                if own or which == "cython":
                    report.add("e2e", f"{transport}.{name}", runs, unit, core=own, payload_bytes=16, window=window)
    lone, floor = ("loop_p50", "us", 1), ("floor_fdatasync_p50", "us", 1)
    labels = {
        "one write in the leader's process, p50, µs": lone,
        "the same, p99, µs": ("loop_p99", "us", 1),
        "one write from a `Client`, p50, µs": ("client_p50", "us", 1),
        "floor, p50, µs": floor,
        **{f"{window:,} in flight, per second": ("throughput", "entries/s", window) for window in e2e.WINDOWS},
        **{f"CPU per write, {window:,} in flight, µs": ("cpu", "CPU s/M", window) for window in (1, 1024)},
    }
    rows = [[label, *(cell(each[key]) for each in found)] for label, key in labels.items()]
    rows.insert(4, ["one write / floor", *(cell(ratios(each[lone], each[floor]), 2) for each in found)])
    fast, _, slow = (number(spread(each["throughput", "entries/s", 1024])[1]) for each in found)
    text = table(["", "Cython, TCP", "Cython, Unix socket", "Python, TCP"], rows)
    return Section(text, f"{fast} per second (pure Python: {slow})", report.records)


def beside_etcd(label: str, found: dict[str, Any]) -> Section:
    rows = [
        [
            name.replace(" ", ", ").replace("_", " "),
            cell(row["raftplug_per_s"]),
            cell(row["etcd_per_s"]),
            cell(row["over_etcd"], 2),
        ]
        for name, row in found.items()
    ]
    return Section(table([label, "raftplug", "etcd", "raftplug / etcd"], rows))


def requests(smoke: bool) -> Section:
    found = script("kv.py", only="requests", runs=1 if smoke else 3, seconds=0.05 if smoke else 0.4)
    return beside_etcd("request, concurrency", found["requests"])


def gateway(smoke: bool) -> Section:
    found = script("gateway.py", runs=1 if smoke else 3, seconds=1, connections=2 if smoke else 64)
    return beside_etcd("request", found["requests"])


def grpc(smoke: bool) -> Section:
    found = script("etcd_grpc.py", runs=1 if smoke else 3, seconds=0.3 if smoke else 3)["calls"]
    loads = {
        "put": "Put",
        "put_deadline": "Put with a deadline",
        "range": "Range",
        "range_deadline": "Range with a deadline",
        "renewal": "renewal of a lease",
        "event": "event, per watcher",
    }
    rows = []
    for load, label in loads.items():
        (ours, theirs), cluster, rate = (
            [found[f"{load}.{name}.{what}"] for name in ("raftplug", "etcd")]
            for what in ("server_us", "cluster_us", "per_s")
        )
        rows.append(
            [label, cell(ours), cell(theirs), *(times(ratios(*each)) for each in ((ours, theirs), cluster, rate))]
        )
    lost = [f"{found[f'leases.{name}.lost'][0]:.0f}" for name in ("raftplug", "etcd")]
    return Section(
        table(["CPU of the server, µs", "raftplug", "etcd", "ratio", "of the whole cluster", "rate"], rows)
        + f"\n\nOf 10,000 leases of 10 s, kept for 60 s beside a writer, raftplug lost {lost[0]} and etcd {lost[1]}."
    )


def transports() -> dict[str, str]:
    return {each: label for each, label in fleet.TRANSPORTS.items() if each == "redis" or find_spec("raftplug_tcp")}


def network(smoke: bool) -> Section:
    names = transports()
    found = distance.measure(2, 1, 10, [*names]) if smoke else distance.measure(20, 3, 300, [*names])
    rows = [[what, *(cell(each[what], 2) for each in found.values())] for what in found["etcd"]]
    busy = {name: number(each["put among other requests"][1], 2) for name, each in found.items()}
    headline = f"{', '.join(f'{busy[each]} over {names[each]}' for each in names)} (etcd: {busy['etcd']})"
    return Section(table(["round trips", *(f"over {each}" for each in names.values()), "etcd"], rows), headline)


def deployment(name: str, smoke: bool) -> Section:
    load, names = fleet.LOADS[name], transports()
    found = (
        fleet.measure(replace(load, clients=1, keys=100, seconds=0.3, pause_s=0), 1, [*names])
        if smoke
        else fleet.measure(load, 3, [*names])
    )
    labels = {
        "per_s": "requests per second",
        "p50_ms": "p50, ms",
        "p99_ms": "p99, ms",
        "max_ms": "longest request, ms",
        "server_cpu_us": "server CPU per request, µs",
        "written_kb": "written to disk per request, KB",
        "resident_mb": "memory of all servers, MB",
    }
    rows = [
        [labels[what]]
        + [cell(found[each][what]) for each in (*names, "etcd")]
        + [cell(found[f"{each}_over_etcd"].get(what), 2) for each in names]
        for what in found["etcd"]
    ]
    if load.kills:
        gaps = (f"{number(found[each]['max_ms'][1])} ms over {names[each]}" for each in names)
        headline = f"{', '.join(gaps)} (etcd: {number(found['etcd']['max_ms'][1])} ms)"
    else:
        ratios = (f"{times(found[f'{each}_over_etcd']['per_s'])} over {names[each]}" for each in names)
        headline = f"throughput against etcd: {', '.join(ratios)}"
    head = ["", *(f"over {each}" for each in names.values()), "etcd", *(f"{each} / etcd" for each in names.values())]
    return Section(table(head, rows), headline)


def scaling(smoke: bool) -> Section:
    counts = (100, 1000) if smoke else (200_000, 2_000_000)
    small, large = (scale.measure(count, 1, 1000) if smoke else scale.measure(count) for count in counts)
    labels = {"cpu_us": "server CPU per put, µs", "written": "written to disk per put, B", "resident_mb": "memory, MB"}
    rows = [
        [label, number(small[what]), number(large[what]), number(large[what] / small[what])]
        for what, label in labels.items()
        if small[what]
    ]
    return Section(table(["", *(f"{count:,} keys" for count in counts), "ratio"], rows))


def holds(smoke: bool) -> Section:
    found = script("holds.py", runs=1 if smoke else 3, items=100 if smoke else 200_000)
    labels = {
        "map": "`Map.update` of 200,000 new items",
        "map_again": "the same, replacing them",
        "queue": "`Queue.put_all` of 200,000 items",
        "dict": "`DistributedDict.update` of 200,000 items, in parts",
        "dict_atomic": "the same of 50,000, atomic",
    }
    return Section(table(["beside", "slowest write, ms"], [[text, cell(found[name])] for name, text in labels.items()]))


def libraries(smoke: bool) -> Section:
    report = Report()
    peers.measure(report, quick=True, seconds=0.02 if smoke else None, step=lambda: None)
    labels = {
        f"raftplug / PySyncObj {report.machine.get('pysyncobj')}": "peers.w{}.raftplug_over_pysyncobj",
        "raftplug / etcd with its Go client": "peers.w{}.raftplug_over_etcd",
        "compiled core / etcd's raft library": "peers.core.w{}.cython_over_etcd_raft",
    }
    rows = [
        [label, *(cell(report.ratio_runs[name.format(window)], 2) for window in core.WINDOWS)]
        for label, name in labels.items()
        if name.format(1) in report.ratio_runs
    ]
    return Section(table(["", *(f"{window:,} in flight" for window in core.WINDOWS)], rows), "", report.records)


def rolling(smoke: bool) -> Section:
    found = script("rolling.py", rounds=1 if smoke else 2)["rolling"]
    row = [found["restarts"], found["gap_ms"]["median"], found["gap_ms"]["largest"], found["errors"] or 0]
    return Section(table(["restarts", "median pause, ms", "longest pause, ms", "client errors"], [row]))


def edit(smoke: bool) -> Section:
    found = script("rolling.py", rounds=1 if smoke else 3, records=100 if smoke else 10_000)["rolling"]
    head = ["pause with an edit, ms", "without, ms", "copied states", "client errors", "`strict_outcomes` / default"]
    strict = cell(ratios(found["strict_us"], found["same_us"]), 2)
    row = [cell(found["edit_ms"]), cell(found["same_ms"]), found["copies"], len(found["errors"]), strict]
    return Section(table(head, [row]))


def redundancy(smoke: bool) -> Section:
    found = script("redundancy.py", rounds=1 if smoke else 3, seconds=0.1 if smoke else 1)
    rates = [[window, cell(one), cell(two), times(ratios(two, one))] for window, (one, two) in found["rates"].items()]
    losses = [[name, *row] for name, row in found["lost"].items()]
    first = table(["1 KB puts in flight", "one server, per second", "two servers", "ratio"], rates)
    return Section(first + "\n\n" + table(["one of two is", "slowest write, ms", "elections", "errors"], losses))


def locking(smoke: bool) -> Section:
    with EmbeddedServer(real=True) as server, locks.three_nodes(server.url) as (applied, client):
        free = locks.free_lock(applied, client, {"redis": locks.redis_lock(server.url)})["ms"]
        handover = asyncio.run(locks.handover(applied, client))["handover_ms"]
    rows = [
        ["one commit", cell(free["commit"])],
        ["acquire and release a free lock", cell(free["lock"])],
        ["the same with redis-py's lock (no disk, no replication)", cell(free["redis"])],
        [f"release until the next of {locks.WAITING:,} waiters holds the lock", cell(handover)],
    ]
    return Section(table(["", "ms"], rows))


def work_queue(smoke: bool) -> Section:
    found = script("jobs.py", scale=0.02 if smoke else 1)
    pairs = {
        "beanstalkd, all connections to the leader": ("leader", "beanstalkd"),
        "beanstalkd, connections to all nodes": ("all_nodes", "beanstalkd"),
    }
    kinds = {
        "a backlog": ("_backlog", "_backlog"),
        "ten producer threads": ("_threads", "_threads"),
        "one producer, as a `group` of 1,000": ("_group", "_group"),
        "one producer": ("", ""),
        "one producer, with results": ("_results", "_results"),
        "one producer that confirms later": ("_later", ""),
    }
    for prefix, title in (("late_", "Celery with `acks_late`"), ("", "Celery")):
        for name, (ours, theirs) in kinds.items():
            pairs[f"{title}, from {name}"] = f"{prefix}celery{ours}", f"{prefix}celery_redis{theirs}"
    rows = [[name, cell(found[a]), cell(found[b]), times(ratios(found[a], found[b]))] for name, (a, b) in pairs.items()]
    return Section(
        table(["jobs per second", "raftplug", "peer", "ratio"], rows)
        + f"\n\nWith 1,000,000 waiting jobs, each takes {cell(found['bytes'])} bytes beside its body.\n"
        f"The state machine then needs {times(ratios(found['large_us'], found['small_us']))} its time at 100,000."
    )


def sql(smoke: bool) -> Section:
    found = script("sql.py", scale=0.02 if smoke else 1, megabytes=1 if smoke else 2000)
    pairs = {
        "inserts per second, 256 in flight; a local SQLite": ("inserts", "local"),
        "p50 of a lone insert, µs; a kv put": ("insert_us", "put_us"),
        "µs per statement in a transaction of 5,000; of 500": ("of_5000_us", "of_500_us"),
        "ms for 20 read-only pages of 200 ms, four workers; a local SQLite": ("pages_ms", "local_pages_ms"),
        "µs for `executemany` of 10,000 rows; a local SQLite": ("many_us", "local_many_us"),
        "µs of CPU for a scan of 500,000 rows with a date modifier; with a literal": ("modifier_us", "literal_us"),
    }
    if "kept_us" in found:
        pairs["µs for a query with a connection of its own; with a kept one"] = ("connecting_us", "kept_us")
    rows = [[name, cell(found[a]), cell(found[b]), times(ratios(found[a], found[b]))] for name, (a, b) in pairs.items()]
    return Section(
        table(["", "measured", "compared with", "ratio"], rows)
        + f"\n\nA database of {cell(found['megabytes'])} MB reaches a new node in {cell(found['join_s'])} s,\n"
        f"under load, with {cell(found['peak_mb'])} MB of peak memory per node and {found['elections'][0]} elections."
    )


def memory(smoke: bool) -> Section:
    found = script("kv.py", only="memory", keys=1000 if smoke else 100_000)["memory"]
    rows = [
        [name, row["bytes_a_key"], row["bytes_a_key_with_snapshot"], row["snapshot_s"]] for name, row in found.items()
    ]
    return Section(table(["core", "bytes per key", "during a snapshot", "snapshot, s"], rows))


def journal(smoke: bool) -> Section:
    megabytes = 100 if smoke else 250
    found = script("journal.py", directory=tempfile.gettempdir(), runs=1 if smoke else 3, megabytes=megabytes)
    sizes = [int(name.partition(".")[2]) for name in found if name.startswith("appends.")]
    columns = ("appends", "append_cpu_us", "bare_cpu_us")
    rows = [[f"{size >> 10:,} KB", *(cell(found[f"{name}.{size}"], 2) for name in columns)] for size in sizes]
    return Section(
        table(["commit", "rate / bare loop", "CPU, µs", "CPU of the bare loop, µs"], rows)
        + f"\n\nA start with a log of {megabytes} MB takes {cell(found['start_s'], 2)} s.\n"
        f"While that log is removed after a snapshot, the longest commit takes {cell(found['turn_ms'], 2)} ms."
    )


def many_groups(smoke: bool) -> Section:
    count = 3 if smoke else 1000
    alone, found = groups.measure(1, "cython", 0.1), groups.measure(count, "cython", 0.1 if smoke else 3)
    each_kb = (found["rss_kb"] - alone["rss_kb"]) / (count - 1)
    row = [count, found["elected_s"], found["elections"], 100 * found["quiet_cpu"], each_kb]
    head = ["groups", "all elected, s", "repeated elections", "idle CPU per node, %", "KB per group and node"]
    return Section(table(head, [[number(value) for value in row]]))


def replicated(smoke: bool) -> Section:
    items = 2_000 if smoke else 1_000_000
    found = script("replicated.py", items=items, runs=1 if smoke else 9)
    labels = {"update": "an update", "failed": "a failed call", "record": "a new nested record"}
    rows = []
    for load, label in labels.items():
        bare, few, many = (found[f"{load}.{each}"] for each in ("bare.few", "tracked.few", "tracked.many"))
        rows.append([label, cell(bare, 2), cell(few, 2), cell(ratios(few, bare), 2), cell(ratios(many, few), 2)])
    head = ["call", "bare class, µs", "`Replicated`, µs", "ratio", f"{items:,} records / 1,000"]
    size = found["bytes.tracked"]
    text = (
        f"A record takes {number(size)} bytes, {times([size / found['bytes.bare']])}"
        f" as many as in the bare class. With {items:,} records on three node processes, their snapshots take "
        f"{number(found['snapshot_s'], 2)} s and a full garbage collection {number(found['collection_ms'], 2)} ms. "
        f"Meanwhile the slowest write takes {number(found['write_ms'], 2)} ms; elections: {found['elections']}."
    )
    return Section(f"{table(head, rows)}\n\n{textwrap.fill(text, 120)}")


def objects(smoke: bool) -> Section:
    count = 2_000 if smoke else 1_000_000
    found = script("objects.py", objects=count, rounds=1 if smoke else 7)
    labels = {
        "memory": f"resident MB, {count:,} objects against {count // 10:,}",
        "killed": "start after a kill, s, likewise",
        "stopped": "start after a stop, s, likewise",
        "cached": "CPU of a call among 1,000 objects, µs, against a dict",
        "cold": f"the same among {count // 10:,}, mostly not cached",
        "watched": "CPU of a lone write, µs, with 500 watchers of other keys against none",
    }
    pairs = {label: (found[name], found[f"{name}_base"]) for name, label in labels.items()}
    rows = [[label, cell(one, 2), cell(base, 2), cell(ratios(one, base), 2)] for label, (one, base) in pairs.items()]
    text = (
        f"All reach a new node in {cell(found['join_s'], 2)} s, with {cell(found['join_elections'])} elections. "
        f"On three nodes, {count // 10:,} timers that fall due together take {cell(found['timers_s'], 2)} s, with "
        f"{cell(found['timers_elections'])} elections."
    )
    return Section(f"{table(['', 'measured', 'against', 'ratio'], rows)}\n\n{textwrap.fill(text, 120)}")


def growth(smoke: bool) -> Section:
    found = script("growth.py", longest=1000 if smoke else 10**5, groups=1 if smoke else 100, runs=1 if smoke else 3)
    return Section("![CPU time per entry](growth.svg)", "", [Record(**each) for each in found["records"]])


SECTIONS: dict[str, Callable[[bool], Section]] = {
    "core": cores,
    "e2e": end_to_end,
    "requests": requests,
    "gateway": gateway,
    "grpc": grpc,
    **{name: partial(deployment, name) for name in fleet.LOADS},
    "distance": network,
    "scale": scaling,
    "holds": holds,
    "peers": libraries,
    "rolling": rolling,
    "edit": edit,
    "redundancy": redundancy,
    "replicated": replicated,
    "objects": objects,
    "locks": locking,
    "queue": work_queue,
    "sqlite": sql,
    "memory": memory,
    "journal": journal,
    "groups": many_groups,
    "growth": growth,
}
