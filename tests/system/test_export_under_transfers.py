"""`raftplug objects export` on three real nodes, during money transfers between wallets and leader kills.

An export either has the exact total balance, or fails and leaves no file.
"""

import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from random import Random

import pytest

import raftplug
from raftplug.errors import OutcomeUnknown, Unavailable
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer
from support.processes import PEERS, installed, invoke, refused
from support.waiting import PATIENCE_S, wait_until

pytestmark = [pytest.mark.process, pytest.mark.slow]

PLUGIN = """
import raftplug

class Wallet(raftplug.Replicated):
    def __init__(self):
        self.cents = 0
        self.note = ""

    @raftplug.replicated
    def open(self, cents, note):
        self.cents = cents
        self.note = note

    @raftplug.replicated
    def add(self, cents):
        self.cents += cents

@raftplug.hookimpl
def raftplug_state_machines():
    return {"wallets": raftplug.keyed(Wallet)}
"""
KEYS = [f"wallet{number:03}" for number in range(100)]
START = 1_000


class Bank(ExitStack):
    """Three nodes with wallets, and a thread that transfers money between them."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        self.path = installed(directory, "wallets", PLUGIN)
        self.transfers = 0
        self.is_closing = threading.Event()

    def open(self):
        self.url = self.enter_context(EmbeddedServer(real=True)).url
        self.cluster = self.enter_context(NodeProcesses("wallets", (), url=self.url, directory=self.directory))
        for id in PEERS:
            self.cluster.start(id, "--bootstrap", "--peers", ",".join(PEERS), PYTHONPATH=self.path)
        self.cluster.wait_for(*PEERS)
        chance = Random(1)
        for key in KEYS:  # The notes give the snapshot several pieces, so that a kill can come between two.
            note = chance.randbytes(25_000).hex()
            self.cluster.client.propose({"key": key, "call": ["open", START, note]}, timeout=PATIENCE_S)
        self.teller = self.enter_context(ThreadPoolExecutor(1)).submit(self.transfer, chance)
        self.callback(self.is_closing.set)

    def transfer(self, chance):
        while not self.is_closing.wait(0.005):
            source, target = chance.sample(KEYS, 2)
            cents = chance.randint(1, 99)
            calls = [{"key": source, "call": ["add", -cents]}, {"key": target, "call": ["add", cents]}]
            with suppress(OutcomeUnknown, Unavailable):
                self.cluster.client.propose({"raftplug.atomically": calls})
                self.transfers += 1

    def await_transfers(self):
        goal = self.transfers + 3
        wait_until(lambda: self.transfers >= goal or self.teller.done(), "transfers")
        assert not self.teller.done(), self.teller.result()

    def kill_leader(self):
        leader = self.cluster.leader()
        self.cluster.kill(leader)
        return leader

    def restart(self, id):
        self.cluster.start(id, PYTHONPATH=self.path)
        self.cluster.wait_for(id)


def cents_in(items):
    return [item["state"]["cents"] for item in items]


def test_export_during_transfers_and_leader_kills_is_consistent_or_leaves_no_file(tmp_path):
    folder = tmp_path / "exports"
    folder.mkdir()
    exact = {}
    with Bank(tmp_path) as bank:
        bank.open()
        for number in range(10):
            bank.await_transfers()
            file = folder / f"{number}.jsonl"
            if number == 3:
                killed = bank.kill_leader()
            if number == 6:
                bank.restart(killed)
            done = invoke("objects", "export", str(file), "--redis", bank.url)
            if done.returncode:
                refused(done, 1, "Error: ")
            else:
                exact[file] = cents_in(map(json.loads, file.read_text().splitlines()))
        assert set(folder.iterdir()) == set(exact)
        assert {(len(cents), sum(cents)) for cents in exact.values()} == {(len(KEYS), START * len(KEYS))}
        assert len({tuple(cents) for cents in exact.values()}) == len(exact) >= 8

        # If the reader closes the pipe early, the command exits without a message.
        words = [sys.executable, "-m", "raftplug", "objects", "export", "--redis", bank.url]
        with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            assert json.loads(process.stdout.readline())["key"] == KEYS[0]
            process.stdout.close()
            assert (process.stderr.read(), process.wait()) == (b"", 1)

        # The leader dies in the middle of the copy, which restarts from the next leader.
        def kill_once(done, total):
            if len(bank.cluster.nodes) == len(PEERS):
                assert done < total
                bank.kill_leader()

        settings = raftplug.Settings(snapshot_window_bytes=1 << 20)
        with raftplug.Client(bank.url, settings=settings) as client:
            assert sum(cents_in(raftplug.export_objects(client, progress=kill_once))) == START * len(KEYS)

        # Without a quorum, the command prints a one-line error and creates no file.
        bank.kill_leader()
        refused(invoke("objects", "export", str(folder / "late"), "--redis", bank.url, "--timeout", "1"), 1, "Error: ")
        assert set(folder.iterdir()) == set(exact)
