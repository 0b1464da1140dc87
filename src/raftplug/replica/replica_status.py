"""The present status of one replica, and what that permits it to do.

Many conditions restrict a replica: it replays its log, its state differs from the leader's, its disk is full, it is a
witness.  Several may hold at once, and each is found by another part of the replica.  So that no part need know the
others' conditions, each sets its `Status` here, and asks for a permission such as `may_apply`.  A replica may do only
what all its statuses permit; `_base/statuses.py` has that table.

Permissions are read for every request and change rarely, so they are kept as flags.
"""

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
class ReplicaStatus:
    """Keep the statuses of one replica, and the permissions that follow from them.  It is used in the loop's thread.

    Attributes:
        statuses: all that hold, the gravest first.  That one is shown to the operator.
        is_witness: whether this member keeps no state machine; None while it is JOINING, and does not know yet.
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
        """Return whether a status holds, be it the gravest or not."""
        return status in self.statuses

    def change(self, status: Status, holds: bool, refusal: Any = None) -> None:
        """Set whether a status holds.  Some statuses never end, and some end another one: see `statuses_after`.

        Args:
            refusal: a `Refusal` that explains the status to callers while it holds.  None keeps the one that was given
                before, if any.
        """
        if refusal is not None:
            self._refusals[status] = refusal
        if holds != (status in self.statuses):
            self._set_statuses(statuses_after(self.statuses, status, holds))

    def _set_statuses(self, statuses: tuple[Status, ...]) -> None:
        self.statuses = statuses
        permitted = permissions_of(statuses)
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
        """Return whether to accept a read.  A stale one needs no more than a state that may be shown."""
        return self.may_read or (self.may_answer and consistency == STALE)

    def refusal(self) -> RaftplugError:
        """Return the error for a refused caller, or for a read that has waited in vain.

        It is that of the gravest status for which `change` was given a `Refusal`.  Statuses that only make callers
        wait, such as REPLAYING, have none; if only those hold, the error says that the read has timed out.
        """
        for status in self.statuses:
            if status in self._refusals:
                refusal: RaftplugError = self._refusals[status]()
                return refusal
        return Unavailable("this replica did not answer the read in time")
