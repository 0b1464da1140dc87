"""The other nodes that share a group with this one: when each was last heard, and which are unreachable."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from raftplug._base.constants import NEVER
from raftplug._base.ids import Id


class Peers:
    """Watches the nodes that share a group with this one.  Only the thread that has the loop uses it.

    Args:
        heartbeat_us: the time between two checks, µs.
        timeout_us: a node that was not heard for so long is lost, µs.
        on_change: called with an id and whether that node is reachable, when that changes.
        wake: called with the id of a node that is lost, is back, or has another process.

    Attributes:
        heard: when each node was last heard, µs, by id.
        lost: the ids of the nodes that are not reachable.  It is the same set for ever.
        unwatched: nodes that have sent a node heartbeat and are not watched, since the last heartbeat to them.
        check_at: when the next check is due, µs; the leaders' heartbeats are due at the same time.
        expires_at: no further node is lost before this time, µs.
    """

    def __init__(
        self,
        heartbeat_us: int,
        timeout_us: int,
        on_change: Callable[[Id, bool], None],
        wake: Callable[[Id], None],
    ) -> None:
        self.heard: dict[Id, int] = {}
        self.lost: set[Id] = set()
        self.unwatched: dict[Id, None] = {}
        self.check_at = 0
        self.expires_at = NEVER
        self._heartbeat_us = heartbeat_us
        self._timeout_us = timeout_us
        self._on_change = on_change
        self._wake = wake

    def heard_at(self, id: Id) -> int:
        """When a node was last heard, µs; 0 for one that is not watched."""
        return self.heard.get(id, 0)

    def watch(self, ids: Iterable[Id], now: int) -> None:
        """Watch these nodes and no others; a new one counts as heard at `now`."""
        self.heard = {id: self.heard.get(id, now) for id in ids}
        self.lost.intersection_update(self.heard)

    def assume_heard(self, at: int) -> None:
        """Count the nodes that are not lost as heard at `at`, µs, or later: see `rest`."""
        for id in self.heard.keys() - self.lost:
            self.heard[id] = max(self.heard[id], at)

    def check(self, now: int) -> list[Id]:
        """Find the nodes that are lost at `now`, µs.  Returns those that were not lost before."""
        oldest = now - self._timeout_us
        found, self.expires_at = [], NEVER
        for id, heard in self.heard.items():
            if heard < oldest and id not in self.lost:
                found.append(id)
                self.lost.add(id)
                self._on_change(id, False)
                self._wake(id)
            elif id not in self.lost:
                self.expires_at = min(self.expires_at, heard + self._timeout_us + 1)
        return found

    def begin_check(self, now: int) -> bool:
        """Set the time of the next check.  Returns whether this one is at most half a heartbeat late."""
        late = now - self.check_at
        if late > self._heartbeat_us:  # Frames that arrived meanwhile may wait to be read.
            self.heard = {id: min(now, heard + late) for id, heard in self.heard.items()}
        self.check_at = (now // self._heartbeat_us + 1) * self._heartbeat_us
        return 2 * late <= self._heartbeat_us

    def record_contact(self, id: Id, now: int, is_new: bool) -> None:
        """A frame of a node arrived at `now`; `is_new`: of another process than the frame before."""
        if id not in self.heard:
            return
        self.heard[id] = now
        if is_new or id in self.lost:
            if id in self.lost:
                self._on_change(id, True)
            self.lost.discard(id)
            self._wake(id)
