"""Limits the size of named client sessions, by logging *trims*: entries that drop a session's oldest cached results.

See `raftplug.core.trimmed`.  Removals, which drop whole sessions on request, are prepared here too.
"""

from __future__ import annotations

from typing import Final

from raftplug.base.constants import LIMIT, SESSION_CLOSE
from raftplug.base.operations import RemoveSessions
from raftplug.base.protocol import KEEPS_NAMED_SESSIONS, TRIMS_SESSIONS
from raftplug.core import check_name
from raftplug.core.session_removal import Removal
from raftplug.errors import InvalidArgument
from raftplug.replica.apply.applier import Applier
from raftplug.replica.environment import Context
from raftplug.replica.leader.upgrades import Upgrades

_PAUSE_US: Final = 100_000  # The delay after an unsuccessful attempt, which may have scanned every session.


class Trims:
    """Appends a `Trim` entry when the session table needs trimming.  Event loop thread only.

    Args:
        context: the objects shared by the parts of a replica.
        applier: holds the session table.
        upgrades: raises the protocol version before the first trim.
    """

    def __init__(self, context: Context, applier: Applier, upgrades: Upgrades) -> None:
        self._raft = context.raft
        self._applier = applier
        self._upgrades = upgrades
        self._logged = 0, 0  # The term and index of the last trim that this replica appended.
        self._paused_until = 0

    def make_room(self, session: int) -> None:
        """Append a trim for `session` if it is nearly full, or else for the largest named session if that is too big.

        Call this before a proposal if `Sessions.is_crowded`.  It does nothing until the previous trim has been applied,
        and for a short time after an attempt that appended no trim.

        Raises:
            NotLeader: nothing was appended.
        """
        raft = self._raft
        is_last_unapplied = self._logged > (raft.term, self._applier.applied)
        if is_last_unapplied or raft.now < self._paused_until:
            return
        trim = self._applier.sessions.plan_trim(session)
        if trim is not None and self._upgrades.reach(TRIMS_SESSIONS):
            self._logged = raft.term, raft.propose(SESSION_CLOSE, trim.encode())
        else:
            self._paused_until = raft.now + _PAUSE_US

    def removal(self, request: RemoveSessions, time_us: int) -> bytes:
        """Return the payload of the SESSION_CLOSE entry for a request to remove named sessions.

        Raises:
            InvalidArgument: the request is invalid, or a member could not apply the entry.
        """
        check_name(request.name)
        if not (0 <= request.idle_us < LIMIT and 0 <= request.opened_by < LIMIT):
            raise InvalidArgument("a request to remove sessions has a number out of range")
        if self._applier.sessions.protocol.version < KEEPS_NAMED_SESSIONS:
            raise InvalidArgument("sessions can be removed once all members run raftplug 0.10.0 or later: upgrade them")
        return Removal(time_us, request.idle_us, request.opened_by, request.name).encode()
