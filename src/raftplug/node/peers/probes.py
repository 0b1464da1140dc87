"""Failure detection with indirect probes, after SWIM (Das et al. 2002), and the round trip to each peer.

A peer is suspect once it is silent for an election timeout, or the transport reports it gone.  This node then asks the
others about it.  They need not ping it, since it sends them heartbeats.  It is alive again if any node has heard it
since, and dead if those that answer miss it too.  Questions and answers ride in node heartbeats, so they add no frames.

The states are hints for operators.  No vote, commit or read depends on them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from raftplug._base.constants import NEVER
from raftplug._base.ids import Id
from raftplug.node.peers.peers import Peers

ALIVE: Final = "alive"
SUSPECT: Final = "suspect"
DEAD: Final = "dead"
_MOST: Final = 64  # Suspects in one question.
_SAMPLES: Final = 3  # The round trip is the least of so many, so that one pause does not count.


@dataclass(slots=True)
class _Suspicion:
    since: int
    state: str = SUSPECT
    answers: dict[Id, str] = field(default_factory=dict)


class Probes:
    """Only the thread that has the loop uses it.  Times are µs.

    Args:
        peers: what this node hears directly.
        timeout_us: the election timeout.
        nonce: of this process.
        send: queues a note for a node.
        on_change: called with an id and its new state.

    Attributes:
        nearest_us: the shortest round trip to any peer; 0 if it is unknown.
        unheard: the nodes that each peer did not hear when it last asked.
    """

    def __init__(
        self,
        peers: Peers,
        timeout_us: int,
        nonce: int,
        send: Callable[[Id, list[Any]], None],
        on_change: Callable[[Id, str], None],
    ) -> None:
        self._peers = peers
        self._timeout_us = timeout_us
        self._nonce = nonce
        self._send = send
        self._on_change = on_change
        self._suspicions: dict[Id, _Suspicion] = {}
        self._questions: dict[Id, tuple[int, int, list[Id]]] = {}  # Nonce, its clock less ours, and suspects.
        self._round_trips: dict[Id, deque[int]] = {}
        self._ask_at = self.nearest_us = 0
        self.unheard: dict[Id, list[Id]] = {}

    def suspect(self, id: Id, now: int) -> bool:
        """Suspect a peer.  Returns whether that is news."""
        if id not in self._peers.heard or self.misses(id):
            return False
        before = self._suspicions.get(id)
        self._suspicions[id] = _Suspicion(now)
        if before is None or before.state != SUSPECT:
            self._on_change(id, SUSPECT)
        return True

    def misses(self, id: Id) -> bool:
        """Whether this node has suspected a peer, and not heard it since."""
        suspicion = self._suspicions.get(id)
        return suspicion is not None and (id in self._peers.lost or self._peers.heard_at(id) <= suspicion.since)

    def round_trip_us(self, id: Id) -> int | None:
        """The recent round trip to a peer; None until it was measured often enough."""
        samples = self._round_trips.get(id, ())
        return min(samples) if len(samples) == _SAMPLES else None

    def is_distant(self, id: Id) -> bool:
        """Whether the round trip to a peer exceeds half an election timeout."""
        return 2 * (self.round_trip_us(id) or 0) > self._timeout_us

    def tick(self, now: int) -> None:
        """Once a heartbeat: update the states, answer, and ask if that is due."""
        for id, suspicion in list(self._suspicions.items()):
            state = self._judge(suspicion, now) if self.misses(id) else ALIVE
            if id not in self._peers.heard or not self.misses(id):
                del self._suspicions[id]
            if state != suspicion.state and id in self._peers.heard:
                suspicion.state = state
                self._on_change(id, state)
        questions, self._questions = self._questions, {}
        for source, (nonce, offset, suspects) in questions.items():
            heard = self._peers.heard
            ages = [[id, None if self.misses(id) else now - heard[id]] for id in suspects if id in heard]
            self._send(source, ["ack", nonce, now + offset, ages])
        if now >= self._ask_at or any(each.state == SUSPECT for each in self._suspicions.values()):
            self._ask_at = now + 2 * self._timeout_us
            self._round_trips = {id: self._round_trips.get(id, deque(maxlen=_SAMPLES)) for id in self._peers.heard}
            reachable = self._reachable()
            self.nearest_us = min((self.round_trip_us(id) or 0 for id in reachable), default=0)
            for id in reachable:
                self._send(id, ["ping", self._nonce, now, list(self._suspicions)[-_MOST:]])

    def receive(self, source: Id, note: object, now: int) -> None:
        """Take a note of a peer; an invalid or unknown one is ignored."""
        match note:
            case ["ping", int(nonce), int(sent), list(suspects)] if source in self._peers.heard and abs(sent) < NEVER:
                ids = [id for id in suspects[:_MOST] if isinstance(id, int | str)]
                self._questions[source] = nonce, sent - now, ids
                self.unheard[source] = ids
            case ["ack", self._nonce, int(sent), list(ages)] if source in self._round_trips:
                self._round_trips[source].append(min(max(0, now - sent), NEVER))
                self._take_answers(source, sent, ages[:_MOST])

    def plain(self) -> list[dict[str, Any]]:
        """The row of each peer, for `status`."""
        return [
            {
                "id": id,
                "state": self._suspicions[id].state if self.misses(id) else ALIVE,
                "reachable": not self.misses(id),
                "round_trip_us": None if self.misses(id) else self.round_trip_us(id),
            }
            for id in self._peers.heard
        ]

    def _reachable(self) -> list[Id]:
        return [id for id in self._peers.heard if not self.misses(id)]

    def _take_answers(self, source: Id, sent: int, ages: list[Any]) -> None:
        """`sent` is the time of our question plus the time that `source` held it: no later than its answer."""
        for each in ages:
            match each:
                case [int(id) | str(id), int() | None as age] if id in self._suspicions:
                    suspicion = self._suspicions[id]
                    if sent >= suspicion.since:
                        is_heard = age is not None and sent - age > suspicion.since
                        suspicion.answers[source] = ALIVE if is_heard else DEAD if age is None else SUSPECT

    def _judge(self, suspicion: _Suspicion, now: int) -> str:
        others = self._reachable()
        suspicion.answers = {id: suspicion.answers[id] for id in others if id in suspicion.answers}
        answers = set(suspicion.answers.values())
        if ALIVE in answers:
            return ALIVE
        # Nodes that do not watch the peer never answer, nor do those of release 892cfac.
        is_complete = len(suspicion.answers) == len(others) or now - suspicion.since > 2 * self._timeout_us
        return DEAD if suspicion.state == DEAD or (answers == {DEAD} and is_complete) else SUSPECT
