"""The interface between the simulator's files.

The processes, the clients, the checks and the faults call each other in both directions: a fault kills a process, a
check notices an election, and another fault waited for that.  None of their files imports another one for this: each
imports this file, and reaches the others through its `World`, which `simulation` assembles.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from raftplug._base.constants import LEADER
from raftplug._base.ids import Id
from raftplug.client.loop import ClientLoop
from raftplug.core import Configuration, Future, Raft, Requester
from raftplug.node.loop import NodeLoop
from raftplug.replica.driver import Driver
from raftplug.storage.interface import StoredSnapshot, Write
from raftplug.storage.records import RecordStorage
from raftplug.storage.snapshot_transfer import SnapshotDownload
from raftplug.testing.simulation.account import Account, Older
from raftplug.testing.simulation.deadlines import Deadlines
from raftplug.testing.simulation.disk import Rows, SimulatedRows
from raftplug.testing.simulation.keys import Keys
from raftplug.testing.simulation.ledger import Ledger
from raftplug.testing.simulation.machines import Register
from raftplug.testing.simulation.network import Link, Network
from raftplug.testing.simulation.observer import Observer
from raftplug.testing.simulation.run import Run
from raftplug.testing.simulation.timeline import Timeline


class Process(Protocol):
    """A node's process and its disk.  The disk stays when the process ends."""

    id: str
    first: Configuration  # The first disk was made with it.
    configuration: Configuration  # At the last check.
    node: NodeLoop | None  # None while the process is down.
    link: Link | None
    incarnation: int  # Which start of the process this is.
    boots: int  # Starts on this disk.
    saved_through: dict[str, int]  # By group: a snapshot up to this index may be that of a clean stop.
    paused_until: int
    pauses: tuple[str, int] | None  # Where its next turn is suspended, and for how long: see `Threads.pause_at`.
    runs: bool  # It is inside a turn, and not blocked.
    is_old: bool  # It runs a release of protocol version 1.
    offset: int  # The time of its clock at `started_at`, µs.
    wall_us: int  # Its wall clock's time when the run began.
    disk_us: int  # The mean time of a write.
    apply_us: int  # The longest time that the machine takes; 0 applies within the turn.
    applies: list[Callable[[], None]]  # Each ends a call that the machine is at.
    job: Callable[[], None] | None  # The write under way …
    complete: Callable[[], None]  # … and its end.
    observer: Observer
    deadlines: Deadlines
    # For the checks, of this incarnation:
    state: tuple[int, ...]  # See `Invariants.check`.
    term: int
    commit: int
    applied: int
    last_as_leader: tuple[int, int, int] | None  # Term, last index, its checksum.
    late_at: int  # The last turn that was late, by the process's clock.
    quiet_under: dict[str, tuple[int, Any, int]]  # By quiesced group: its term, leader, and the leader's nonce.
    led_from: int  # The last index of its log when it was elected.
    elected_at: int
    term_asked: int
    term_campaigned: int
    struck: bytes  # The digest of the snapshot during whose download it was killed.
    waited: bytes  # The digest of the last snapshot that it could not load yet.
    kept: list[bytes]  # The digests of the snapshots of this incarnation, the current one last …
    given: dict[tuple[Id, bytes], int]  # … and when a piece of each was sent last, by the process's clock.
    heard_lives: dict[tuple[Id, bytes], tuple[int, int]]  # By node and directory: the newest boot and nonce accepted.
    # Of its disk:
    disk: Account
    served: int  # The most transitions in a state that a read has seen.
    rows: SimulatedRows
    good_rows: Rows | None  # The rows before they were damaged.
    lost: list[Account]  # Of earlier disks.
    older: Older | None  # A copy of this disk.
    displaced: bool  # The members know the node by another disk, or by a newer incarnation of this one.
    mistaken: bool  # An operator bootstraps it although its group exists.
    outdated: bool  # An older copy took the place of its disk.

    def driver(self) -> Driver: ...
    def machine(self) -> Register: ...
    def clock(self) -> int: ...
    def heard_since(self, oldest: int) -> set[str]: ...
    def set_rate(self, rate: float) -> None: ...
    def is_whole(self) -> bool: ...
    def holds(self, index: int, checksum: int, known: bytes | None = None) -> bool: ...
    def voted_for(self, id: Id, term: int, known: bytes | None = None) -> bool: ...
    def record(self, write: Write, storage: RecordStorage) -> None: ...
    def keep_copy(self) -> Older: ...
    def put_back(self) -> None: ...
    def copied(self) -> Process: ...
    def lose_disk(self, configuration: Configuration) -> None: ...
    def repair_disk(self) -> None: ...
    def boot(self) -> None: ...
    def boot_if_down(self) -> None: ...
    def kill(self, restart_after: int | None) -> None: ...
    def end(self, restart_after: int | None) -> None: ...
    def close_journal(self) -> None: ...
    def wake(self, delay: int = 0) -> None: ...


class Client(Protocol):
    """A client outside the group."""

    id: Id
    loop: ClientLoop
    deadlines: Deadlines

    def crash(self) -> None: ...
    def expect(self, leader: Id) -> None: ...
    def turn(self) -> None: ...
    def operation(self, chance: random.Random) -> dict[str, Any]: ...
    def propose(self, operation: dict[str, Any]) -> Future: ...


class Messages(Protocol):
    """The items that nodes send and receive: see `messages`."""

    boots: dict[int, int]
    false: set[int]

    def tap(self, process: Process, node: NodeLoop) -> None: ...


class Invariants(Protocol):
    """The checks after every turn: see `invariants`."""

    committed: dict[int, int]
    highest_commit: int

    def begin_anew(self, term: int) -> None: ...
    def check(self, process: Process, clock: int) -> None: ...
    def check_electable(self) -> None: ...
    def check_calls(self, id: Id, requester: Requester) -> None: ...
    def check_given(self, process: Process, target: Id, body: bytes) -> None: ...


class Companions(Protocol):
    """The groups with little load: see `companions`."""

    def check(self, process: Process, group: str, raft: Raft) -> None: ...
    def add(self, process: Process, group: str) -> Future: ...
    def agree(self, chosen: list[Process], group: str, add: Future) -> bool: ...
    def check_counters(self) -> None: ...


class Parked(Protocol):
    """The callers that wait in the nodes' processes: see `parked`."""

    def wait_for_long(self, process: Process) -> None: ...
    def check(self, process: Process) -> None: ...
    def left(self, process: Process) -> str | None: ...


class Callers(Protocol):
    """The callers in the nodes' processes: see `callers`."""

    def burst(self, process: Process) -> None: ...
    def count_up(self, process: Process, key: str) -> None: ...


class Answers(Protocol):
    """The reads, and the checks of their answers: see `answers`."""

    adds_begun: Counter[str]
    adds_acknowledged: Counter[str]
    reads: int

    def probe(self, process: Process, consistency: str | None = None, key: str | None = None) -> None: ...
    def check_state(self, who: Id, driver: Driver, answer: Any) -> None: ...
    def found(self, key: str, low: int, value: Any, who: Id) -> None: ...


class NetworkFaults(Protocol):
    def isolate(self, node: str, time: int) -> None: ...
    def clog(self, link: tuple[str, str], time: int) -> None: ...


class ProcessFaults(Protocol):
    def do_crash(self) -> None: ...
    def diverge(self, node: Process) -> None: ...


class DiskFaults(Protocol):
    def may_repair(self, process: Process) -> bool: ...
    def do_snapshot_piece_rot(self) -> None: ...
    def rot_at_the_end(self, process: Process) -> None: ...


class DirectoryFaults(Protocol):
    def is_expendable(self, node: Process) -> bool: ...
    def need(self, id: str) -> None: ...
    def known(self, ids: list[str]) -> list[Configuration]: ...
    def lose_quorum(self) -> None: ...
    def come_back(self, id: str) -> None: ...
    def replace(self, id: str) -> None: ...


class Operators(Protocol):
    def ask(self, operation: str, arguments: list[Any], to: Id | None = None) -> Future: ...
    def snapshot(self, node: Id) -> None: ...
    def is_ending(self) -> bool: ...
    def may_be_changing(self) -> bool: ...


class LeaderFaults(Protocol):
    def deafen(self, successor: Process) -> None: ...
    def ask_deposed(self, process: Process, incarnation: int, left: int = 60) -> None: ...


class CallerFaults(Protocol):
    def burst(self, process: Process) -> None: ...


class Moments(Protocol):
    def elected(self, process: Process) -> None: ...
    def asked_for_votes(self, process: Process) -> None: ...
    def changed_members(self, process: Process, new_voters: set[str]) -> None: ...
    def fetches(self, process: Process, fetch: SnapshotDownload) -> None: ...
    def waits(self, process: Process, snapshot: StoredSnapshot) -> None: ...
    def ticks(self, process: Process) -> None: ...
    def strike(self, name: str, process: Process, incarnation: int, *more: str) -> None: ...


class Faults(Protocol):
    """The faults by kind: see the modules of `faults`."""

    @property
    def network(self) -> NetworkFaults: ...
    @property
    def processes(self) -> ProcessFaults: ...
    @property
    def disks(self) -> DiskFaults: ...
    @property
    def directories(self) -> DirectoryFaults: ...
    @property
    def operators(self) -> Operators: ...
    @property
    def leaders(self) -> LeaderFaults: ...
    @property
    def callers(self) -> CallerFaults: ...
    @property
    def moments(self) -> Moments: ...


class World(Run):
    """A run with its nodes and clients, the faults and the checks."""

    network: Network
    keys: Keys
    ledger: Ledger
    timeline: Timeline
    messages: Messages
    invariants: Invariants
    companions: Companions
    parked: Parked
    callers: Callers
    answers: Answers
    faults: Faults
    processes: dict[Id, Process]
    originals: list[Process]  # Their directories were copied, and the copies were started.
    turning: list[Process]  # Those inside a turn, the outermost first: see `threads`.
    clients: list[Client]
    cluster_id: bytes
    ended = False  # A fault may end the phase of faults.
    diverged = False  # A fault has changed the state of a machine.

    def another(self, seed: int, faults: Sequence[str]) -> World:
        """A run of another cluster whose nodes have the same ids."""
        return type(self)(seed, core=self.core, nodes=len(self.plan.first_members), faults=faults)

    def some_node(self, up: bool = True) -> Process | None:
        """A random node that is up, or down; of those that are up, half of the time a leader, where more can fail."""
        fitting = [each for each in self.processes.values() if (each.node is not None) == up]
        leading = [each for each in fitting if up and each.driver().raft.role == LEADER]
        if leading and self.random.random() < 0.5:
            return self.random.choice(leading)
        return self.random.choice(fitting) if fitting else None

    def leaders(self) -> list[Process]:
        """All nodes in the role of a leader; some may be deposed without knowing it."""
        return [each for each in self.processes.values() if each.node and each.driver().raft.role == LEADER]

    def leading(self) -> Process | None:
        """The leader of the latest term, if one is up."""
        return max(self.leaders(), key=lambda each: each.term, default=None)

    def newest(self) -> tuple[Process, list[Process]]:
        """The node with the newest log, preferably no witness, and all nodes with a vote.

        The members know their disks, and none repairs its log.
        """
        known = [each for each in self.processes.values() if not each.displaced and not each.disk.repairing]
        return max(known, key=self.rank), known

    def rank(self, process: Process) -> tuple[tuple[int, int], bool, str]:
        """Orders nodes by the age of their logs."""
        return process.disk.last, process.id not in self.plan.witnesses, process.id

    def converged(self, chosen: list[Process]) -> bool:
        """Whether these nodes hold the same state, and no change of the members is in progress."""
        leader = self.leading()
        if leader is None:
            return False
        members = leader.driver().raft.configuration
        # A process that the members know by another disk has stopped, and waits for an operator.
        stopped = {each.id for each in chosen if each.displaced}
        if members.outgoing or (not stopped.issuperset(members.joining) and len(chosen) == len(self.plan.ids)):
            return False
        chosen = [each for each in chosen if each.id in members.members() and each.id not in stopped]
        up = [each for each in chosen if each.node is not None]
        full = [each for each in up if each.id not in self.plan.witnesses]
        return (
            len(up) == len(chosen)
            and len({each.driver().applied for each in up}) == 1
            and len({each.machine().history for each in full}) <= 1
        )


class Component:
    """A check, a fault or another component of a world.

    Args:
        world: the others are reached through it.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.random
        self.plan = world.plan
