"""Decides when to retry after a state machine has failed to create a snapshot."""

from __future__ import annotations

from typing import Final

from raftplug.base.constants import NEVER

_FIRST_PAUSE_US: Final = 1_000_000
_MAX_PAUSE_US: Final = 8_000_000
_PAUSE_PER_ATTEMPT: Final = 10  # The pause after a failed attempt is at least this many times its duration.


class Retry:
    """Paces the retries after a failed snapshot.  Times are in µs.

    The cause may be a value that a later entry removes, or something outside the state, so only another attempt can
    show whether it is gone.  The pause between attempts doubles, up to a limit.  A new protocol version ends the pause
    immediately, because it changes what a snapshot can contain.

    Attributes:
        due: when the pause ends; NEVER if there is none.
        failed_at: when the last attempt failed.
        index: the index of the state that the last failed attempt captured.
        has_failed_at_stop: whether that attempt began while the replica was stopping.
    """

    def __init__(self) -> None:
        self.due = NEVER
        self.failed_at = 0
        self.index = 0
        self.has_failed_at_stop = False
        self._began_at = 0
        self._attempt_index = 0
        self._began_at_stop = False
        self._protocol = 0
        self._pause_us = 0

    def begin_attempt(self, now: int, index: int, protocol: int, is_stopping: bool) -> None:
        """Record the start of an attempt to snapshot the state at `index`.

        `protocol` is the group's protocol version, and `is_stopping` says whether the replica is shutting down.
        """
        self.end_pause()
        self._began_at = now
        self._attempt_index = index
        self._began_at_stop = is_stopping
        self._protocol = protocol

    def pause(self, now: int, is_repeated: bool) -> None:
        """Begin the pause after a failed attempt.  `is_repeated` says whether the attempt before it failed too."""
        self._pause_us = min(2 * self._pause_us, _MAX_PAUSE_US) if is_repeated else _FIRST_PAUSE_US
        self.failed_at = now
        self.index = self._attempt_index
        self.has_failed_at_stop = self._began_at_stop
        self.due = now + max(self._pause_us, _PAUSE_PER_ATTEMPT * (now - self._began_at))

    def end_pause(self) -> None:
        """Allow the next attempt now."""
        self.due = NEVER

    def allows_attempt(self, protocol: int, is_stopping: bool) -> bool:
        """Return whether a failed snapshot may be attempted again now.

        That is allowed once the pause is over.  It is also allowed if the group's `protocol` version has changed since
        the failure, because that changes what a snapshot can contain.
        """
        # A shutdown cannot wait for the pause, so allow one attempt.  The node may restart with changed code that needs
        # the snapshot.
        if is_stopping:
            return not self.has_failed_at_stop
        return self.due == NEVER or protocol != self._protocol
