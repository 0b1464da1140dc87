"""Makes a leader give up leadership if its disk hangs, or if a state machine call does not return.

Raft alone would not replace such a leader, because it still sends heartbeats.  The timeout is long, so that a disk or
state machine that is merely slow does not cause an election.  A transition that never returns blocks every replica, and
a transfer does not help in that case.  So the state machine's timeout doubles with each transfer.
"""

from collections.abc import Iterable
from typing import Final

from raftplug.base.constants import LEADER, STUCK_TIMEOUTS
from raftplug.base.ids import Id
from raftplug.base.settings import Settings
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.core import Raft


TIMEOUTS: Final = STUCK_TIMEOUTS
"""Election timeouts without progress before a leader gives up leadership for the first time."""


@cython.final
@cython.cclass
@cython.infer_types(True)
class Stuck:
    """Detects a hung disk or state machine on a leader.

    Args:
        raft: the replica's Raft core.
        settings: provides the election timeout.

    Attributes:
        stable: the last durable index while a write is in progress; otherwise -1.
        stable_us: when `stable` took its current value, µs.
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
        """Start timing the write that is in progress at `now` (µs), unless it is already being timed."""
        # `raft.stable` is the last index that is on disk, and `self.stable` is its value when the timing began, or -1
        # if no write is being timed.  If the index has moved, the disk has completed a write, so restart the timing.
        if self.stable != self._raft.stable:
            self.stable = self._raft.stable
            self.stable_us = now

    @cython.ccall
    def turn(self, now: cython.longlong, working_since: int | None, unfit: Iterable[Id]) -> str | None:
        """Give up leadership if the disk or the state machine has made no progress for too long.

        Args:
            now: the current time, µs.
            working_since: when the state machine began its current work; None if it is idle.
            unfit: members that must not be asked to lead.

        Returns: "disk" or "state machine" if leadership was given up, else None.
        """
        raft = self._raft
        if raft.stable == raft.log.last_index or raft.role != LEADER:
            # No write is pending, or this replica does not lead, so stop timing the disk.  This method does not run
            # while the group is quiesced, and that idle time must not be charged to the next write.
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
            return None  # With no successor, a stuck leader is no worse than no leader.
        if disk_is_stuck:  # Resign, because a leadership transfer would wait for the hung disk.
            raft.resign()
            return "disk"
        # The state machine is stuck, so transfer leadership.  The same entry may block every replica, so this replica
        # may be elected again while still stuck.  Its next transfer then waits until it has been stuck twice as long.
        # `working_since` is not None here; the `or 0` is for the type checker.
        self._machine_patience_us = 2 * (now - (working_since or 0))
        self._transfers += 1
        raft.transfer(others[self._transfers % len(others)])  # Rotate, in case one of the voters cannot take over.
        return "state machine"


def heard(raft: Raft, oldest: int, unfit: Iterable[Id]) -> list[Id]:
    """Return the voters that could take over from this leader.

    They must be allowed to lead, must not be listed in `unfit`, and must have responded after the time `oldest`, µs.
    """
    configuration = raft.configuration
    excluded = {raft.id, *unfit}
    others = [id for id in configuration.voters if configuration.may_lead(id) and id not in excluded]
    return [id for id in others if raft.progress[id].contact > oldest]
