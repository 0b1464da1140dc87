"""Measures durable writes on a running cluster one run at a time, so that several clusters can take turns."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from math import ceil
from pathlib import Path
from statistics import median
from typing import Any, Final

from raftplug.bench.members import CLIENT, Members
from raftplug.bench.workload import LOAD_METHOD, Workload
from raftplug.errors import InvalidArgument, Unavailable

PAYLOAD: Final = 16
WINDOW: Final = 1024
_MAX_REFUSALS: Final = 1_000  # How many transitions in a row may be refused at the start of a typical load.


class DurableWrites:
    """Measures three node processes and a client process, which all use the same core.

    Attributes:
        warning: a warning if the state machine refused transitions in the last `throughput` run; otherwise empty.
    """

    def __init__(self, members: Members) -> None:
        self._members = members
        self.warning = ""

    def check_one_is_accepted(self, workload: Workload | None) -> None:
        """Raise InvalidArgument if the state machine refuses every transition.  Also opens the client's session."""
        tries = len(workload.transitions) if workload and workload.transitions else _MAX_REFUSALS
        refusal = self._run("until_accepted", CLIENT, tries=tries)["refusal"]
        if workload and refusal is not None:
            raise InvalidArgument(f"machine {workload.machine} refuses every transition: {refusal}")

    def client_latencies(self, seconds: float) -> list[float]:
        """Write through the client for `seconds`, and return the latency of each write in seconds."""
        return list(self._run("latencies", CLIENT, seconds=seconds)["elapsed"])

    def leader_latency(self, count: int) -> float:
        """Return the median latency in seconds of `count` writes proposed in the leader's own process."""
        return float(median(self._run("loop", count=count)["elapsed"]))

    def throughput(self, seconds: float) -> float:
        """Return the writes per second.

        Writes still in flight at the end are awaited and counted, since they are a large share of a short run.
        """
        run = self._run("window", window=WINDOW, seconds=seconds)
        self.warning = ""
        if run["refused"]:
            share = ceil(100 * run["refused"] / run["count"])
            self.warning = (
                f"the state machine refused {share} % of the last run's transitions ({run['reason']}). "
                "They were replicated and count as writes; to measure others, give --transition JSON, "
                f"or declare a load that succeeds in {LOAD_METHOD}"
            )
        return float(run["drained_per_s"])

    def _run(self, task: str, process: str | None = None, **arguments: Any) -> Any:
        """Run a task in a process, by default the leader.  If it fails, the error includes what the nodes logged."""
        try:
            if process is None:
                return self._members.lead(task, payload_bytes=PAYLOAD, **arguments)
            return self._members.tell(process, task, payload_bytes=PAYLOAD, **arguments)
        except Unavailable as error:
            raise self._members.explained(error) from None


@contextmanager
def started(
    url: str, core: str, directory: Path | None, workload: Workload | None = None, *, with_client: bool = True
) -> Iterator[DurableWrites]:
    """Run a new cluster under `directory`.  Without a workload, its state machine only counts the transitions."""
    with (
        tempfile.TemporaryDirectory(prefix="raftplug-bench-", dir=directory, ignore_cleanup_errors=True) as made,
        Members(url, Path(made), core, workload, with_client=with_client) as members,
    ):
        writes = DurableWrites(members)
        if with_client:
            writes.check_one_is_accepted(workload)
        yield writes
