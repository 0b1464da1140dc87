"""Kills watcher and node processes, and checks that each watcher sees every change once and in order.

    python plugins/raftplug-kv/tests/killed_processes.py --seconds 60

Every 100 ms, one of three nodes and three watchers gets a SIGKILL, and soon restarts.  A watcher resumes after the last
revision in its file.  All changes are to watched keys, so the file must have each revision once, with all of its keys.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import tempfile
import threading
import time
import traceback
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import click
from raftplug_kv import KV, Machine
from raftplug_kv.client import put

from raftplug import Client, Node
from raftplug.errors import ClusterError
from raftplug.transport.embedded_server import EmbeddedServer

IDS = ("n1", "n2", "n3")
WATCHERS = ("w1", "w2", "w3")
WRITERS = 4
KILL_S = 0.1
NODE_SHARE = 0.1
PATIENCE_S = 60.0


class Outcome(NamedTuple):
    """What is in the files after a run.

    Attributes:
        kills: how many nodes and how many watchers were killed.
        elections: the final Raft term.
        revisions: the number of changes to the store, all of which every watcher must have seen.
        acknowledged: how many of those changes were acknowledged to a writer.
        violations: a description of each violation.
    """

    kills: dict[str, int]
    elections: int
    revisions: int
    acknowledged: int
    violations: list[str]


# -- the processes -----------------------------------------------------------------------------------------------------


def node(url: str, directory: Path, id: str) -> None:
    """Run a node until the process is killed."""
    data_dir = directory / id
    options: dict[str, Any] = {"url": url, "data_dir": data_dir, "state_machine": Machine()}
    Node(id, peers=IDS, bootstrap=not data_dir.exists(), **options).start()
    signal.pause()


def watch(url: str, directory: Path, id: str) -> None:
    """Write each revision with its changes into a file, as one line."""
    file = directory / f"{id}.seen"
    seen = file.read_text().splitlines() if file.exists() else []
    first = json.loads(seen[-1])[0] + 1 if seen else 2
    with file.open("ab", buffering=0) as output, Client(url) as client:
        for revision, events in KV(client).watch_revisions(b"k", b"l", first):
            changes = [[event.kv.key.decode(), event.kv.value.decode()] for event in events]
            output.write(json.dumps([revision, changes]).encode() + b"\n")


def write(url: str, directory: Path, id: str) -> None:
    """Put one to three keys at a time.  No key gets the same value twice."""

    def run(name: str) -> None:
        with (directory / f"{name}.acknowledged").open("ab", buffering=0) as output:
            for number in range(1_000_000):
                keys = [f"k{name}{each}" for each in range(1 + number % 3)]
                with suppress(ClusterError):
                    done = kv.txn([], [put(key.encode(), str(number).encode()) for key in keys])
                    changes = [[key, str(number)] for key in keys]
                    output.write(json.dumps([done.revision, changes]).encode() + b"\n")

    kv = KV(Client(url), timeout=PATIENCE_S)
    for number in range(WRITERS):
        threading.Thread(target=run, args=(f"{id}-{number}-",)).start()


# -- the run -----------------------------------------------------------------------------------------------------------


class Run:
    """Forks the processes, which is quick: all modules are loaded.  This process has one thread until the end."""

    def __init__(self, url: str, directory: Path) -> None:
        self._url = url
        self._directory = directory
        self._pids: dict[str, int] = {}

    def start(self, id: str) -> None:
        function = node if id in IDS else watch if id in WATCHERS else write
        pid = os.fork()
        if not pid:
            try:
                function(self._url, self._directory, id)
                for thread in threading.enumerate()[1:]:
                    thread.join()
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(1)
        self._pids[id] = pid

    def revive(self) -> None:
        """Start the nodes and watchers that were killed."""
        for id in (*IDS, *WATCHERS):
            if id not in self._pids:
                self.start(id)

    def kill(self, id: str) -> None:
        pid = self._pids.pop(id)
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)

    def disturb(self, seconds: float) -> dict[str, int]:
        """Kill a process every 100 ms, and about every second a node.  Two nodes always run."""
        kills = {"nodes": 0, "watchers": 0}
        ends_at = time.monotonic() + seconds
        while time.monotonic() < ends_at:
            time.sleep(KILL_S)
            self.revive()
            kind = "nodes" if random.random() < NODE_SHARE else "watchers"
            self.kill(random.choice(IDS if kind == "nodes" else WATCHERS))
            kills[kind] += 1
        self.revive()
        return kills

    def end(self) -> None:
        for id in list(self._pids):
            self.kill(id)


def run(seconds: float) -> Outcome:
    """Kill processes for `seconds`, and check what the watchers have seen."""
    with tempfile.TemporaryDirectory(prefix="raftplug-killed-") as name, EmbeddedServer() as server:
        directory, processes = Path(name), Run(server.url, Path(name))
        try:
            for id in (*IDS, *WATCHERS, "writer"):
                processes.start(id)
            wait_for(directory, 2)
            kills = processes.disturb(seconds)
            processes.kill("writer")
            with Client(server.url) as client:
                last = KV(client, PATIENCE_S).revision()
                term = client.status()["term"]
            wait_for(directory, last)
        finally:
            processes.end()
        acknowledged = [each for file in directory.glob("*.acknowledged") for each in lines(file)]
        violations = [text for id in WATCHERS for text in compare(lines(directory / f"{id}.seen"), last, acknowledged)]
        return Outcome(kills, term, last - 1, len(acknowledged), violations)


def lines(file: Path) -> list[Any]:
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def wait_for(directory: Path, last: int) -> None:
    """Wait until the watchers have the last revision."""
    end = time.monotonic() + PATIENCE_S
    while any((lines(directory / f"{id}.seen") or [[0]])[-1][0] < last for id in WATCHERS):
        if time.monotonic() > end:
            return
        time.sleep(0.1)


def compare(seen: list[Any], last: int, acknowledged: list[Any]) -> list[str]:
    """Return the violations in the changes that one watcher has seen."""
    found = [revision for revision, _ in seen]
    if not found:
        return ["nothing was seen"]
    if found != list(range(2, last + 1)):
        wrong = next((each for each in zip(found, range(2, last + 1), strict=False) if each[0] != each[1]), None)
        return [f"{len(found)} of {last - 1} revisions were seen; the first wrong one and the right one: {wrong}"]
    changes = [tuple(change) for _, changes in seen for change in changes]
    violations = [] if len(set(changes)) == len(changes) else ["a change was made twice"]
    at = dict(seen)
    errors = (f"{keys} at {revision} was {at[revision]}" for revision, keys in acknowledged if at[revision] != keys)
    return [*violations, *errors]


@click.command()
@click.option("--seconds", default=60.0, show_default=True)
def main(seconds: float) -> None:
    """Kill nodes and watchers, and compare what was seen with what was written."""
    outcome = run(seconds)
    click.echo(json.dumps(outcome._asdict()))
    sys.exit(bool(outcome.violations))


if __name__ == "__main__":
    main()
