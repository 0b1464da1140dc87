"""`Replica`: the API of the Rust library little-raft, on top of one `Driver`.

The user supplies a state machine and a `Cluster`, which carries the messages, and calls `start`.  `start` runs the
replica in the calling thread until `Cluster.halt` returns True; two queues wake it when there is input.  As in
little-raft, there are no clients: the leader takes transitions from its own state machine, and nothing is forwarded.

For a replica that comes with its own thread, storage and transport, see `raftplug.Node`.
"""

from __future__ import annotations

import functools
import logging
import os
import queue
import random
import secrets
import time
from collections import deque
from collections.abc import Sequence
from typing import Any

from raftplug import codec
from raftplug import core as chosen_core
from raftplug.arguments import finite, whole
from raftplug.base.constants import LEADER, REPLY, REQUEST
from raftplug.base.ids import Id, check_id, check_ids, group_number, names_digest
from raftplug.base.settings import MOST, Settings
from raftplug.errors import InvalidArgument, InvalidTransition, MachineFailed, MalformedMessage, Overloaded
from raftplug.inspection.foreign import described, is_interrupt, short, type_name
from raftplug.machine.adapters import driven
from raftplug.replica.acquaintances import Acquaintances
from raftplug.replica.assembly import make_driver
from raftplug.replica.environment import Environment, NodeView
from raftplug.storage.interface import Storage
from raftplug.storage.records import MemoryStorage
from raftplug.transport.cluster import Cluster
from raftplug.typed.machine import TypedMachine
from raftplug.wire.frames import Sender, decode_frame

_logger = logging.getLogger("raftplug")
_GROUP = "replica"
_POLL_S = 0.005
_MAX_WAIT_US = 100_000  # Nothing signals that `Cluster.halt` has changed, so it is polled.


class Replica:
    """One member of a Raft group, with the API of the Rust library little-raft.  Call `start` to run it.

    Args:
        id: this replica's id, an int or a str.
        peer_ids: the ids of the other replicas.
        cluster: the transport; may be the same object as the state machine.
        state_machine: the state machine.
        snapshot_delta: the number of applied transitions between snapshots; 0 disables snapshots.
        noop_transition: the transition that the state machine receives when a leader begins its term.
        heartbeat_timeout: the interval between a leader's heartbeats, in seconds.  It is capped at half the minimum
            election timeout.
        election_timeout_range: the (min, max) election timeout, in seconds; must be longer than `heartbeat_timeout`.
        storage: where the term, vote, log and snapshots are stored.  By default they are kept in memory, and the
            replica cannot be restarted: the running replicas that knew it refuse it.

    Raises:
        InvalidArgument: an argument is invalid.
        InvalidTransition: `noop_transition` is neither plain data nor of a type in the state machine's `Types`.
    """

    def __init__(
        self,
        id: Id,
        peer_ids: Sequence[Id],
        cluster: Cluster,
        state_machine: Any,
        snapshot_delta: int,
        noop_transition: Any,
        heartbeat_timeout: float,
        election_timeout_range: tuple[float, float],
        storage: Storage | None = None,
        *,
        core: Any = None,
    ) -> None:
        heartbeat, shortest, longest = _checked_timeouts(heartbeat_timeout, election_timeout_range)
        members = [check_id(id), *check_ids(peer_ids)]
        machine = driven(state_machine)
        self._types = machine.types if isinstance(machine, TypedMachine) else None
        self._has_advised = False
        given_noop = noop_transition
        noop_transition = self._plain(noop_transition)
        codec.encode(noop_transition)  # Reject an invalid no-op now, rather than when it is applied.
        configuration = (core or chosen_core).Configuration(members)
        uuid = names_digest(_GROUP, members)  # Every member derives the same cluster id, without a message.

        if storage is None:
            # A restarted replica would have forgotten its vote, and could elect a second leader in the same term.
            _logger.warning("replica %s keeps term, vote and log in memory only: it must never be restarted", id)
            storage = MemoryStorage(id, cluster=uuid)
        if storage.load(_GROUP) is None:
            storage.create(_GROUP, codec.encode(configuration.plain()))
        stored = storage.load(_GROUP)
        if stored is None:
            raise InvalidArgument("the storage did not return the data that was just written")

        self._storage = storage
        self._cluster = cluster
        self._machine = state_machine
        identity = storage.identity
        self._sender = Sender(id, uuid, identity.directory_id, identity.boot, secrets.randbits(62))
        self._group = group_number(_GROUP)
        self._outgoing: dict[Id, list[tuple[int, int, bytes]]] = {}  # (group, kind, body) of the queued messages.
        election_ms = max(2, round(shortest * 1000))
        settings = Settings(
            election_timeout_ms=election_ms,
            heartbeat_ms=min(max(1, round(heartbeat * 1000)), election_ms // 2),
            snapshot_entries=whole(snapshot_delta, "snapshot_delta", 0, MOST),
        ).validate()
        self._driver = make_driver(
            id=id,
            group=_GROUP,
            configuration=codec.decode(storage.configuration(_GROUP)),
            machine=state_machine,
            stored=stored,
            read_piece=functools.partial(storage.piece, _GROUP),
            settings=settings,
            environment=Environment(
                clock=_now,
                generator=random.Random(self._sender.nonce),
                entropy=os.urandom,
                send=self._queue,
                nonce=self._sender.nonce,
            ),
            node=NodeView(election_spread_us=lambda leaderless: round((longest - shortest) * 1e6)),
            noop_transition=noop_transition,
            core=core,
        )
        self._acquaintances = Acquaintances(id, members[1:], self._sender, self._send, 1000 * settings.heartbeat_ms)
        if self._driver.initial_write is not None:
            storage.commit([self._driver.initial_write])
        self._leader: Id | None = None
        self._pending: deque[Any] = deque()
        self._advise_on_id(given_noop)

    def start(self, recv_msg: queue.SimpleQueue[Any], recv_transition: queue.SimpleQueue[Any]) -> None:
        """Run the replica in the calling thread until `Cluster.halt` returns True.

        Args:
            recv_msg: put any item on this queue to signal that `Cluster.receive_messages` has messages.
            recv_transition: put any item on this queue to signal that `StateMachine.get_pending_transitions` has
                transitions.  It may be the same queue as `recv_msg`.

        Raises:
            WrongDirectory: this replica was restarted without its storage, and another replica has refused it.
        """
        try:
            while not self._cluster.halt():
                self._turn()
                self._wait(recv_msg, recv_transition)
        finally:
            self._driver.close()

    def _turn(self) -> None:
        """Run one loop iteration: handle input, persist all writes, apply committed entries, report a new leader."""
        driver = self._driver
        frames = list(self._cluster.receive_messages())
        driver.set_time(_now())  # Read the clock after collecting the messages, so that none arrived later than this.
        for data in frames:
            self._receive(data)
        self._acquaintances.greet(_now())
        self._propose_pending()
        write = driver.turn(_now(), True)
        self._flush()
        # One write can lead to another: once its vote is durable, a candidate may become leader and log a no-op.
        while write is not None:
            self._storage.commit([write])
            driver.written()
            write = driver.turn(_now(), True)
            self._flush()
        driver.apply()
        self._flush()
        if driver.leader != self._leader:
            self._leader = driver.leader
            self._cluster.register_leader(self._leader)

    def _propose_pending(self) -> None:
        """Propose the state machine's pending transitions.

        The state machine returns each transition only once, so those that cannot be proposed yet stay in `_pending`.
        """
        if self._driver.abilities.has_pending:
            try:
                self._pending.extend(self._machine.get_pending_transitions())
            except BaseException as raised:
                if is_interrupt(raised):
                    raise
                text = f"get_pending_transitions of {type_name(self._machine)} raised {described(raised)}"
                raise MachineFailed(f"{text}: correct the machine, and start this replica again") from raised
        while self._pending:
            self._advise_on_id(self._pending[0])
            try:
                self._driver.propose_here(self._plain(self._pending[0]))
            except Overloaded:
                return
            except InvalidTransition as error:
                _logger.error("replica %s: a pending transition was not proposed: %s", self._driver.id, error)
            self._pending.popleft()

    def _advise_on_id(self, transition: Any) -> None:
        """Warn once if `get_id` is defined on the transition, as in little-raft, instead of on the state machine."""
        if not (self._has_advised or self._driver.abilities.has_ids) and hasattr(type(transition), "get_id"):
            self._has_advised = True
            _logger.warning(
                "replica %s: %s.get_id is not called, so transitions have ids like (term, index). To use it, add "
                "`def get_id(self, transition): return transition.get_id()` to %s",
                self._driver.id,
                type_name(transition),
                type_name(self._machine),
            )

    def _plain(self, transition: Any) -> Any:
        """Convert a transition to the form that is logged, using the state machine's `Types` if it declares any."""
        if self._types is None:
            return transition
        # The caller may have encoded the transition already, so decode first.  `decode` leaves other values unchanged.
        return self._types.encode(self._types.decode(transition))

    def _receive(self, data: bytes) -> None:
        """Pass the messages in a received frame to the driver.  An invalid frame is logged and dropped."""
        try:
            frame = decode_frame(data)
            if frame.target != self._driver.id or frame.cluster_id != self._sender.cluster_id:
                raise MalformedMessage(f"a frame for {frame.target!r}, or of another cluster")
            if not self._acquaintances.admits(frame):
                return
            for item in frame.items:
                if item.group == self._group and item.kind not in (REQUEST, REPLY):
                    self._driver.receive(frame.source, frame.nonce, item.kind, item.body)
        except MalformedMessage as error:
            _logger.warning("replica %s: refused %s", self._driver.id, error)

    def _queue(self, target: Id, kind: int, body: bytes) -> None:
        if kind not in (REQUEST, REPLY):  # In little-raft, followers do not forward requests to the leader.
            self._outgoing.setdefault(target, []).append((self._group, kind, body))

    def _flush(self) -> None:
        """Send the queued messages, batched into one frame for each target."""
        outgoing, self._outgoing = self._outgoing, {}
        for target, items in outgoing.items():
            self._send(target, items)

    def _send(self, target: Id, items: list[tuple[int, int, bytes]]) -> None:
        self._cluster.send_message(target, self._sender.encode(target, items))

    def _wait(self, recv_msg: queue.SimpleQueue[Any], recv_transition: queue.SimpleQueue[Any]) -> None:
        """Wait for a wake-up on either queue, or for the driver's deadline.

        A thread can block on only one queue, so this blocks on `recv_msg` and polls `recv_transition`.
        """
        deadline = min(self._driver.deadline(), _now() + _MAX_WAIT_US)
        while (left := (deadline - _now()) / 1e6) > 0:
            try:
                recv_msg.get(timeout=left if recv_transition is recv_msg else min(left, _POLL_S))
                break
            except queue.Empty:
                if not recv_transition.empty():
                    break
        for wake_ups in (recv_msg, recv_transition):  # Drain the wake-ups: the next iteration handles all input.
            while not wake_ups.empty():
                wake_ups.get()

    @property
    def is_leader(self) -> bool:
        """Whether this replica is the leader, as far as it knows."""
        return bool(self._driver.raft.role == LEADER)


def _checked_timeouts(heartbeat_timeout: float, election_range: tuple[float, float]) -> tuple[float, float, float]:
    """Validate the timeouts, and return the heartbeat interval and the min and max election timeouts, in seconds.

    Raises:
        InvalidArgument: a timeout is invalid.
    """
    heartbeat = finite(heartbeat_timeout, "heartbeat_timeout")
    if not isinstance(election_range, Sequence) or len(election_range) != 2:
        raise InvalidArgument(f"election_timeout_range must be (min, max), not {short(election_range)}")
    shortest, longest = (finite(seconds, "election_timeout_range") for seconds in election_range)
    if not heartbeat < shortest <= longest:
        raise InvalidArgument(
            "the election timeout must be longer than the heartbeat, and (min, max) in order: "
            f"heartbeat_timeout is {heartbeat}, and election_timeout_range is ({shortest}, {longest})"
        )
    return heartbeat, shortest, longest


def _now() -> int:
    return time.monotonic_ns() // 1000
