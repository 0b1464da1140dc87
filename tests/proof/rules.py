"""A harness for the `Raft` class: a few replicas on a fake clock, whose messages a test delivers one by one."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import raftplug.core.raft
from mutants.mutant import Mutant
from raftplug.base.constants import APPEND, LEADER, SNAPSHOT, TERMS_AHEAD, TRANSITION, VOTE_RESPONSE, Limits
from raftplug.testing._descriptions import describe_raft

HEARTBEAT = 100_000
ELECTION = 500_000


class Snapshot(NamedTuple):
    """The snapshot that a SNAPSHOT message offers.  In these tests, the message itself carries the content."""

    index: int
    term: int
    checksum: int
    data: bytes


def step(raft: Any, message: Any, source: Any, configuration: Any = None) -> None:
    """Deliver a message to a `Raft` object, like a driver that downloads snapshots instantly."""
    if message.kind == SNAPSHOT and message.term < raft.term + TERMS_AHEAD:
        if message.term > raft.term:  # `Raft` learns the term before the download completes.
            raft.step(type(message)(VOTE_RESPONSE, message.term), source)
        snapshot = Snapshot(message.index, message.log_term, message.hint, message.data)
        if raft.install(snapshot, configuration or raft.configuration, message, source):
            return
    raft.step(message, source)


class Disk:
    """The durable state of one replica.  `terms` has the term of each initial log entry."""

    def __init__(self, core: Any, terms: Iterable[int] = (), term: int | None = None, vote: Any = None) -> None:
        self.log = core.Log()
        for number, each in enumerate(terms, 1):
            self.log.append(each, TRANSITION, b"%d/%d" % (number, each))
        self.term = self.log.last_term if term is None else term
        self.vote = vote

    def write(self, ready: Any) -> None:
        self.term, self.vote = ready.term, ready.vote
        if ready.snapshot is not None:
            self.log.reset(ready.snapshot.index, ready.snapshot.term, ready.snapshot.checksum)
        if ready.first:
            if ready.first <= self.log.last_index:
                self.log.truncate(ready.first)
            self.log.restore(ready.block)


class Net:
    """Replicas 1 to n.

    Attributes:
        sent: the messages in flight, as (source, target, message).
        cut: the replicas whose incoming and outgoing messages are lost.
        slow: the replicas whose disk writes complete only when the test calls `sync`.
    """

    def __init__(
        self, core: Any, size: int, logs: dict[int, Disk] | None = None, configuration: Any = None, **limits: int
    ) -> None:
        self.core = core
        self.configuration = configuration
        self.limits = limits
        self.draws: dict[int, int] = {}
        self.joined: dict[int, bool] = {}
        self.ids = list(range(1, size + 1))
        self.now = 1_000_000
        self.disks = {id: (logs or {}).get(id) or Disk(core) for id in self.ids}
        self.rafts: dict[int, Any] = {}
        self.sent: list[tuple[int, int, Any]] = []
        self.cut: set[int] = set()
        self.slow: set[int] = set()
        self.writing: dict[int, Any] = {}
        for id in self.ids:
            self.boot(id)

    def boot(self, id: int) -> Any:
        """Start or restart a replica from its disk.  A write in progress is lost."""
        disk = self.disks[id]
        log = self.core.Log(disk.log.base_index, disk.log.base_term, disk.log.base_checksum)
        if disk.log.last_index > disk.log.base_index:
            log.restore(disk.log.slice(disk.log.base_index + 1, disk.log.last_index + 1))
        self.writing.pop(id, None)
        configuration = self.configuration or self.core.Configuration(tuple(self.ids))
        self.joined[id] = self.joined.get(id, not configuration.voters)
        self.rafts[id] = self.core.Raft(
            id,
            configuration,
            log,
            disk.term,
            disk.vote,
            self.now,
            ELECTION,
            HEARTBEAT,
            lambda bound: self.draws.get(id, 0),
            Limits(**self.limits),
            joined=self.joined[id],
        )
        return self.rafts[id]

    def message(self, kind: int, term: int, **fields: Any) -> Any:
        return self.core.Message(kind, term, **fields)

    def step(self, id: int, source: int, message: Any) -> list[Any]:
        """Deliver one message, and return what the replica sends immediately or, on a fast disk, after its write."""
        self.rafts[id].set_time(self.now)
        step(self.rafts[id], message, source)
        return self.pump(id)

    def pump(self, id: int) -> list[Any]:
        """Process `Raft.ready` until it has no more writes.  On a slow disk, the write stays in progress."""
        raft, sent = self.rafts[id], []
        while True:
            ready = raft.ready()
            sent += ready.messages
            if not ready.write:
                break
            self.writing[id] = ready
            if id in self.slow:
                break
            self.sync(id, pump=False)
        self.sent += [(id, message.peer, message) for message in sent]
        return sent

    def sync(self, id: int, pump: bool = True) -> list[Any]:
        """Complete the disk write in progress."""
        self.disks[id].write(self.writing.pop(id))
        self.rafts[id].persisted()
        return self.pump(id) if pump else []

    def deliver(self, wanted: Callable[[int, int, Any], bool] = lambda source, target, message: True) -> None:
        """Deliver all `wanted` messages, including those that this causes.  Messages of `cut` replicas are lost."""
        while True:
            index = next((i for i, each in enumerate(self.sent) if wanted(*each)), None)
            if index is None:
                return
            source, target, message = self.sent.pop(index)
            if {source, target} & self.cut:
                continue
            if message.kind == SNAPSHOT:
                message.hint, message.data = self.disks[source].log.checksum_at(message.index), b"state"
            self.step(target, source, self.core.Message.decode(message.encode()))

    def wait(self, microseconds: int) -> None:
        self.now += microseconds

    def campaign(self, id: int) -> list[Any]:
        """Let a replica's election timer run out, and nobody else's."""
        self.now = max(self.now + ELECTION, self.rafts[id].deadline())
        self.rafts[id].tick(self.now)
        return self.pump(id)

    def elect(self, id: int) -> Any:
        """Make a replica the leader by the votes of all that it can reach."""
        self.campaign(id)
        self.deliver()
        assert self.rafts[id].role == LEADER, f"{id} must win this election, but is {describe_raft(self.rafts[id])}"
        return self.rafts[id]

    def heartbeat(self, id: int) -> None:
        self.now += HEARTBEAT
        self.rafts[id].tick(self.now)
        self.pump(id)

    def append(
        self, id: int, source: int, term: int, previous: tuple[int, int], terms: list[int], commit: int = 0
    ) -> Any:
        """Deliver an append whose entries continue the receiver's log at `previous`, and return the last response."""
        log = self.core.Log(previous[0], previous[1], self.rafts[id].log.checksum_at(previous[0]))
        for each in terms:
            log.append(each, TRANSITION, b"%d/%d" % (log.last_index + 1, each))
        data = log.slice(previous[0] + 1, log.last_index + 1) if terms else b""
        fields = {"index": previous[0], "log_term": previous[1], "commit": commit, "data": data}
        answers = self.step(id, source, self.message(APPEND, term, **fields))
        return answers[-1] if answers else None

    def terms(self, id: int) -> list[int]:
        """The terms of a replica's log after its base."""
        log = self.rafts[id].log
        return [log.term_at(index) for index in range(log.base_index + 1, log.last_index + 1)]


def mutated(mutant: Mutant) -> SimpleNamespace:
    """Return the Python core with a mutant planted in raft.py, to show that a test can fail.

    Raises:
        LookupError: the mutant's text does not occur exactly once.
    """
    text = mutant.plant(Path(raftplug.core.raft.__file__).read_text())
    names: dict[str, Any] = {"__name__": "mutated_raft"}
    exec(compile(text, "raft.py (mutated)", "exec"), names)  # noqa: S102
    classes = {name: names[name] for name in ("Raft", "Ready", "Log", "Message", "Progress", "Configuration")}
    return SimpleNamespace(name="mutant", **classes)
