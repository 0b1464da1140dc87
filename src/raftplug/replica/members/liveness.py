"""Which members answer while a request of administration waits."""

from __future__ import annotations

from typing import NamedTuple

from raftplug._base.ids import Id
from raftplug.replica.environment import Context


class Probe(NamedTuple):
    """When a probe began and was last asked for, and how long it has lasted, µs; the commit index at its start."""

    began: int
    asked: int
    lasted: int
    commit: int


class Probes:
    """Times repeated requests, by id.  At most `timeout_us` counts between two, so that a pause proves nothing."""

    def __init__(self, timeout_us: int) -> None:
        self.timeout_us = timeout_us
        self._probes: dict[Id | None, Probe] = {}

    def observe(self, id: Id | None, now: int, commit: int = 0) -> Probe:
        """Begin or continue a probe."""
        began, asked, lasted, commit = self._probes.get(id, (now, now, 0, commit))
        probe = self._probes[id] = Probe(began, now, lasted + min(now - asked, self.timeout_us), commit)
        return probe

    def end(self, id: Id | None) -> None:
        """The next request begins a new probe."""
        self._probes.pop(id, None)


class Liveness(Probes):
    """A leader's probes of one member, or with None of all.  They end with its term, and when the requests cease."""

    def __init__(self, context: Context) -> None:
        super().__init__(1000 * context.settings.election_timeout_ms)
        self._raft, self._directory_of, self._term = context.raft, context.node.directory_of, 0

    def probe(self, id: Id | None) -> Probe:
        """Begin or continue a probe, and have the members answer."""
        raft = self._raft
        recent = raft.now - 2 * self.timeout_us if raft.term == self._term else raft.now
        self._term, self._probes = raft.term, {id: each for id, each in self._probes.items() if each.asked > recent}
        raft.unquiesce()
        return self.observe(id, raft.now, raft.commit)

    def answering(self, since: int) -> set[Id]:
        """The leader, and the members that have answered after that time with their own data."""
        raft = self._raft
        return {raft.id, *(id for id, each in raft.progress.items() if each.contact > since and self._is_known(id))}

    def _is_known(self, id: Id) -> bool:
        heard = self._directory_of(id)
        return self._raft.configuration.directory_ids.get(id, heard) == heard and not self._raft.progress[id].lost
