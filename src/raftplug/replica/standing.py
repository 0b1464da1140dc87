"""The present status of one replica, and its permissions in a form that is quick to read: see `_base.statuses`."""

from collections.abc import Callable
from typing import Any

from raftplug._base.constants import STALE
from raftplug._base.statuses import FIRST_STATUSES, May, Status, permissions_of, statuses_after
from raftplug.core import _cy as cython
from raftplug.errors import RaftplugError, Unavailable

Refusal = Callable[[], RaftplugError]
"""Makes the error that says why this replica refuses a caller."""


@cython.final
@cython.cclass
class Standing:
    """The parts of a replica `change` it, and ask it what they may do.  The loop's thread calls all of it.

    Attributes:
        statuses: all that hold; the first is the replica's status.
        is_witness: whether this member keeps no state machine; None while it is JOINING.
    """

    statuses: tuple[Status, ...] = cython.declare(tuple, visibility="readonly")
    is_witness: bool | None = cython.declare(object, visibility="readonly")
    may_vote: bool = cython.declare(cython.bint, visibility="readonly")
    may_lead: bool = cython.declare(cython.bint, visibility="readonly")
    may_write: bool = cython.declare(cython.bint, visibility="readonly")
    may_read: bool = cython.declare(cython.bint, visibility="readonly")
    may_answer: bool = cython.declare(cython.bint, visibility="readonly")
    may_apply: bool = cython.declare(cython.bint, visibility="readonly")
    may_save: bool = cython.declare(cython.bint, visibility="readonly")
    _refusals: dict[Any, Any]

    def __init__(self) -> None:
        self._refusals = {}
        self._take(FIRST_STATUSES)

    def has(self, status: Status) -> bool:
        """Whether a status holds, be it the gravest or not."""
        return status in self.statuses

    def change(self, status: Status, holds: bool, refusal: Any = None) -> None:
        """A status begins or ceases to hold; a `Refusal` explains it to callers."""
        if refusal is not None:
            self._refusals[status] = refusal
        if holds != (status in self.statuses):
            self._take(statuses_after(self.statuses, status, holds))

    def _take(self, statuses: tuple[Status, ...]) -> None:
        self.statuses, permitted = statuses, permissions_of(statuses)
        self.is_witness = None if Status.JOINING in statuses else Status.WITNESS in statuses
        self.may_vote = May.VOTE in permitted
        self.may_lead = May.LEAD in permitted
        self.may_write = May.WRITE in permitted
        self.may_read = May.READ in permitted
        self.may_answer = May.ANSWER in permitted
        self.may_apply = May.APPLY in permitted
        self.may_save = May.SAVE in permitted

    @cython.ccall
    def takes_read(self, consistency: Any) -> cython.bint:
        """Whether to take a read: a stale one needs no more than a state that may be shown."""
        return self.may_read or (self.may_answer and consistency == STALE)

    def refusal(self) -> RaftplugError:
        """The answer to a caller that is refused, or whose read has waited in vain."""
        for status in self.statuses:
            if status in self._refusals:
                refusal: RaftplugError = self._refusals[status]()
                return refusal
        return Unavailable("this replica did not answer the read in time")
