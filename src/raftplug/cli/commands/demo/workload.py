"""The interfaces that the demo needs from the kv plugin.  raftplug-kv implements and documents them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, Protocol, cast

from raftplug.client.client import Client
from raftplug.core import Future
from raftplug.errors import InvalidArgument, UnknownMachine
from raftplug.plugins import default

_REMEDY: Final = "the demo needs the kv plugin: pip install ./plugins/raftplug-kv"


class Verdict(Protocol):
    """The result of comparing the nodes' final states with the recorded writes."""

    lost: int
    duplicated: int
    equal: bool


class Recovery(Protocol):
    """Tracks the time from a kill until the first write that began after it is acknowledged."""

    done: threading.Event
    seconds: float


class History(Protocol):
    """The record of all operations."""

    acknowledged: int
    reads: int
    stale_reads: int
    unknown: int
    refused: int

    def recovery(self, origin: float) -> Recovery: ...
    def judge(self, states: Mapping[str, Mapping[str, Any]]) -> Verdict: ...


class Keys(Protocol):
    """The keys that the load reads and updates."""

    names: list[str]


class Load(Protocol):
    """The load generator, which keeps a number of operations in flight."""

    history: History
    keys: Keys
    error: BaseException | None

    def insert(self) -> Iterator[Future[Any]]: ...
    def grow(self, workers: int) -> None: ...
    def stop(self) -> None: ...
    def join(self, timeout: float) -> bool: ...
    def done(self) -> int: ...
    def seconds(self) -> float: ...
    def latencies_ms(self) -> tuple[float | None, float | None]: ...
    def recent_ms(self, marks: list[int]) -> tuple[float | None, float | None]: ...


class Workload(Protocol):
    """The object that the kv state machine's `demo_workload()` returns."""

    def make_load(self, client: Client, alive: Callable[[], list[str]]) -> Load: ...
    def note(self, number: int, text: str) -> dict[str, Any]: ...
    def read_states(
        self, client: Client, load: Load, nodes: Sequence[str], timeout: float, wait: Callable[[Future[Any], str], None]
    ) -> dict[str, dict[str, Any]]: ...


def find_workload() -> Workload:
    """Return the demo workload of the state machine that a plugin provides under the name kv.

    Raises:
        UnknownMachine: the kv plugin is not installed, or has no workload.
    """
    try:
        machine = default().machine("kv")
    except InvalidArgument as error:
        raise type(error)(f"{error}; {_REMEDY}") from None
    if not hasattr(machine, "demo_workload"):
        raise UnknownMachine(f"the kv machine of {type(machine).__module__} has no demo workload; {_REMEDY}")
    return cast(Workload, machine.demo_workload())
