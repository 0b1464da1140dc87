"""What is wrong with a Redis transport at present.

A transport must not raise because of the network or a server.  So its parts note their failures here, and the node or
client shows them in its log, its status and its errors.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, NamedTuple

from raftplug.problems import LASTS_S, Problem
from raftplug.transport.redis.command_kinds import Command


class Fault(Enum):
    """A kind of problem other than an error reply, whose kind is the `Command` that was refused."""

    NO_CONNECTION = auto()
    FRAME_TOO_LARGE = auto()
    QUEUE_FULL = auto()
    DUPLICATE_ID = auto()
    FAR_FUTURE_ID = auto()


# The public code of each kind; all others have "redis_error".
_CODES: Final[dict[Fault | Command, str]] = {
    Fault.NO_CONNECTION: "redis_unreachable",
    Fault.FRAME_TOO_LARGE: "messages_dropped",
    Fault.QUEUE_FULL: "messages_dropped",
    Fault.DUPLICATE_ID: "duplicate_id",
}


class _Noted(NamedTuple):
    text: str
    expires_at: float


class ProblemList:
    """Keeps one text for each cause, until it is solved or has not recurred for `LASTS_S`.

    A *cause* is a kind of problem together with its subject, such as a key or the address of a server.

    Args:
        clock: returns monotonic seconds.

    Attributes:
        causes: the noted problems.  Expired ones stay until the next call of `texts`.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.causes: dict[tuple[Fault | Command, object], _Noted] = {}

    def add(self, kind: Fault | Command, subject: object, text: str) -> None:
        """Note a problem.  It replaces an earlier one with the same cause."""
        problem = Problem(_CODES.get(kind, "redis_error"), text)
        self.causes[kind, subject] = _Noted(problem, expires_at=self._clock() + LASTS_S)

    def solved(self, kind: Fault | Command, subject: object) -> None:
        """Drop the problem with this cause, if there is one."""
        self.causes.pop((kind, subject), None)

    def text(self, kind: Fault | Command, subject: object) -> str:
        """Return the text of the problem with this cause; empty without one."""
        noted = self.causes.get((kind, subject))
        return noted.text if noted and noted.expires_at >= self._clock() else ""

    def texts(self) -> set[str]:
        """Drop the expired problems, and return the texts of the others."""
        now = self._clock()
        self.causes = {cause: noted for cause, noted in self.causes.items() if noted.expires_at >= now}
        return {noted.text for noted in self.causes.values()}
