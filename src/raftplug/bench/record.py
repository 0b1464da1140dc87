"""The figures: each median with its runs, and the machine and versions for which they are valid."""

from __future__ import annotations

import os
import platform
import sqlite3
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from raftplug import core as cores
from raftplug._base.version import VERSION
from raftplug.errors import InvalidArgument


@dataclass(frozen=True)
class Record:
    """One figure: `value` is the median of `runs`, in `unit`.

    Attributes:
        suite: the level: "core", "parts", "e2e", "transports", "peers" or "growth".
        name: of the measurement.
        core: "cython" or "python"; None if the figure does not depend on it.
        payload_bytes: of one encoded transition; None without transitions.
        window: the number of outstanding transitions; None if it does not apply.
    """

    suite: str
    name: str
    core: str | None
    payload_bytes: int | None
    window: int | None
    value: float
    unit: str
    runs: list[float]


@dataclass
class Report:
    """All figures of one run of the bench.  Ratios are medians over the pairs of the same round.

    Attributes:
        failed: the levels that failed, with the reasons.
        skipped: the peers that are not installed, and how to install them.
        warnings: what limits the meaning of the figures.
        promises: of each measured peer.
    """

    records: list[Record] = field(default_factory=list)
    ratios: dict[str, float] = field(default_factory=dict)
    ratio_runs: dict[str, list[float]] = field(default_factory=dict)
    failed: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    promises: dict[str, str] = field(default_factory=dict)
    machine: dict[str, Any] = field(default_factory=lambda: machine())

    def add(
        self,
        suite: str,
        name: str,
        runs: Sequence[float],
        unit: str,
        *,
        core: str | None = None,
        payload_bytes: int | None = None,
        window: int | None = None,
    ) -> None:
        """Record the median of `runs`."""
        kept = [_rounded(run) for run in runs]
        self.records.append(Record(suite, name, core, payload_bytes, window, median(kept), unit, kept))

    def add_ratio(self, name: str, above: Sequence[float], below: Sequence[float]) -> None:
        """Record the median of the ratios of neighbouring runs, which had the same conditions."""
        runs = [_rounded(over / under) for over, under in zip(above, below, strict=True)]
        self.ratio_runs[name] = runs
        self.ratios[name] = median(runs)

    def plain(self) -> dict[str, Any]:
        """The object of --json."""
        return asdict(self)


def rounds(count: int, names: Sequence[str]) -> Iterator[tuple[int, str]]:
    """A, B, A, B, …: a slow phase of the machine affects all names equally."""
    for number in range(count):
        for name in names:
            yield number, name


def present_cores() -> list[str]:
    """The available cores: "python", and "cython" if it is compiled."""
    try:
        cores.load("cython")
    except InvalidArgument:
        return ["python"]
    return ["python", "cython"]


def machine() -> dict[str, Any]:
    """The machine and the versions, without names of this host or its user."""
    return {
        "cpu": _cpu(),
        "cores": os.cpu_count(),
        "memory_mib": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") >> 20,
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "load_average": [round(load, 2) for load in os.getloadavg()],
        "python": f"{platform.python_implementation()} {platform.python_version()} ({platform.python_compiler()})",
        "switch_interval_ms": sys.getswitchinterval() * 1000,
        "sqlite": sqlite3.sqlite_version,
        "raftplug": VERSION,
        "measured_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    }


def caption(machine: Mapping[str, Any]) -> str:
    """One line about the machine, from the known fields of `machine`."""
    load = machine.get("load_average")
    parts = (
        machine["cpu"],
        f"{machine['cores']} cores" if "cores" in machine else None,
        f"load {load[0]:.1f} at the start" if load else None,
    )
    versions = (
        machine.get("python", "").partition(" (")[0],
        machine.get("server"),
        f"raftplug {machine['raftplug']}" if "raftplug" in machine else None,
    )
    return "; ".join(filter(None, (", ".join(filter(None, each)) for each in (parts, versions))))


def subject(machine: Mapping[str, Any]) -> list[str]:
    """Return a line for the state machine and one for each URL, if the user chose them."""
    lines = []
    if "state_machine" in machine:
        lines.append(f"machine {machine['state_machine']}, {machine.get('load', 'its examples')}")
    return lines + [f"transport #{number}: {url}" for number, url in enumerate(machine.get("urls", ()), 1)]


def _cpu() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.processor() or "unknown"
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), "unknown")


def _rounded(value: float) -> float:
    """Six significant digits, more than a measurement has."""
    return float(f"{value:.6g}")
