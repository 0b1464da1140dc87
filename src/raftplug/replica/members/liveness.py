"""Lets a leader find out which members respond, while a membership change request is pending.

An old response proves nothing, and an idle group sends no heartbeats.  So the request starts a *probe*, which wakes the
group, and only later responses count.  Nothing runs in the background: the request is retried, and each retry continues
the probe.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftplug.base.ids import Id
from raftplug.replica.environment import Context

_ABANDONED_TIMEOUTS: Final = 2  # A probe ends if its request is not retried for this many election timeouts.


class Probe(NamedTuple):
    """A liveness check that spans the retries of one request.  Times are in µs.

    Attributes:
        began: when the first request arrived.
        asked: when the latest request arrived.
        lasted: how long the probe has been running, not counting long gaps between requests.
        commit: the commit index when the probe began.
    """

    began: int
    asked: int
    lasted: int
    commit: int


class Probes:
    """Tracks probes.  A probe times a pending request about one member, across all the retries of that request.

    The gap between two retries counts as at most `timeout_us`.  Otherwise a pause of this process would look like a
    long silence from the member.
    """

    def __init__(self, timeout_us: int) -> None:
        self.timeout_us = timeout_us
        self._probes: dict[Id | None, Probe] = {}

    def observe(self, id: Id | None, now: int, commit: int = 0) -> Probe:
        """Record an attempt of the request about member `id` at time `now`, and return the request's updated probe.

        The first attempt starts the probe, and stores the commit index `commit`.  Each retry adds the time since the
        previous attempt to `lasted`.  It adds at most `timeout_us`, so that a pause of this process does not look like
        a long silence from the member.
        """
        probe = self._probes.get(id)
        if probe is None:
            probe = Probe(began=now, asked=now, lasted=0, commit=commit)
        else:
            probe = probe._replace(asked=now, lasted=probe.lasted + min(now - probe.asked, self.timeout_us))
        self._probes[id] = probe
        return probe

    def end(self, id: Id | None) -> None:
        """End the probe of `id`, so that the next request begins a new one."""
        self._probes.pop(id, None)


class Liveness(Probes):
    """A leader's probes, each lasting while one request is being retried.

    Each probe covers one member, except that the id None stands for all members.
    """

    def __init__(self, context: Context) -> None:
        super().__init__(1000 * context.settings.election_timeout_ms)
        self._raft = context.raft
        self._directory_of = context.node.directory_of
        self._term = 0

    def probe(self, id: Id | None) -> Probe:
        """Begin or continue the probe of member `id` (None for all), and wake an idle group so the members respond."""
        raft = self._raft
        # Discard probes from an earlier term, and probes whose request is no longer being retried.  A later request
        # must not inherit their verdict.
        if raft.term != self._term:
            self._term = raft.term
            self._probes = {}
        abandoned_until = raft.now - _ABANDONED_TIMEOUTS * self.timeout_us
        self._probes = {member: probe for member, probe in self._probes.items() if probe.asked > abandoned_until}
        raft.unquiesce()
        return self.observe(id, raft.now, raft.commit)

    def answering(self, since: int) -> set[Id]:
        """Return the leader, and the members that have answered after `since` and still have their data."""
        raft = self._raft
        followers = (id for id, progress in raft.progress.items() if progress.contact > since and self._is_known(id))
        return {raft.id, *followers}

    def _is_known(self, id: Id) -> bool:
        """Return whether the node runs on the data directory that the group knows for it, and has lost no entries."""
        pinned = self._raft.configuration.directory_ids.get(id)
        # Any directory is accepted until the member's directory id has been logged.
        is_right_directory = pinned is None or pinned == self._directory_of(id)
        return is_right_directory and not self._raft.progress[id].lost
