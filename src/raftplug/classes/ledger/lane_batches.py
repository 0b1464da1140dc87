"""How several consecutive messages of a lane are leased to one worker.  `Backlog` uses these records.

Only the lane's head is leased, so the others still wait, and no other worker can get them.  The id of the last one is
attached to the lease, which each acknowledgement passes on to the next message.  If the worker reports the failure of a
message before it has acknowledged the earlier ones, that failure is attached too, until the lease gets there.

A message behind the head may never be tried, so its delivery counts as an attempt only once the lease reaches it.
Until then it is a *spare* delivery.  Each delivery of either kind halves the batch in which the message may come next.
A batch that is far from full counts as several.  So a batch that fails as a whole is bisected, and only a message that
has failed alone is kept.

A row's tag has the attempts in its low bits, and the spare deliveries above.  A worker proves its lease with a *token*:
the attempt, with the number of all deliveries above it.  A message that was received in another way has only the
attempt.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftplug import codec
from raftplug.leases import Leases

SPARE: Final = 1 << 32
"""What a spare delivery adds to a tag."""

Failure = float | str
"""What becomes of a failed message: the seconds until its next attempt, or the error with which it is kept."""


class Tag(NamedTuple):
    """The deliveries of a message."""

    spare: int
    attempts: int

    @classmethod
    def of(cls, tag: int) -> Tag:
        return cls(*divmod(tag, SPARE))

    @property
    def deliveries(self) -> int:
        return self.spare + self.attempts

    def token(self, is_head: bool) -> int:
        """Return the token of the latest delivery."""
        return self.deliveries * SPARE + self.attempts + (not is_head)

    def fits(self, token: int, is_head: bool) -> bool:
        """Return whether a worker's token is that of the latest delivery."""
        return token == self.token(is_head) or (is_head and token == self.attempts)


class Batch(NamedTuple):
    """What a lease on a lane's head covers: the messages up to `last`, and the reported failure of that one."""

    last: str = ""
    failure: Failure | None = None


def batch_of(leases: Leases, head: str) -> Batch:
    """Return what the lease on a lane's head covers."""
    attached = leases.keys(head)
    return Batch(*codec.decode(attached[0])) if attached else Batch()  # type: ignore[arg-type]


def cover(leases: Leases, head: str, batch: Batch) -> None:
    """Set what the lease on a lane's head covers."""
    for attached in leases.keys(head):
        leases.detach(head, attached)
    if batch.last > head:
        leases.attach(head, codec.encode([*batch]))
