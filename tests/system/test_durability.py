"""Acknowledged writes survive kill -9 of every node, and no message that depends on a write is sent before its fsync.

The fsync checker (`Trace`) parses the strace output of real nodes.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from itertools import permutations
from pathlib import Path
from struct import Struct
from types import SimpleNamespace
from typing import Any

import hiredis
import msgpack
import pytest

import raftplug
from raftplug import core as chosen_core
from raftplug.base.constants import APPEND, APPEND_RESPONSE, VOTE, VOTE_RESPONSE
from raftplug.errors import MalformedMessage, RaftplugError
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.wire.frames import decode_frame
from support.processes import PEERS, Cluster, cluster, server  # noqa: F401
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.slow]

CORES = ["python", "cython"]
_ENTRY = Struct("<QQBII")


@pytest.mark.parametrize("core_name", CORES)
@pytest.mark.every_commit
def test_acknowledged_writes_survive_kill_9_of_all_nodes_under_load(
    cluster: Cluster,  # noqa: F811
    core_name: str,
) -> None:
    cluster.start(*PEERS, bootstrap=True, core=core_name)
    acknowledged: list[int] = []
    stop = threading.Event()

    def write(client: raftplug.Client, writer: int) -> None:
        number = writer
        while not stop.is_set():
            try:
                client.propose({"op": "put", "key": f"k{number}", "value": number}, timeout=10)
            except RaftplugError:
                return
            acknowledged.append(number)
            number += 4

    cluster.leader()
    with raftplug.Client(url=cluster.server.url, group="g") as client:
        writers = [threading.Thread(target=write, args=(client, writer)) for writer in range(4)]
        for writer in writers:
            writer.start()
        wait_until(lambda: len(acknowledged) > 500, "500 acknowledged writes")
        cluster.kill(*PEERS)
        stop.set()
    for writer in writers:
        writer.join()
    terms = {row["id"]: row["term"] for row in _votes(cluster)}
    cluster.start(*PEERS, core=core_name)
    cluster.leader()
    with raftplug.Client(url=cluster.server.url, group="g") as client:
        for number in acknowledged:
            assert client.read({"op": "get", "key": f"k{number}"}, timeout=30) == number
        for row in client.status()["nodes"]:
            assert row["term"] >= terms[row["id"]]


def _votes(cluster: Cluster) -> list[dict[str, Any]]:  # noqa: F811
    """Term and vote on each node's disk."""
    from raftplug.storage.disk import DirectoryStorage

    rows = []
    for name in PEERS:
        storage = DirectoryStorage(cluster.directory / name, name)
        stored = storage.load("g")
        assert stored is not None
        rows.append({"id": name, "term": stored.term, "vote": stored.vote})
        storage.close()
    return rows


# Checking the order of a node's system calls.

NODE = """
import os, sys
from raftplug.node.node import Node
from raftplug.storage.disk import DirectoryStorage
from raftplug.base.ids import names_digest
directory, name, url, synchronous = sys.argv[1:]
if synchronous == "OFF":
    os.fsync = os.fdatasync = lambda descriptor: None
peers = ["n1", "n2"]
storage = DirectoryStorage(directory, name, cluster=names_digest("g", peers), bootstrap=True)
with Node(name, peers=peers, url=url, storage=storage, machine="kv", group="g", bootstrap=True) as node:
    sys.stdin.read()
"""


class Trace:
    """A node's journal writes, syncs and Raft messages, in order.

    An event is ("write", (file, bytes)), ("sync", (file, when it began)), or ("sent" or "received", message).
    """

    def __init__(self, text: str) -> None:
        self.events: list[tuple[str, Any]] = []
        # On one connection requests are a stream of RESP; both directions parse with the same reader.
        self._readers: dict[tuple[str, str], hiredis.Reader] = {}
        unfinished: dict[str, tuple[str, int]] = {}
        for line in text.splitlines():
            found = re.match(r"(\d+)\s+(.*)", line)
            if found is None:
                continue
            thread, rest = found.groups()
            if rest.endswith("<unfinished ...>"):
                begun = rest.removesuffix("<unfinished ...>").rstrip()
                unfinished[thread] = begun, len(self.events)
                if begun.startswith(("sendto", "pwrite64")):
                    self._take(begun, len(self.events))  # Treat the data as sent as soon as the call begins.
                continue
            since = len(self.events)
            resumed = re.match(r"<\.\.\. (\w+) resumed>(.*)", rest)
            if resumed is not None:
                begun, since = unfinished.pop(thread, ("", since))
                if begun.startswith(("sendto", "pwrite64")):
                    continue
                rest = begun + resumed.group(2)
            self._take(rest, since)

    def _take(self, call: str, since: int) -> None:
        found = re.match(r'(\w+)\((\d+)<([^>]*)>(?:, ?"((?:\\x[0-9a-f]{2})*)")?', call)
        if found is None:
            return
        name, descriptor, path, data = found.groups()
        in_journal = b"raftplug.journal" in _unescaped(path)
        if name in ("fsync", "fdatasync") and in_journal and call.endswith("= 0"):
            self.events.append(("sync", (path, since)))
        elif name == "pwrite64" and in_journal:
            self.events.append(("write", (path, _unescaped(data))))
        elif name in ("sendto", "recvfrom") and data:
            reader = self._readers.setdefault((name, descriptor), hiredis.Reader())
            reader.feed(_unescaped(data))
            try:
                while (value := reader.gets()) is not False:
                    for frame in _blobs(value):
                        self._frame("sent" if name == "sendto" else "received", frame)
            except hiredis.ProtocolError:
                self._readers[name, descriptor] = hiredis.Reader()  # The node's internal wake-up, not a connection.

    def _frame(self, direction: str, data: bytes) -> None:
        try:
            frame = decode_frame(data)
        except MalformedMessage:
            return
        for item in frame.items:
            if item.kind < 32:
                self.events.append((direction, chosen_core.Message.decode(item.body)))

    def claims(self, own: str, other: str) -> dict[str, list[bool]]:
        """For each kind of message that depends on a write, whether the write was synced before each such message."""
        claims: dict[str, list[bool]] = {"vote request": [], "vote": [], "ack": [], "own count": []}
        acked = committed = 0
        entries: dict[int, bytes] = {}  # An entry has the same bytes on the wire and on disk.
        for number, (what, value) in enumerate(self.events):
            if what in ("sent", "received") and value.kind == APPEND:
                entries.update(_entries(value.data))
            if what != "sent":
                continue
            if value.kind == VOTE:
                claims["vote request"].append(self._is_synced(_vote(value.term, own), number))
            elif value.kind == VOTE_RESPONSE and value.flag:
                claims["vote"].append(self._is_synced(_vote(value.term, other), number))
            elif value.kind == APPEND_RESPONSE and value.flag and value.index > acked:
                acked = value.index
                claims["ack"].append(self._is_synced(entries[acked], number))
            elif value.kind == APPEND and value.commit > committed:
                committed = value.commit  # A quorum of two voters needs both, so the leader has counted itself.
                claims["own count"].append(self._is_synced(entries[committed], number))
        return claims

    def _is_synced(self, data: bytes, until: int) -> bool:
        """Whether a sync of the file that got `data` began after that write, and ended before event `until`."""
        events = self.events[:until]
        syncs = [value for what, value in events if what == "sync"]
        for number, (what, value) in enumerate(events):
            if what == "write" and data in value[1]:
                return any(file == value[0] and since > number for file, since in syncs)
        return False


def _vote(term: int, candidate: str) -> bytes:
    """The start of a state row with this vote: an array of six, of which term and vote come first."""
    return b"\x96" + msgpack.packb(term) + msgpack.packb(candidate)


def _entries(block: bytes) -> Iterator[tuple[int, bytes]]:
    """Index and bytes of each entry in a block: a header of index, term, kind, length and check, then the payload."""
    at = 0
    while at < len(block):
        index, _, _, length, _ = _ENTRY.unpack_from(block, at)
        yield index, block[at : at + _ENTRY.size + length]
        at += _ENTRY.size + length


def _unescaped(text: str) -> bytes:
    return bytes.fromhex(text.replace("\\x", ""))


def _blobs(value: Any) -> Iterator[bytes]:
    if isinstance(value, bytes):
        if value.startswith(b"RP\x01"):
            yield value
    elif isinstance(value, list | dict):  # What is read from streams is a map in RESP3.
        for each in value.values() if isinstance(value, dict) else value:
            yield from _blobs(each)


def _trace(server: EmbeddedServer, directory: Path, synchronous: str) -> dict[str, list[bool]]:  # noqa: F811
    """Run two nodes under strace through an election and writes, and merge their `Trace.claims`."""
    processes = []
    files = []
    try:
        for name in ("n1", "n2"):
            files.append(directory / f"{name}.trace")
            strace = ["strace", "-f", "-qq", "-y", "-xx", "-s", "1000000", "-o", str(files[-1])]
            calls = ["-e", "trace=pwrite64,fsync,fdatasync,sendto,recvfrom"]
            node = [sys.executable, "-c", NODE, str(directory / name), name, server.url, synchronous]
            processes.append(
                subprocess.Popen([*strace, *calls, *node], stdin=subprocess.PIPE, stderr=subprocess.DEVNULL)
            )
        with raftplug.Client(url=server.url, group="g") as client:
            for number in range(20):
                client.propose({"op": "put", "key": "k", "value": number}, timeout=60)
    finally:
        for process in processes:
            assert process.stdin is not None
            process.stdin.close()
        for process in processes:
            try:
                process.wait(30)
            except subprocess.TimeoutExpired:
                process.send_signal(signal.SIGKILL)
                process.wait()
    merged: dict[str, list[bool]] = {}
    for file, names in zip(files, permutations(("n1", "n2")), strict=True):
        for claim, outcomes in Trace(file.read_text()).claims(*names).items():
            merged.setdefault(claim, []).extend(outcomes)
    return merged


needs_strace = pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not on PATH")


@needs_strace
@pytest.mark.parametrize("core_name", CORES)
@pytest.mark.every_commit
def test_votes_acks_and_leader_commits_are_sent_only_after_their_data_is_fsynced(
    server: EmbeddedServer,  # noqa: F811
    tmp_path: Path,
    core_name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAFTPLUG_CORE", core_name)
    claims = _trace(server, tmp_path, "FULL")
    for claim, outcomes in claims.items():
        assert outcomes, f"no {claim} was seen"
        assert all(outcomes), f"{outcomes.count(False)} of {len(outcomes)}: {claim} before the sync of its data"


@needs_strace
def test_fsync_checker_detects_disabled_fsync(server: EmbeddedServer, tmp_path: Path) -> None:  # noqa: F811
    claims = _trace(server, tmp_path, "OFF")
    assert all(outcomes for outcomes in claims.values())
    assert not any(any(outcomes) for outcomes in claims.values())


_VOTED = ("write", ("a", _vote(2, "n1")))


@pytest.mark.parametrize(
    ("events", "is_synced"),
    [
        pytest.param([_VOTED, ("sync", ("a", 1)), ("write", ("b", b"a snapshot"))], True, id="a later write"),
        pytest.param([("write", ("a", _vote(1, "n1"))), ("sync", ("a", 1))], False, id="an earlier term"),
        pytest.param([("write", ("a", _vote(2, "n2"))), ("sync", ("a", 1))], False, id="another candidate"),
        pytest.param([_VOTED, ("sync", ("b", 1))], False, id="another file"),
        pytest.param([_VOTED, ("sync", ("a", 0))], False, id="a sync that began earlier"),
    ],
)
def test_fsync_checker_matches_a_vote_request_to_the_write_of_that_vote(events: list[Any], is_synced: bool) -> None:
    trace = Trace("")
    trace.events = [*events, ("sent", SimpleNamespace(kind=VOTE, term=2))]
    assert trace.claims("n1", "n2")["vote request"] == [is_synced]


def test_second_node_process_cannot_open_a_data_directory_in_use(cluster: Cluster) -> None:  # noqa: F811
    cluster.start("n1", "n2", bootstrap=True)
    options = ("--id", "n1", "--machine", "kv", "--data-dir", str(cluster.directory / "n1"))
    second = cluster.begin("node", *options)
    assert second.wait() == 1
    assert "in use" in second.stderr()
    assert os.path.exists(cluster.directory / "n1")
