"""The leader's check that a change of the voters leaves a quorum that can commit.

A member counts if it answers after the check began, and has the entries that were committed then.  The request waits
meanwhile.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftplug._base.ids import Id, listed
from raftplug.errors import InvalidArgument
from raftplug.replica.environment import Context
from raftplug.replica.members.liveness import Liveness

if TYPE_CHECKING:
    from raftplug.core import Configuration

_SILENT_TIMEOUTS: Final = 2
_BEHIND_TIMEOUTS: Final = 10


class LiveQuorum:
    """The loop's thread calls it, on the leader."""

    def __init__(self, context: Context, liveness: Liveness) -> None:
        self._raft, self._liveness, self._timeout_us = context.raft, liveness, liveness.timeout_us
        self._refused: dict[Configuration, tuple[int, str]] = {}  # Until when, and why.

    def is_confirmed(self, target: Configuration) -> bool:
        """Whether the members that work are a quorum now and in `target`; False while that is not known.

        Raises:
            InvalidArgument: they are not.
        """
        raft = self._raft
        if target.voters == raft.configuration.voters:
            return True  # A new voter is promoted only once it has caught up, so it adds to the live ones.
        # A caller repeats a request that waits.  Its copies must not succeed after it was told of the refusal.
        self._refused = {each: verdict for each, verdict in self._refused.items() if raft.now < verdict[0]}
        if target in self._refused:
            raise InvalidArgument(self._refused[target][1])
        probe = self._liveness.probe(None)
        answering = self._liveness.answering(max(probe.began, raft.now - self._timeout_us))
        working = {id for id in answering if id == raft.id or raft.progress[id].match >= probe.commit}
        works, is_behind = self._suffice(working, target), self._suffice(answering, target)
        if not works and probe.lasted < (_BEHIND_TIMEOUTS if is_behind else _SILENT_TIMEOUTS) * self._timeout_us:
            return False
        self._liveness.end(None)
        if works:
            return True
        lacking = [str(id) for id in target.voters if id not in (working if is_behind else answering)]
        state = "is too far behind" if is_behind else "does not answer"
        text = (
            f"refused, because the voters {listed(map(str, target.voters))} would have no working quorum: "
            f"{listed(lacking) or 'a present voter'} {state}. Repair or remove that member first, or give force=True"
        )
        self._refused[target] = raft.now + self._timeout_us, text
        raise InvalidArgument(text)

    def _suffice(self, members: set[Id], target: Configuration) -> bool:
        has_leader = any(target.may_lead(id) for id in members)
        return has_leader and bool(target.has_quorum(members) and self._raft.configuration.has_quorum(members))
