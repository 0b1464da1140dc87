"""The workload of `raftplug demo`, which starts the nodes and kills them.  It is not for use by applications.

`load` generates the operations; `history` records and judges them.  The command calls the functions of this module.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from raftplug import Client, Future
from raftplug_kv.demo.history import History
from raftplug_kv.demo.load import Keys, Load, Store


def make_load(client: Client, alive: Callable[[], list[str]]) -> Load:
    """Return a load that has not begun.  `alive` returns the nodes that run."""
    return Load(Store(client, alive), History(), Keys())


def note(number: int, text: str) -> dict[str, Any]:
    """Return the transition that shows an event of the demo among the keys on the status page."""
    return {"op": "put", "key": f"demo/{number:02}".encode(), "value": text.encode()}


def read_states(
    client: Client, load: Load, nodes: Sequence[str], timeout: float, wait: Callable[[Future[Any], str], None]
) -> dict[str, dict[str, Any]]:
    """Read every key through the group, for the history to check; then return each node's values of the written keys.

    `wait` waits for a future, or raises with the given text.  `timeout` is that of a read from one node, in seconds.
    """
    history = load.history
    pending = [(history.begin_read(name), client.read_async(_get(name))) for name in load.keys.names]
    for read, future in pending:
        wait(future, "a read was not answered")
        history.end_read(read, future.result(0))
    states: dict[str, dict[str, Any]] = {}
    for node in nodes:
        answers = {key: client.read_async(_get(key), timeout, at=node) for key in history.written()}
        for future in answers.values():
            wait(future, f"{node} did not answer a read")
        states[node] = {key: future.result(0) for key, future in answers.items()}
    return states


def _get(key: str) -> dict[str, Any]:
    return {"op": "get", "key": key}
