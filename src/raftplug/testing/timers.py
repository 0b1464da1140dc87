"""`advance`: logged time for a `Replicated` object that no node runs."""

from __future__ import annotations

from datetime import timedelta

from raftplug._util.foreign import short
from raftplug.adapters import driven
from raftplug.classes.base import Replicated
from raftplug.errors import InvalidArgument


def advance(subject: Replicated, delay: float | timedelta) -> None:
    """Advance logged time for an object in a unit test, and run the timers that become due.

    The exception of a timer is raised here.

    Args:
        subject: an instance of a `Replicated` class that no node runs.
        delay: seconds, or a timedelta.
    """
    if not isinstance(subject, Replicated) or driven(subject).is_attached:
        raise InvalidArgument(f"expected a Replicated object that no node runs, not {short(subject)}")
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
    driven(subject).advance(round(seconds * 1e6))
