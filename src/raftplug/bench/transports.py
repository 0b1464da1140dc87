"""Level `transports`: the same loads on three durable node processes, for each core over each installed transport."""

from __future__ import annotations

import socket
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, redirect_stdout, suppress
from itertools import product
from math import ceil
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Final

from raftplug.bench.member import CART, transition_of
from raftplug.bench.members import Members
from raftplug.bench.record import Report, present_cores
from raftplug.bench.servers import name_of
from raftplug.bench.workload import GROUP, LOAD_METHOD, Load, Workload, repeating
from raftplug.client.client import Client
from raftplug.errors import (
    InvalidArgument,
    OutcomeUnknown,
    RaftplugError,
    TransitionFailed,
    TransportError,
    Unavailable,
)
from raftplug.plugins import default
from raftplug.transport.cluster import transport_url
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.urls import REDIS_SCHEMES, scheme_of

_PAYLOAD: Final = 16
_WINDOW: Final = 1024
_MOST_REFUSALS: Final = 1_000  # In a row, at the start of a typical load.
_LOADS: Final = {"client_p50": ("us", 1), "loop_p50": ("us", 1), "throughput": ("entries/s", _WINDOW)}


def steps(*, quick: bool) -> int:
    """The number of rounds; `measure` calls `step` after each."""
    return 1 if quick else 3


def measure(
    report: Report,
    *,
    quick: bool,
    seconds: float | None = None,
    step: Callable[[], None],
    directory: Path | None = None,
    urls: Sequence[str] = (),
) -> None:
    """Measure a new cluster for each transport and core in each round.  The arguments are those of level `e2e`.

    Args:
        urls: the transports to measure; without any, those that can be set up on this machine.
    """
    runs: dict[tuple[str, str, str], list[float]] = defaultdict(list)
    with ExitStack() as stack:
        transports = {f"{scheme_of(url)}#{number}": url for number, url in enumerate(urls, 1)}
        transports = transports or dict(_local(report, stack))
        for _ in range(steps(quick=quick)):
            for name, url in list(transports.items()):
                try:
                    for core in present_cores():
                        for load, value in loads(url, core, directory, seconds or (0.2 if quick else 0.7)):
                            runs[name, load, core].append(value)
                except RaftplugError as error:
                    report.failed.append(f"transport {name} was not measured at {name_of(url)}: {error}")
                    del transports[name]
            step()
    first, best = next(iter(transports), ""), present_cores()[-1]
    for name, (load, (unit, window)) in product(transports, _LOADS.items()):
        what, own = f"{name}.{load}", runs[name, load, best]
        for core in present_cores():
            values = runs[name, load, core]
            report.add("transports", what, values, unit, core=core, payload_bytes=_PAYLOAD, window=window)
        if best != "python":
            report.add_ratio(f"transports.{what}.cython_over_python", own, runs[name, load, "python"])
        if name != first:
            report.add_ratio(f"transports.{what}.over_{first}", own, runs[first, load, best])


def _local(report: Report, stack: ExitStack) -> Iterator[tuple[str, str]]:
    try:
        servers = [stack.enter_context(EmbeddedServer(real=True)) for _ in range(2)]
    except TransportError as error:
        report.skipped.append(f"transport redis: {error}")
    else:
        report.machine["server"] = servers[0].version
        yield "redis", servers[0].url
        yield "two_redis", transport_url([server.url for server in servers], None, None) or ""
    for scheme in default().schemes():
        if scheme == "tcp":
            with socket.create_server(("127.0.0.1", 0)) as free:
                port = free.getsockname()[1]
            yield scheme, f"tcp://127.0.0.1:{port}"
        elif scheme not in (*REDIS_SCHEMES, "memory"):
            report.skipped.append(f"transport {scheme}: give --url {scheme}://…")


def loads(
    url: str,
    core: str,
    directory: Path | None,
    seconds: float,
    workload: Workload | None = None,
    warn: Callable[[str], object] = lambda _: None,
) -> Iterator[tuple[str, float]]:
    """Start a cluster, and yield three runs of each load.  `warn` is told if the machine refused transitions."""
    with (
        tempfile.TemporaryDirectory(prefix="raftplug-bench-", dir=directory, ignore_cleanup_errors=True) as made,
        Members(url, Path(made), core, workload) as members,
        Client(url, GROUP, prefix=members.prefix) as client,
        ExitStack() as stack,
    ):
        load = repeating([transition_of(_PAYLOAD)])
        if workload:
            with redirect_stdout(sys.stderr):  # For what the machine prints.
                load = stack.enter_context(workload.load(Path(made) / "load"))
        try:
            yield from _runs(members, client, seconds, workload, load, warn)
        except (Unavailable, OutcomeUnknown) as error:
            raise members.explained(error) from None


def class_calls(url: str, core: str, directory: Path | None, seconds: float) -> Iterator[float]:
    """Start a cluster of a `Replicated` class, and yield the calls per second of three runs."""
    with (
        tempfile.TemporaryDirectory(prefix="raftplug-bench-", dir=directory, ignore_cleanup_errors=True) as made,
        Members(url, Path(made), core, Workload(CART, {}, [["add", "tea"]])) as members,
    ):
        for _ in range(3):
            run = members.lead("window", window=_WINDOW, seconds=seconds, payload_bytes=_PAYLOAD)
            if run["refused"]:
                raise Unavailable(f"the class refused a call: {run['reason']}")
            yield run["per_s"]


def _runs(
    members: Members,
    client: Client,
    seconds: float,
    workload: Workload | None,
    load: Load,
    warn: Callable[[str], object],
) -> Iterator[tuple[str, float]]:
    def propose() -> None:
        transition = load(members.proposed)
        members.proposed += 1
        client.propose(transition)

    if workload:
        _check_one_is_accepted(propose, workload)
    else:
        propose()
    for _ in range(3):
        elapsed: list[float] = []
        end = perf_counter() + seconds
        while (begin := perf_counter()) < end or not elapsed:
            with suppress(TransitionFailed):  # It was written like any other.
                propose()
            elapsed.append(perf_counter() - begin)
        yield "client_p50", 1e6 * median(elapsed)
        yield "loop_p50", 1e6 * median(members.lead("loop", count=len(elapsed), payload_bytes=_PAYLOAD)["elapsed"])
        last = members.lead("window", window=_WINDOW, seconds=seconds, payload_bytes=_PAYLOAD)
        yield "throughput", last["per_s"]
    if last["refused"]:
        share = ceil(100 * last["refused"] / last["count"])
        warn(
            f"the machine refused {share} % of the last run's transitions ({last['reason']}). They were replicated "
            "and count as writes; to measure others, give --transition JSON, "
            f"or declare a load that succeeds in {LOAD_METHOD}"
        )


def _check_one_is_accepted(propose: Callable[[], None], workload: Workload) -> None:
    reasons = []
    for _ in range(len(workload.transitions) if workload.transitions else _MOST_REFUSALS):
        try:
            propose()
        except TransitionFailed as error:
            reasons.append(error)
        else:
            return
    raise InvalidArgument(f"machine {workload.machine} refuses every transition: {reasons[0]}")
