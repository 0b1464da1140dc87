"""The age of a group's last backup.  Its time is in the group's description, so every replica knows and keeps it."""

from __future__ import annotations

from typing import Final

from raftplug.errors import InvalidArgument
from raftplug.problems import Problem
from raftplug.replica.environment import Context
from raftplug.wire.description import Description, description_of

_STEP_MS: Final = 60_000  # Times are rounded, so that thousands of groups still share a few descriptions.


class Backups:
    """The loop's thread calls all of it.

    Args:
        context: see `Context`.
    """

    def __init__(self, context: Context) -> None:
        self._raft, self._limit_ms = context.raft, context.settings.max_backup_age_ms
        self._clock, self._wall_us = context.environment.clock, context.environment.wall_us
        self._started_us = self._clock() if self._limit_ms else 0

    def last_ms(self) -> int:
        """The Unix time of the last recorded backup; 0 if there is none."""
        return description_of(self._raft.configuration).backup_ms

    def record(self) -> Description:
        """The description with a backup that has ended now.

        Raises:
            InvalidArgument: this node does not watch backups.
        """
        if not self._limit_ms:
            raise InvalidArgument("backups are not recorded without max_backup_age_ms")
        now_ms, step = self._wall_us() // 1000, min(_STEP_MS, self._limit_ms // 100 + 1)
        return description_of(self._raft.configuration)._replace(backup_ms=now_ms - now_ms % step)

    def problem(self) -> Problem | None:
        """Before the first backup, the age counts from the start of this process."""
        if not self._limit_ms or not self._raft.configuration.voters:
            return None
        last_ms = self.last_ms()
        age_ms = self._wall_us() // 1000 - last_ms if last_ms else (self._clock() - self._started_us) // 1000
        if age_ms <= self._limit_ms:
            return None
        age = f"{age_ms // 3_600_000} h" if age_ms >= 7_200_000 else f"{age_ms // 1000} s"
        return Problem("backup_old", f"the last backup is {age} old" if last_ms else f"no backup was made in {age}")
