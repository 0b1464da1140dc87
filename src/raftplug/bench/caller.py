"""The client process of a cluster under measurement.  It executes tasks like `member`.

A process has one core, so a client that is to use the same core as the nodes needs a process of its own.
"""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from time import perf_counter
from typing import Any

from raftplug.bench.member import Proposer, serve
from raftplug.client.client import Client
from raftplug.errors import TransitionFailed


class _Caller(Proposer):
    """Proposes through a client, one transition at a time, from number `start` of the workload on."""

    def __init__(self, options: dict[str, Any], stack: ExitStack) -> None:
        directory = Path(options["data_dir"])
        directory.mkdir()
        super().__init__(directory, stack)
        client = Client(options["redis"], options["group"], prefix=options["prefix"], key=options.get("key"))
        self._client = stack.enter_context(client)

    def until_accepted(self, tries: int, payload_bytes: int, start: int) -> dict[str, Any]:
        """Propose until the machine accepts a transition.  If it accepts none, `refusal` is its first reason."""
        transition = self._transitions(payload_bytes, start)
        reasons = []
        for count in range(1, tries + 1):
            reason = self._refusal_of(transition())
            if reason is None:
                return {"count": count, "refusal": None}
            reasons.append(reason)
        return {"count": tries, "refusal": reasons[0]}

    def latencies(self, seconds: float, payload_bytes: int, start: int) -> dict[str, Any]:
        """Time proposals for `seconds`.  A refused transition counts, because it was written like any other."""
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
