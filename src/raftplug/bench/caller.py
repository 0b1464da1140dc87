"""The client process of a benchmarked cluster.  It executes tasks from stdin, as `member` does.

A process uses only one core implementation (pure Python or Cython).  To use the same one as the nodes, the client
therefore needs a separate process.
"""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from time import perf_counter
from typing import Any

from raftplug.bench.member import Proposer, serve
from raftplug.bench.settings import bench_settings
from raftplug.client.client import Client
from raftplug.errors import TransitionFailed


class _Caller(Proposer):
    """Proposes through a client, one transition at a time, beginning with the workload's transition number `start`."""

    def __init__(self, options: dict[str, Any], stack: ExitStack) -> None:
        directory = Path(options["data_dir"])
        directory.mkdir()
        super().__init__(directory, stack)
        key, settings = options.get("key"), bench_settings()
        client = Client(options["redis"], options["group"], prefix=options["prefix"], key=key, settings=settings)
        self._client = stack.enter_context(client)

    def until_accepted(self, tries: int, payload_bytes: int, start: int) -> dict[str, Any]:
        """Propose until the state machine accepts a transition.  If it accepts none, `refusal` is the first error."""
        transition = self._transitions(payload_bytes, start)
        reasons = []
        for count in range(1, tries + 1):
            reason = self._refusal_of(transition())
            if reason is None:
                return {"count": count, "refusal": None}
            reasons.append(reason)
        return {"count": tries, "refusal": reasons[0]}

    def latencies(self, seconds: float, payload_bytes: int, start: int) -> dict[str, Any]:
        """Time proposals for `seconds`.  Refused transitions count too, since they are logged like any other."""
        transition = self._transitions(payload_bytes, start)
        elapsed: list[float] = []
        end = perf_counter() + seconds
        while (begin := perf_counter()) < end or not elapsed:
            self._refusal_of(transition())
            elapsed.append(perf_counter() - begin)
        return {"count": len(elapsed), "elapsed": elapsed}

    def _refusal_of(self, transition: Any) -> str | None:
        try:
            self._client.propose(transition)
        except TransitionFailed as error:
            return str(error)
        return None


if __name__ == "__main__":
    serve(_Caller)
