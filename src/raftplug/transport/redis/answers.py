"""One budget for the large frames that a node leaves in the inboxes of all its clients.

Each inbox is bounded, but any number of clients may die or pause before they have read their answers.  The minimal ACL
has no command that tells what was read.  So a node trims every such frame in the end; usually its reader already has.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import Final, NamedTuple

ANSWER_BYTES: Final = 32 << 20
ANSWER_AGE_S: Final = 60.0


class _Answer(NamedTuple):
    at: float
    key: bytes
    entry_id: bytes
    size: int


class Answers:
    """The large frames that may still be in clients' inboxes, oldest first."""

    def __init__(self) -> None:
        self._answers: deque[_Answer] = deque()
        self._bytes = 0

    def add(self, key: bytes, entry_id: bytes, size: int, now: float) -> None:
        """Count a frame that the server has stored."""
        self._answers.append(_Answer(now, key, entry_id, size))
        self._bytes += size

    def take_due(self, now: float) -> dict[bytes, bytes]:
        """Forget the frames that are too old or over budget.  Returns the last entry to trim, by inbox."""
        due: dict[bytes, bytes] = {}
        answers = self._answers
        if answers and now - answers[0].at >= ANSWER_AGE_S:
            while answers and now - answers[0].at >= ANSWER_AGE_S / 2:  # In batches, to save commands.
                self._take(answers.popleft(), due)
        if self._bytes > ANSWER_BYTES:
            shares: Counter[bytes] = Counter()
            for each in answers:
                shares[each.key] += each.size
            # By age alone, a busy client would push out the frames of a slow one; by share alone, dead clients would
            # push out a large frame that has just arrived.
            ranked = deque(sorted(answers, key=lambda each: (each.at - now) * shares[each.key]))
            while self._bytes > ANSWER_BYTES * 3 // 4:
                self._take(ranked.popleft(), due)
            self._answers = deque(sorted(ranked, key=lambda each: each.at))
        return due

    def _take(self, answer: _Answer, due: dict[bytes, bytes]) -> None:
        self._bytes -= answer.size
        due[answer.key] = answer.entry_id
