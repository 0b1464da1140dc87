"""The leader's check that a change of the voters leaves a quorum that can commit.

A member counts if it answers after the check began, and has the entries that were committed then.  The request waits
meanwhile.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftplug.errors import InvalidArgument
from raftplug.ids import Id, listed
from raftplug.replica.environment import Context

if TYPE_CHECKING:
    from raftplug.core import Configuration

_SILENT_TIMEOUTS: Final = 2
_BEHIND_TIMEOUTS: Final = 10


class _Probe(NamedTuple):
    term: int
    began: int
    commit: int
    asked: int


class LiveQuorum:
    """The loop's thread calls it, on the leader.

    Args:
        context: see `Context`.
    """

    def __init__(self, context: Context) -> None:
        self._raft = context.raft
        self._directory_of = context.node.directory_of
        self._timeout_us = 1000 * context.settings.election_timeout_ms
        self._probe: _Probe | None = None
        self._refused: dict[Configuration, tuple[int, str]] = {}  # Until when, and why.

    def is_confirmed(self, target: Configuration) -> bool:
        """Whether the members that work are a quorum now and in `target`; False while that is not known.

        Raises:
            InvalidArgument: they are not.
        """
        raft, probe = self._raft, self._probe
        if target.voters == raft.configuration.voters:
            return True  # A new voter is promoted only once it has caught up, so it adds to the live ones.
        # A caller repeats a request that waits.  Its copies must not succeed after it was told of the refusal.
        self._refused = {each: verdict for each, verdict in self._refused.items() if raft.now < verdict[0]}
        if target in self._refused:
            raise InvalidArgument(self._refused[target][1])
        if probe is None or probe.term != raft.term or raft.now - probe.asked > _SILENT_TIMEOUTS * self._timeout_us:
            probe = _Probe(raft.term, raft.now, raft.commit, raft.now)
        since = max(probe.began, raft.now - self._timeout_us)
        answering = {
            raft.id,
            *(id for id, each in raft.progress.items() if each.contact > since and self._is_known(id)),
        }
        working = {id for id in answering if id == raft.id or raft.progress[id].match >= probe.commit}
        self._probe = None
        if self._suffice(working, target):
            return True
        is_behind = self._suffice(answering, target)
        if raft.now - probe.began < (_BEHIND_TIMEOUTS if is_behind else _SILENT_TIMEOUTS) * self._timeout_us:
            self._probe = probe._replace(asked=raft.now)
            raft.unquiesce()
            return False
        lacking = [str(id) for id in target.voters if id not in (working if is_behind else answering)]
        state = "is too far behind" if is_behind else "does not answer"
        text = (
            f"refused, because the voters {listed(map(str, target.voters))} would have no working quorum: "
            f"{listed(lacking) or 'a present voter'} {state}. Repair or remove that member first, or give force=True"
        )
        self._refused[target] = raft.now + self._timeout_us, text
        raise InvalidArgument(text)

    def _is_known(self, id: Id) -> bool:
        """Whether the process that answers under a member's id has the member's data."""
        heard = self._directory_of(id)
        return self._raft.configuration.directory_ids.get(id, heard) == heard and not self._raft.progress[id].lost

    def _suffice(self, members: set[Id], target: Configuration) -> bool:
        has_leader = any(target.may_lead(id) for id in members)
        return has_leader and bool(target.has_quorum(members) and self._raft.configuration.has_quorum(members))
