"""Clients use transactions, ranges and watches while nodes, clients, messages and clocks fail.

    python plugins/raftplug-kv/tests/kv_histories.py --seeds 1000

In every run, the operations must be linearizable, and each watcher must see the changes of every revision, once and in
order.
"""

from __future__ import annotations

import sys
import traceback
from asyncio import CancelledError
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import click
from raftplug_kv import Machine

from raftplug.base.settings import Settings
from raftplug.errors import ClusterError, Overloaded, Unavailable
from raftplug.facade import Steps

sys.path.append(str(Path(__file__).parents[3] / "tests"))
sys.path.append(str(Path(__file__).parent))

from transactions import Operation, violation

from support.faulty_world import STEP_US, FakeClient, FaultyWorld

CLIENTS = 4
KEYS = (b"ka", b"kb", b"kc")
ALL = {"key": b"k", "range_end": b"l"}
FAILURES = (ClusterError, CancelledError)
SETTINGS = Settings(snapshot_entries=50, keep_entries=5)


class History:
    """One simulated run, and the results that its clients observed.

    Attributes:
        operations: the requests, with their responses.
        seen: the events that each watcher got.
    """

    def __init__(self, seed: int) -> None:
        self.world = FaultyWorld(seed, CLIENTS, Machine, SETTINGS)
        self.random = self.world.chance
        self.is_ending = False
        self.number = 0
        self.operations: list[Operation] = []
        self.seen: dict[str, list[Any]] = {}
        self.cursors: dict[str, Any] = {}
        for client in self.world.users:
            self.seen[client.id], self.cursors[client.id] = [], 2
            client.running[self.repeat(client, partial(self.operate, client))] = None
            client.running[self.repeat(client, partial(self.watch, client))] = None

    # -- what clients do, until the end ----------------------------------------------------------------------------

    def repeat(self, client: FakeClient, once: Callable[[], Steps[None]]) -> Steps[None]:
        """Repeat an action until the run ends, even after the action fails or is cancelled."""
        while not self.is_ending:
            with suppress(*FAILURES):
                yield from once()
                yield client.sleep_async(self.random.choice((0.01, 0.1, 1)))

    def operate(self, client: FakeClient) -> Steps[None]:
        """Send one request, and record it with its response."""
        request, called = self.request(), self.world.now
        ask = client.read_async if request["op"] == "range" else client.propose_async
        try:
            answer = yield ask(request, self.random.choice((0.5, 5)))
        except (Unavailable, Overloaded):
            return
        except FAILURES:
            answer = None
        if answer is not None or request["op"] != "range":
            self.operations.append(Operation(called, self.world.now, request, answer))

    def request(self) -> dict[str, Any]:
        self.number += 1
        key, value = self.random.choice(KEYS), str(self.number).encode()
        put = {"op": "put", "key": key, "value": value}
        other = {**put, "key": KEYS[KEYS.index(key) - 1]}
        get, get_all, delete = {"op": "range", "key": key}, {"op": "range", **ALL}, {"op": "delete_range", "key": key}
        last = self.seen[self.random.choice(list(self.seen))][-1:] or [[[key, b"0"], None]]
        compare = {"key": last[0][0][0], "target": "VALUE", "result": "EQUAL", "value": last[0][0][1]}
        success = self.random.choice(([put, other, get_all], [get_all, put], [delete, get_all]))
        txn = {"op": "txn", "compare": [compare], "success": success, "failure": self.random.choice(([get_all], [put]))}
        requests: list[dict[str, Any]] = [put, delete, get, get_all, txn, txn, txn]
        return self.random.choice(requests)

    def watch(self, client: FakeClient) -> Steps[None]:
        """Wait for the changes after those that the client has already seen."""
        request = {"op": "watch", **ALL, "cursor": self.cursors[client.id]}
        answer = yield client.wait_async(request, self.random.choice((0.5, 5)))
        if answer is not None:
            self.cursors[client.id], found = answer
            self.seen[client.id] += found["events"]

    # -- checks ----------------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Let the clients work under faults; then end all faults, and compare what was seen."""
        for _ in range(int(seconds * 1e6 / STEP_US)):
            self.world.step()
            if self.random.random() < 0.01:
                self.world.disturb()
        self.world.heal()
        self.is_ending = True
        self.until_all_ended()
        client = self.world.users[0]
        client.running[self.finish(client)] = None
        self.until_all_ended()
        last = self.operations[-1]
        assert last.answer is not None
        revisions = range(2, last.answer["revision"] + 1)
        for seen in self.seen.values():
            assert [now[3] for now, _ in seen] == sorted(now[3] for now, _ in seen), "events are out of order"
            assert sorted({now[3] for now, _ in seen}) == [*revisions], "a revision was missed"
            assert seen == self.seen[client.id], "two watchers have seen other events"
        changes: dict[int, dict[bytes, bytes]] = {}
        for now, _ in self.seen[client.id]:
            changes.setdefault(now[3], {})[now[0]] = now[1]
        wrong = violation(self.operations, changes)
        assert wrong is None, wrong

    def finish(self, client: FakeClient, shown: int = 0) -> Steps[None]:
        """Read all keys, and let each watcher see the rest."""
        called, request = self.world.now, {"op": "range", **ALL}
        answer = yield client.read_async(request)
        self.operations.append(Operation(called, self.world.now, request, answer))
        for other in self.world.users:
            while self.seen[other.id][-1][0][3] < answer["revision"]:
                yield from self.watch(other)
        # A write whose caller has given up may follow that read.
        if shown < (revision := max(each[-1][0][3] for each in self.seen.values())) and answer["revision"] < revision:
            yield from self.finish(client, revision)

    def until_all_ended(self) -> None:
        for _ in range(int(60e6 / STEP_US)):
            if not any(client.running for client in self.world.users):
                return
            self.world.step()
        running = [f"{steps.__name__} of {client.id}" for client in self.world.users for steps in client.running]
        raise self.world.timed_out(60_000, self.until_all_ended, f"the end of {running}")


@click.command()
@click.option("--start", default=0, show_default=True)
@click.option("--seeds", default=100, show_default=True)
@click.option("--seconds", default=30.0, show_default=True, help="Of the fake clock, with faults.")
def main(start: int, seeds: int, seconds: float) -> None:
    """Run histories with other seeds."""
    failed, operations, unknown = [], 0, 0
    for seed in range(start, start + seeds):
        history = History(seed)
        try:
            history.run(seconds)
        except Exception:
            failed.append(seed)
            click.echo(f"seed {seed}:\n{traceback.format_exc()}")
        operations += len(history.operations)
        unknown += sum(each.answer is None for each in history.operations)
    click.echo(f"{seeds} seeds, {operations} operations, {unknown} of unknown outcome, failed: {failed or 'none'}")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
