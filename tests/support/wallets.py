"""Keyed wallets on three real nodes, under transfers, kills and generated edits.  Only /readyz paces the rollouts."""

import runpy
import signal
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from os import environ, pathsep
from random import Random
from uuid import uuid4

import raftplug
from raftplug import Call
from raftplug.errors import OutcomeUnknown, Unavailable
from raftplug.problems import problems_in
from raftplug.testing import NodeProcesses
from raftplug.testing.simulation.deployments.drafts import Draft
from raftplug.transport.embedded_server import EmbeddedServer
from support.shop import IDS, Nodes
from support.waiting import PATIENCE_S, wait_until

THIS_RELEASE = sys.executable, {}
KEYS = [f"wallet{number}" for number in range(8)]
SAVER = "saver"  # No transfer touches it.
START = 1_000
METHODS = """
    def _begin(self):
        self.balance = 0

    @replicated
    def deposit(self, amount):
        self.use(amount + {behavior})
        self.balance += amount

    @replicated
    def withdraw(self, amount):
        if amount > self.balance:
            raise ValueError("insufficient funds")
        self.deposit(-amount)

    @replicated
    def send(self, target, amount):
        self.withdraw(amount)
        logged.emit([target, amount])

    def funds(self):
        return self.balance


import raftplug


@raftplug.hookimpl
def raftplug_state_machines():
    return {{"wallets": raftplug.keyed(Wallet)}}
"""


class WalletNodes(Nodes):
    """Nodes that must become ready, unless their `migrate` raises.  Then they must report that, and not be ready."""

    failing_code = None  # The directory of the installed code whose `migrate` raises, if there is one.

    def wait_for(self, id):
        def reports_failure():
            with suppress(Unavailable):
                rows = [row for row in self.cluster.client.status()["nodes"] if row["id"] == id]
                return "migration_failed" in {problem.code for row in rows for problem in problems_in(row)}

        _, path = self.running[id]
        if self.failing_code in path.split(pathsep):
            wait_until(reports_failure, f"the failed trial of {id}")
            assert not self.is_ready(id)
        else:
            super().wait_for(id)


class Bank(ExitStack):
    """The nodes, and tellers who repeat each transfer with its idempotency key until it is answered."""

    def __init__(self, directory, seed):
        super().__init__()
        self.directory, self.random, self.counts = directory, Random(seed), Counter()
        self.done, self.is_atomic, self.transfers, self.threads = threading.Event(), False, [], []
        self.draft = Draft()
        self.code = self.install(self.draft)

    def install(self, draft):
        """Return the PYTHONPATH of a plugin with this edition."""
        self.counts["editions"] += 1
        info = self.directory / f"code-{self.counts['editions']}" / "wallets-1.dist-info"
        info.mkdir(parents=True)
        (info / "METADATA").write_text("Metadata-Version: 2.1\nName: wallets\nVersion: 1\n")
        (info / "entry_points.txt").write_text("[raftplug]\nwallets = wallets\n")
        (info.parent / "wallets.py").write_text(draft.source("Wallet", METHODS.format(behavior=draft.behavior)))
        return str(info.parent)

    def start(self, id, release, code):
        inherited = environ.get("PYTHONPATH") if release is THIS_RELEASE else None
        self.nodes.start(id, release, pathsep.join(filter(None, [code, inherited])))

    def open(self, release):
        server = self.enter_context(EmbeddedServer(real=True))
        processes = NodeProcesses("wallets", (), url=server.url, directory=self.directory, group="wallets")
        self.cluster = self.enter_context(processes)
        self.nodes = WalletNodes(self.cluster, "--machine-option", "cache_objects=3")
        for id in IDS:
            self.start(id, release, self.code)
        for id in IDS:
            self.nodes.wait_for(id)
        self.kind = runpy.run_path(f"{self.code}/wallets.py")["Wallet"]
        self.wallets = raftplug.objects(self.kind, self.cluster.client)
        for key in (*KEYS, SAVER):
            self.answer(raftplug.idempotent(self.wallets[key], "start").deposit, START)
        self.outbox = raftplug.outbox(self.wallets, lease=2)
        pool = self.enter_context(ThreadPoolExecutor())
        self.callback(self.done.set)
        self.threads = [pool.submit(self.teller, Random(self.random.random())) for _ in range(2)]
        self.threads.append(pool.submit(self.worker))
        self.serve()

    def answer(self, call, *arguments):
        def attempt():
            with suppress(OutcomeUnknown, Unavailable):
                return [call(*arguments)]
            self.counts["repetitions"] += 1
            return None

        return wait_until(attempt, "an answer")[0]

    def teller(self, chance):
        while not self.done.wait(0.05):
            (source, target), amount, key = chance.sample(KEYS, 2), chance.randint(1, 400), str(uuid4())
            way = "atomic" if self.is_atomic and chance.random() < 0.8 else "outbox"
            with suppress(ValueError):  # Insufficient funds.
                if way == "atomic":
                    calls = Call(target, self.kind.deposit, amount), Call(source, self.kind.withdraw, amount)
                    self.answer(raftplug.idempotent(self.wallets, key).atomically, *calls)
                else:
                    self.answer(raftplug.idempotent(self.wallets[source], key).send, target, amount)
                self.transfers.append((source, target, amount, way))

    def worker(self):
        while not self.done.is_set():
            self.deliver()

    def deliver(self):
        if (message := self.answer(self.outbox.receive, 0.5)) is not None:
            target, amount = message.body
            self.answer(raftplug.idempotent(self.wallets[target], message.id).deposit, amount)
            self.answer(self.outbox.ack, message)

    def serve(self):
        def has_served():
            for each in self.threads:
                assert not each.done() or each.result()
            return len(self.transfers) >= goal

        goal = len(self.transfers) + 4
        wait_until(has_served, "more transfers")

    def kill(self):
        """Kill the leader, a random node or all nodes, and restart them with the same code."""
        ids = self.random.choice(([self.cluster.leader()], [self.random.choice(IDS)], IDS))
        self.counts["kills"] += len(ids)
        self.nodes.crash(*ids)
        self.serve()

    def restart(self, ids, release, code):
        for id in ids:
            assert self.cluster.nodes[id].end(signal.SIGTERM) == 0, self.cluster.log(id)
        for id in ids:
            self.start(id, release, code)
        for id in ids:
            self.nodes.wait_for(id)
        self.serve()

    def upgrade(self):
        """Roll out this release of raftplug, with a kill half-way."""
        for id in IDS:
            self.restart([id], THIS_RELEASE, self.code)
            if id == IDS[1]:
                self.kill()

    def edit(self):
        """Try an edit on a canary, then deploy it, correct it or roll it back.  Return which of these was done."""
        draft, ids = self.draft.edited(self.random), self.random.sample(IDS, 3)
        way = self.random.choice(["correction", "rollback", *["rolling", "at once"] * 2 * (not draft.is_failing)])
        code = self.install(draft)
        self.nodes.failing_code = code if draft.is_failing else None
        self.restart(ids[:1], THIS_RELEASE, code)
        if self.random.random() < 0.5:
            self.kill()
        if way == "rollback":
            self.restart(ids[:1], THIS_RELEASE, self.code)
            return way
        if way == "correction":
            self.restart(ids[:1], THIS_RELEASE, code := self.install(draft := draft.corrected(self.random)))
        for some in [ids] if way == "at once" else [ids[1:2], ids[2:]]:
            self.restart(some, THIS_RELEASE, code)
        self.draft, self.code = draft, code
        client = self.cluster.client
        wait_until(lambda: self.answer(client.info)["machine_version"] == draft.version, f"version {draft.version}")
        return way

    def check(self):
        """End the load.  Check that all replicas have the acknowledged transfers' balances, and equal attributes."""
        self.done.set()
        for each in self.threads:
            each.result()
        wait_until(lambda: not self.outbox.backlog().messages, "an empty outbox", self.deliver)
        expected = dict.fromkeys((*KEYS, SAVER), START)
        for source, target, amount, way in self.transfers:
            expected[source] -= amount
            expected[target] += amount
            self.counts[f"{way} transfers"] += 1

        def read(id, method):
            return {
                key: self.cluster.client.read({"key": key, "call": [method]}, PATIENCE_S, at=id) for key in expected
            }

        for id in IDS:
            assert read(id, "funds") == expected
            assert read(id, "shown") == read(IDS[0], "shown")
            assert "diverged" not in self.cluster.log(id), self.cluster.log(id)
        return self.counts
