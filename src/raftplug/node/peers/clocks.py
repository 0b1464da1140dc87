"""Measures how far the wall clock of each peer is from this node's.

A note carries the time at which it was sent.  The receiver subtracts its own time, which gives the sender's *lead*.
Delay only lowers that, so the sender is ahead by at least its lead.  Each note also returns the lead of the last note
in the other direction, which bounds the difference from the other side.  Of the values between the two bounds, the one
nearest to zero counts.  So a slow link or a suspended process can never look like a difference.

A clock that is set, which is a *step*, outdates what was measured.  Its node notices that by the monotonic clock and
begins a new *era*.  Every note names the eras, so no measurement spans a step or a restart.

A *note* is a message between nodes that may be lost.  This one is `["clock", nonce, steps, sent_us, echo, asks]`: the
sender's era and time, the era and lead of the last note that it received, and whether it still lacks a measurement.
The first note of an era is answered at once.  All others ride in heartbeats that are sent anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from raftplug._base.constants import NEVER
from raftplug._base.ids import Id
from raftplug._base.protocol import COMPARES_CLOCKS
from raftplug.node.peers.peers import Peers

FAR_US: Final = 1_000_000
"""Clocks that are further apart disagree."""
STEP_US: Final = 100_000
"""A smaller change of the wall clock is no step.  The next measurement finds it, as it finds drift."""
_REFRESH_US: Final = 5_000_000


class _Era(NamedTuple):
    """A time in which a process's wall clock was not set."""

    nonce: int
    steps: int


class _Heard(NamedTuple):
    """The last note of a peer."""

    era: _Era
    lead_us: int


class Clocks:
    """This node's wall clock, and its difference from each peer's.  Only the thread that has the loop uses it.

    Args:
        peers: the nodes to compare with.
        nonce: of this process.
        timeout_us: the election timeout.
        clock: monotonic time, µs.
        wall_ms: wall-clock time, ms since 1970.
        protocol_of: the protocol version of a node's process; 0 if that is unknown.
        send: queues a note for a node.

    Attributes:
        differences: how far each peer is ahead of this node, µs, as measured since this node's last step.
        predictions: the same for peers that have not answered since then, assuming that their clocks did not step too.
        stepped_at: when this node noticed its last step, µs.
    """

    def __init__(
        self,
        peers: Peers,
        *,
        nonce: int,
        timeout_us: int,
        clock: Callable[[], int],
        wall_ms: Callable[[], int],
        protocol_of: Callable[[Id], int],
        send: Callable[[Id, list[Any]], None],
    ) -> None:
        self.differences: dict[Id, int] = {}
        self.predictions: dict[Id, int] = {}
        self.stepped_at = 0
        self._peers = peers
        self._clock = clock
        self._wall_ms = wall_ms
        self._protocol_of = protocol_of
        self._send = send
        self._longest_round_trip_us = max(FAR_US, 2 * timeout_us)
        self._era = _Era(nonce, 0)
        self._offset_us = 1000 * wall_ms() - clock()  # Of the wall clock from the monotonic one.
        self._heard: dict[Id, _Heard] = {}
        self._measured: set[Id] = set()  # In the present eras of both sides.
        self._asking: set[Id] = set()  # The peers that lack a measurement, and get a note with the next heartbeat.
        self._refresh_at = 0

    def read(self) -> int:
        """Return the wall clock, µs since 1970.  If it has stepped, forget the measurements first."""
        before = self._clock()
        wall_us = 1000 * self._wall_ms()
        after = self._clock()  # The thread may be suspended between any two readings, which is no step.
        offset_us = _nearest(self._offset_us, low=wall_us - after, high=wall_us - before)
        step_us = offset_us - self._offset_us
        self._offset_us = offset_us
        if abs(step_us) > STEP_US and wall_us:  # A loop that was given no wall clock always reads 0.
            self._begin_era(step_us, after)
        return wall_us

    def _begin_era(self, step_us: int, now: int) -> None:
        self._era = _Era(self._era.nonce, self._era.steps + 1)
        self.stepped_at = now
        known = self.predictions | self.differences
        self.predictions = {id: difference - step_us for id, difference in known.items()}
        self.differences = {}
        self._heard.clear()
        self._measured.clear()

    def is_far(self, id: Id) -> bool:
        """Return whether a peer's clock was measured, and disagrees with this node's."""
        return abs(self.differences.get(id, 0)) > FAR_US

    def is_awaited(self, id: Id) -> bool:
        """Return whether a peer's clock is unknown, although its release may tell it."""
        return id not in self.differences and not self._is_old(id)

    def _is_old(self, id: Id) -> bool:
        """Return whether a peer is known to run a release that does not compare clocks."""
        protocol = self._protocol_of(id)
        is_known = protocol > 0
        return is_known and protocol < COMPARES_CLOCKS

    def reachable(self) -> dict[Id, int]:
        """Return the differences of the peers that this node hears."""
        return {id: difference for id, difference in self.differences.items() if id not in self._peers.lost}

    def tick(self) -> None:
        """Once a heartbeat, also at rest: notice a step, and send the notes that either side still needs."""
        self.read()
        for id in self._heard.keys() | self.differences.keys() | self.predictions.keys():
            if id not in self._peers.heard or self._is_old(id):
                self._forget(id)
        self._tell(id for id in self._listeners() if id in self._asking or id not in self._measured)
        self._asking.clear()

    def refresh(self, now: int) -> None:
        """Heartbeats go to all peers now.  Add a note from time to time, since clocks drift."""
        if now >= self._refresh_at:
            self._refresh_at = now + _REFRESH_US
            self._tell(self._listeners())

    def _listeners(self) -> list[Id]:
        return [id for id in self._peers.heard if id not in self._peers.lost and not self._is_old(id)]

    def _forget(self, id: Id) -> None:
        self._heard.pop(id, None)
        self.differences.pop(id, None)
        self.predictions.pop(id, None)
        self._measured.discard(id)

    def _tell(self, ids: Iterable[Id]) -> None:
        for id in ids:
            wall_us = self.read()
            heard = self._heard.get(id)
            echo = None if heard is None else [*heard.era, heard.lead_us]
            asks = id not in self._measured
            self._send(id, ["clock", *self._era, wall_us, echo, asks])

    def receive(self, source: Id, note: object) -> None:
        """Take a note of a peer; an invalid or unknown one is ignored."""
        match note:
            case ["clock", int(nonce), int(steps), int(sent_us), echo, bool(asks)] if abs(sent_us) < NEVER:
                heard = _Heard(_Era(nonce, steps), lead_us=sent_us - self.read())
                self._take(source, heard, echo, asks)

    def _take(self, source: Id, heard: _Heard, echo: object, asks: bool) -> None:
        """Measure with a peer's note if it echoes one of this node's present era, and answer it if it `asks`."""
        before = self._heard.get(source)
        if before is not None and before.era.nonce == heard.era.nonce and before.era.steps > heard.era.steps:
            return  # A note from after the peer's step has overtaken this one.
        self._heard[source] = heard
        is_new_era = before is None or before.era != heard.era
        if is_new_era:
            # The peer has stepped or restarted, so measure again.  Until then its old difference stays: this node's
            # clock has not changed, so that is still evidence of whether it is right.
            self._measured.discard(source)
        match echo:
            case [int(nonce), int(steps), int(own_lead_us)] if (nonce, steps) == self._era:
                self._measure(source, least_us=heard.lead_us, most_us=-own_lead_us)
        if asks and is_new_era:
            self._tell([source])
        elif asks:
            self._asking.add(source)  # Not at once: on a very slow link, two nodes would answer each other forever.

    def _measure(self, id: Id, least_us: int, most_us: int) -> None:
        """Record that a peer is ahead by at least `least_us` and at most `most_us`, unless that is too vague."""
        # Each bound is off by the delay of one note, so the two are a round trip apart.  After a long one, as when a
        # note has waited in Redis, they could enclose zero although the clocks disagree.
        round_trip_us = abs(most_us - least_us)
        if round_trip_us > self._longest_round_trip_us:
            return
        self.differences[id] = _nearest(0, least_us, most_us)
        self.predictions.pop(id, None)
        self._measured.add(id)


def _nearest(value: int, low: int, high: int) -> int:
    """Return the number from `low` to `high` that is nearest to `value`."""
    return min(max(value, low), high)
