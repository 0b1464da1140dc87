"""Checks, on the leader, that a change of voters leaves a quorum that can commit.

Raft itself accepts any change.  But an operator who removes a healthy voter while another is down stops the group,
which then cannot commit the change that would repair it.  So the request waits while the leader probes the members.
A member counts as working if it responds after the probe began, and has all entries that were committed at that time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftplug.base.ids import Id, listed
from raftplug.errors import InvalidArgument
from raftplug.replica.environment import Context
from raftplug.replica.members.liveness import Liveness

if TYPE_CHECKING:
    from raftplug.core import Configuration

_SILENT_TIMEOUTS: Final = 2  # Election timeouts to wait for members that do not answer.
_BEHIND_TIMEOUTS: Final = 10  # Election timeouts to wait for members that respond, and may still catch up.


class _Refusal(NamedTuple):
    """A cached refusal, which is returned for retries of the request until the time `until`, µs."""

    until: int
    text: str


class LiveQuorum:
    """Confirms or refuses changes of voters.  Leader only; event loop thread only."""

    def __init__(self, context: Context, liveness: Liveness) -> None:
        self._raft = context.raft
        self._liveness = liveness
        self._timeout_us = liveness.timeout_us
        self._refusals: dict[Configuration, _Refusal] = {}

    def is_confirmed(self, target: Configuration) -> bool:
        """Check that the working members form a quorum, both of the current voters and of the voters in `target`.

        A member is working if it has responded since the check began, and has all entries that were committed then.
        The check spans several calls: it returns False while the answer is unknown, and True once there is a quorum.

        Raises:
            InvalidArgument: the working members do not form such a quorum.
        """
        raft = self._raft
        if target.voters == raft.configuration.voters:
            # The voters stay the same for now.  A new voter starts as a learner, and is promoted only after it has
            # caught up, so it will be a working voter.
            return True
        # Callers resend a pending request.  Cache each refusal briefly, so that a duplicate cannot succeed after the
        # caller has been told that the request was refused.
        self._refusals = {change: refusal for change, refusal in self._refusals.items() if raft.now < refusal.until}
        if target in self._refusals:
            raise InvalidArgument(self._refusals[target].text)

        probe = self._liveness.probe(None)
        answering = self._liveness.answering(max(probe.began, raft.now - self._timeout_us))
        working = {id for id in answering if id == raft.id or raft.progress[id].match >= probe.commit}
        if self._are_enough(working, target):
            self._liveness.end(None)
            return True
        is_only_behind = self._are_enough(answering, target)
        timeouts = _BEHIND_TIMEOUTS if is_only_behind else _SILENT_TIMEOUTS
        if probe.lasted < timeouts * self._timeout_us:
            return False

        self._liveness.end(None)
        if is_only_behind:
            text = _refusal_text(target, working, "is too far behind")
        else:
            text = _refusal_text(target, answering, "does not answer")
        self._refusals[target] = _Refusal(raft.now + self._timeout_us, text)
        raise InvalidArgument(text)

    def _are_enough(self, members: set[Id], target: Configuration) -> bool:
        """Return whether `members` form a quorum both now and in `target`, and include one that may lead afterwards."""
        has_leader = any(target.may_lead(id) for id in members)
        return has_leader and bool(target.has_quorum(members) and self._raft.configuration.has_quorum(members))


def _refusal_text(target: Configuration, healthy: set[Id], fault: str) -> str:
    faulty = [str(id) for id in target.voters if id not in healthy]
    return (
        f"refused, because the voters {listed(map(str, target.voters))} would have no working quorum: "
        f"{listed(faulty) or 'a current voter'} {fault}. Repair or remove that member first, or give force=True"
    )
