"""A leader that makes no progress lets another one lead: its disk hangs, or its state machine does not come back.

A slow disk or machine costs no election, so the timeout is long.  Every replica may be stuck (on a transition without
an end): then a transfer does not help, so the timeout doubles each time.
"""

from collections.abc import Iterable
from typing import Final

from raftplug._base.constants import LEADER
from raftplug._base.ids import Id
from raftplug._base.settings import Settings
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.core import Raft


TIMEOUTS: Final = 8
"""Election timeouts without progress before a leader gives up leadership for the first time."""


@cython.final
@cython.cclass
@cython.infer_types(True)
class Stuck:
    """Watches the disk and the state machine of a leader.

    Args:
        raft: its rules.
        settings: the election timeout.
    """

    stable: int = cython.declare(cython.longlong, visibility="readonly")
    stable_us: int = cython.declare(cython.longlong, visibility="readonly")
    _raft: Raft
    _election_us: cython.longlong
    _patience_us: cython.longlong
    _machine_us: cython.longlong
    _tried: cython.longlong

    def __init__(self, raft: Raft, settings: Settings) -> None:
        self._raft = raft
        self._election_us = 1000 * settings.election_timeout_ms
        self._patience_us = self._machine_us = TIMEOUTS * self._election_us
        self.stable = -1  # The last durable index while a write is under way, else -1 …
        self.stable_us = 0  # … and since when, µs.
        self._tried = 0  # How often leadership was handed over.

    @cython.ccall
    def begin_write(self, now: cython.longlong) -> None:
        """Measure from `now`, µs, how long the write that is under way takes; again after each progress."""
        if self.stable != self._raft.stable:
            self.stable, self.stable_us = self._raft.stable, now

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
            self.stable = -1  # No write is under way, perhaps for long: a quiesced group has no turns.
        else:
            self.begin_write(now)
        if working_since is None:
            self._machine_us = self._patience_us
        if raft.role != LEADER or raft.transferee is not None:
            return None
        disk = self.stable >= 0 and now - self.stable_us >= self._patience_us
        machine = working_since is not None and now - working_since >= self._machine_us
        if not (disk or machine):
            return None
        others = heard(raft, now - self._election_us, unfit)
        if not others:
            return None
        if disk:  # To be asked to campaign, another one would need what this disk does not take.
            raft.resign()
            return "disk"
        self._machine_us = 2 * (now - (working_since or 0))
        self._tried += 1
        raft.transfer(others[self._tried % len(others)])
        return "state machine"


def heard(raft: Raft, oldest: int, unfit: Iterable[Id]) -> list[Id]:
    """The other voters that may lead and have answered this leader since then, microseconds."""
    configuration, unfit = raft.configuration, set(unfit)
    others = [id for id in configuration.voters if configuration.may_lead(id) and id != raft.id and id not in unfit]
    return [id for id in others if raft.progress[id].contact > oldest]
