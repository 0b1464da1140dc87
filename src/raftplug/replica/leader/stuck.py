"""Makes a leader give up leadership if its disk hangs, or a call of its state machine does not return.

Raft alone would not replace such a leader, because it still sends heartbeats.  The timeout is long, so that a disk or
machine that is merely slow causes no election.  An endless transition blocks every replica, and then a transfer does
not help: so the timeout for the machine doubles with each transfer.
"""

from collections.abc import Iterable
from typing import Final

from raftplug._base.constants import LEADER, STUCK_TIMEOUTS
from raftplug._base.ids import Id
from raftplug._base.settings import Settings
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.core import Raft


TIMEOUTS: Final = STUCK_TIMEOUTS
"""Election timeouts without progress before a leader gives up leadership for the first time."""


@cython.final
@cython.cclass
@cython.infer_types(True)
class Stuck:
    """Watches the disk and the state machine of a leader.

    Args:
        raft: its rules.
        settings: the election timeout.

    Attributes:
        stable: the last durable index while a write is under way; otherwise -1.
        stable_us: since when `stable` has had this value, µs.
    """

    stable: int = cython.declare(cython.longlong, visibility="readonly")
    stable_us: int = cython.declare(cython.longlong, visibility="readonly")
    _raft: Raft
    _election_us: cython.longlong
    _patience_us: cython.longlong
    _machine_patience_us: cython.longlong
    _transfers: cython.longlong

    def __init__(self, raft: Raft, settings: Settings) -> None:
        self._raft = raft
        self._election_us = 1000 * settings.election_timeout_ms
        self._patience_us = TIMEOUTS * self._election_us
        self._machine_patience_us = self._patience_us
        self.stable = -1
        self.stable_us = 0
        self._transfers = 0

    @cython.ccall
    def begin_write(self, now: cython.longlong) -> None:
        """Start timing the write that is under way at `now`, µs, unless it is being timed already."""
        # They differ if no write was being timed (-1), or if the disk has completed one since: that is progress.
        if self.stable != self._raft.stable:
            self.stable = self._raft.stable
            self.stable_us = now

    @cython.ccall
    def turn(self, now: cython.longlong, working_since: int | None, unfit: Iterable[Id]) -> str | None:
        """Give up leadership if the disk or the machine has made no progress for too long.

        Args:
            now: microseconds.
            working_since: when the machine's present job began; None if it has none.
            unfit: members that must not be asked to lead.

        Returns: "disk" or "state machine" if leadership was given up, else None.
        """
        raft = self._raft
        if raft.stable == raft.log.last_index or raft.role != LEADER:
            # Stop timing.  A quiesced group has no turns, and its idle time must not count for its next write.
            self.stable = -1
        else:
            self.begin_write(now)
        if working_since is None:
            self._machine_patience_us = self._patience_us
        if raft.role != LEADER or raft.transferee is not None:
            return None
        disk_is_stuck = self.stable >= 0 and now - self.stable_us >= self._patience_us
        machine_is_stuck = working_since is not None and now - working_since >= self._machine_patience_us
        if not (disk_is_stuck or machine_is_stuck):
            return None
        others = heard(raft, now - self._election_us, unfit)
        if not others:
            return None  # A stuck leader is no worse than none.
        if disk_is_stuck:  # A transfer would wait for this disk.
            raft.resign()
            return "disk"
        # If this replica leads again during the same job, it waits until that has run twice as long as now.
        # `working_since` is not None here; the `or 0` serves the type checker.
        self._machine_patience_us = 2 * (now - (working_since or 0))
        self._transfers += 1
        raft.transfer(others[self._transfers % len(others)])  # In rotation, in case one of them cannot take over.
        return "state machine"


def heard(raft: Raft, oldest: int, unfit: Iterable[Id]) -> list[Id]:
    """Return this leader's possible successors: the voters that may lead, and have answered after `oldest`, µs."""
    configuration = raft.configuration
    excluded = {raft.id, *unfit}
    others = [id for id in configuration.voters if configuration.may_lead(id) and id not in excluded]
    return [id for id in others if raft.progress[id].contact > oldest]
