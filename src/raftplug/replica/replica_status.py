"""The current status of one replica, and what that status permits the replica to do.

Many conditions can restrict a replica: it is replaying its log, its state differs from the leader's, its disk is full,
it is a witness.  Several may hold at the same time, and each is detected by a different part of the replica.  To keep
the parts independent, each sets its `Status` here, and checks a permission such as `may_apply`.  A replica may do only
what all its statuses permit; the table is in `base/statuses.py`.

Permissions are read for every request and change rarely, so they are cached as flags.
"""

from collections.abc import Callable
from functools import cache
from typing import Any

from raftplug.base.constants import STALE
from raftplug.base.statuses import FIRST_STATUSES, May, Status, permissions_of, statuses_after
from raftplug.core import _cy as cython
from raftplug.errors import RaftplugError, Unavailable

Refusal = Callable[[], RaftplugError]
"""A function that creates the error explaining why this replica refuses a request."""


@cache
def _flags_of(statuses: tuple[Status, ...]) -> tuple[Any, ...]:
    """Return `is_witness`, and then whether the statuses permit each member of `May`, in its order."""
    permitted = permissions_of(statuses)
    is_witness = None if Status.JOINING in statuses else Status.WITNESS in statuses
    return (is_witness, *[each in permitted for each in May])


@cython.final
@cython.cclass
class ReplicaStatus:
    """Holds the statuses that apply to a replica (such as REPLAYING or DIVERGED), and what they permit it to do.

    Event loop thread only.

    Attributes:
        statuses: all statuses that currently apply, most severe first.  The first is shown to the operator.
        is_witness: whether this member has no state machine; None while it is JOINING and does not know yet.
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
    _refusals: dict[Any, Any]  # The `Refusal` that was last given for each status.

    def __init__(self) -> None:
        self._refusals = {}
        self._set_statuses(FIRST_STATUSES)

    def has(self, status: Status) -> bool:
        """Return whether a status currently applies, even if it is not the most severe one."""
        return status in self.statuses

    @cython.ccall
    def change(self, status: Status, holds: cython.bint, refusal: Any = None) -> None:
        """Set or clear a status.

        Some statuses are final and cannot be cleared.  Setting a status may clear another: see `statuses_after`.

        Args:
            holds: True to set the status, False to clear it.
            refusal: a function that creates the error for requests that are refused while the status applies.  If None,
                the function that was last given for this status is kept, if there is one.
        """
        if refusal is not None:
            self._refusals[status] = refusal
        if holds != (status in self.statuses):
            self._set_statuses(statuses_after(self.statuses, status, holds))

    @cython.cfunc
    def _set_statuses(self, statuses: tuple[Status, ...]) -> None:
        self.statuses = statuses
        (
            self.is_witness,
            self.may_vote,
            self.may_lead,
            self.may_write,
            self.may_read,
            self.may_answer,
            self.may_apply,
            self.may_save,
        ) = _flags_of(statuses)

    @cython.ccall
    def takes_read(self, consistency: Any) -> cython.bint:
        """Return whether to accept a read with the given consistency.

        A replica that refuses other reads, for example because its disk is full, may still serve stale reads if its
        state is intact (`may_answer`).
        """
        return self.may_read or (self.may_answer and consistency == STALE)

    def refusal(self) -> RaftplugError:
        """Return the error for a refused request, or for a read that has timed out.

        The error comes from the most severe current status that was set with an error factory (see `change`).
        Statuses that only make callers wait, such as REPLAYING, have none.  If only such statuses apply, the error says
        that the read timed out.
        """
        for status in self.statuses:
            if status in self._refusals:
                refusal: RaftplugError = self._refusals[status]()
                return refusal
        return Unavailable("this replica did not answer the read in time")
