"""`Deployment`: real nodes with data directories on a virtual clock, for tests that act as an operator."""

from __future__ import annotations

import contextlib
import importlib
import os
import random
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from raftplug import Client, Node, Settings
from raftplug.errors import RaftplugError
from raftplug.machine.state_machine import Snapshot, StateMachine
from raftplug.testing.clock import VirtualClock
from raftplug.transport.memory import MemoryHub
from support.waiting import timed_out

IDS = ("n1", "n2", "n3")


class _Items(StateMachine):
    __module__ = "raftplug.tests"  # Keeps this base class out of a state machine's identity.

    def __init__(self):
        self.items = []

    def query(self, request):
        return self.items

    def create_snapshot(self, index, term):
        return Snapshot(index, term, self.items[:])

    def set_snapshot(self, snapshot):
        self.items = snapshot.data[:]


class Ledger(_Items):
    def apply_transition(self, transition):
        self.items.append(transition)


class Journal(_Items):
    """`Ledger` under another name."""

    apply_transition = Ledger.apply_transition


class Shredder(_Items):
    """Accepts the snapshots and transitions of `Ledger` and `Journal`, but discards all data."""

    def apply_transition(self, transition):
        self.items = []

    def set_snapshot(self, snapshot):
        pass


class _Node(Node):
    is_killed = False
    connect = None

    def _open_cluster(self, own_id, names):
        return (self.connect or super()._open_cluster)(own_id, names)

    def _hand_over(self, loop):
        if not self.is_killed:
            super()._hand_over(loop)

    def _save(self, loop, thread):
        if not self.is_killed:
            super()._save(loop, thread)


class Deployment:
    """A context manager that runs nodes.  `file` holds the arguments that all nodes share, like a configuration file.

    The values of `groups` are state machine classes or names.  The nodes and clients in `cut` lose all their messages.
    """

    def __init__(self, root: Path, groups=None, *, seed: int = 0, **file: Any) -> None:
        self._entropy, self._patches = random.Random(seed), contextlib.ExitStack()
        self.root = root
        self.url = f"memory://{os.urandom(8).hex()}"
        self.hub = MemoryHub.named(self.url.partition("://")[2])
        self.clock = self.hub.clock = VirtualClock()
        self.clock.settle_us = 10**12  # Operators act among elections and timeouts, so no heartbeat is skipped.
        self.cut: set[Any] = set()
        self.hub.drop = lambda source, target, message: source in self.cut or target in self.cut
        self.file = {"peers": IDS, "bootstrap": True, "auto_join": True, "groups": groups or {"a": Ledger}, **file}
        self.file.setdefault("settings", Settings())
        self.nodes: dict[Any, Node] = {}
        self._started: list[Node] = []
        self._clients: dict[str, Client] = {}

    def __enter__(self) -> Deployment:
        # Nonces seed the election timers, so seeded entropy makes a run repeatable.  `secrets` uses `_urandom`.
        for source in ("os.urandom", "random._urandom"):
            self._patches.enter_context(mock.patch(source, self._entropy.randbytes))
        wall = SimpleNamespace(time=lambda: self.clock.wall_ms() / 1000, time_ns=lambda: self.clock.wall_ms() * 10**6)
        for module in ("raftplug.offline.restore", "raftplug.offline.recovery"):  # They date the new cluster.
            self._patches.enter_context(mock.patch.object(importlib.import_module(module), "time", wall))
        self.clock.__enter__()
        return self

    def __exit__(self, *_) -> None:
        with contextlib.ExitStack() as stack:
            stack.push(self._patches)
            stack.push(self.clock)
            self.forget_clients()
            for node in self._started:
                node.is_killed = True
                node.stop()

    def launch(self, id, directory=None, connect=None, **changes) -> Node:
        """Start a node without adding it to `nodes`.  If given, `connect(id, cluster)` opens its transports."""
        options = {**self.file, **changes}
        options["groups"] = {group: each if type(each) is str else each() for group, each in options["groups"].items()}
        node = _Node(id, data_dir=self.root / str(directory or id), **{"url": self.url, **options})
        node.connect = connect
        node.start()
        self._started = [each for each in self._started if not each.join(0)] + [node]
        return node

    def skewed(self, seconds):
        """Return a context manager in which nodes start, and copies are made, with the wall clock `seconds` ahead."""
        wall_ms = self.clock.wall_ms
        return mock.patch.object(self.clock, "wall_ms", new=lambda: wall_ms() + int(1000 * seconds))  # noqa: PT008

    def elsewhere(self, prefix) -> dict[str, str]:
        """Return the options for a node under another prefix.  It gets a separate hub, since hubs ignore prefixes."""
        MemoryHub.named(f"{self.url.partition('://')[2]}-{prefix}").clock = self.clock
        return {"url": f"{self.url}-{prefix}", "prefix": prefix}

    def start(self, *ids, **changes) -> Deployment:
        for id in ids or IDS:
            self.nodes[id] = self.launch(id, **changes)
        return self

    def stop(self, *ids) -> None:
        for id in ids or list(self.nodes):
            self.nodes.pop(id).stop()

    def kill(self, id) -> None:
        """Simulate kill -9: no leadership transfer and no snapshot; the discovery record and the pid file remain."""
        node, records = self.nodes.pop(id), {key: each for key, each in self.hub.records.items() if key[1] == id}
        node.is_killed, is_cut = True, id in self.cut
        self.cut.add(id)
        node.stop()
        if not is_cut:
            self.cut.discard(id)
        self.hub.records.update(records)
        self.mark_as_killed(str(id))

    def mark_as_killed(self, directory: str) -> None:
        """Make the directory of a stopped node look as kill -9 leaves it."""
        (self.root / directory / "pid").write_text("1\n")
        with contextlib.suppress(FileNotFoundError):
            os.utime(self.root / directory / "residence")  # File times are real; the last note was exact.

    def restart(self, id, **changes) -> None:
        if id in self.nodes:
            self.stop(id)
        self.start(id, **changes)

    def roll(self, **changes) -> None:
        """Apply `changes` to the shared arguments, and restart the nodes one at a time."""
        self.file.update(changes)
        for id in list(self.nodes):
            self.restart(id)
            self.sleep(1)

    def replace_volume(self, id, **changes) -> None:
        self.kill(id)
        shutil.rmtree(self.root / str(id))
        self.start(id, **changes)

    def copy(self, id) -> str:
        name = f"copy-{len(list(self.root.iterdir()))}"
        shutil.copytree(self.root / str(id), self.root / name)
        return name

    def client(self, group="a") -> Client:
        if group not in self._clients:
            self._clients[group] = Client(self.url, group, settings=self.file["settings"])
        return self._clients[group]

    def forget_clients(self) -> None:
        while self._clients:
            self._clients.popitem()[1].close()

    def sleep(self, seconds) -> None:
        self.clock.sleep(seconds)

    def until(self, condition, seconds=30):
        __tracebackhide__ = True
        end = self.clock.monotonic() + seconds
        while True:
            try:
                if value := condition():
                    return value
                last = f"the last result was {value!r}"
            except RaftplugError as error:
                last = f"the last attempt raised {error!r}"
            if self.clock.monotonic() >= end:
                raise timed_out(f"{seconds:g} virtual s", condition, replicas=[last, *self.describe()])
            self.sleep(0.1)

    def describe(self) -> list[str]:
        """Return lines for a failure message: the nodes that are cut off or have failed, and each replica's state."""
        from raftplug.testing._descriptions import describe_loops  # Searches also run under earlier releases.

        lines = [f"cut off: {sorted(self.cut, key=str)}"] if self.cut else []
        lines += [f"{id} has failed: {node.failure!r}" for id, node in self.nodes.items() if node.failure]
        return lines + describe_loops((id, node._loop) for id, node in self.nodes.items())

    def voters(self, group="a"):
        members = self.client(group).members()
        return None if members["outgoing"] or members["learners"] else members["voters"]

    def has_caught_up(self, id, group="a") -> bool:
        """Return whether the node votes with its current data directory, and has the group's state."""
        row = self.nodes[id].status(group)
        return id in row["voters"] and row["leader"] is not None and not row["lag"] and not row["learners"]

    def codes(self, id, group="a") -> set[str]:
        return {each["code"] for each in self.nodes[id].status(group)["problem_details"]}

    def states(self, through="a") -> dict[str, str]:
        return {each["name"]: each["state"] for each in self.client(through).groups()}
