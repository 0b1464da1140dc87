"""`Acquisitions`: selects the ticket that a call on a lock object refers to.

An acquisition belongs to the thread or task that called `acquire`, and to the tasks that it creates afterwards.  Other
callers get a token only from an object that has been used for one acquisition.  A reused object refuses them, because a
late helper of an earlier acquisition and a helper of the current one make exactly the same calls.

Releases are counted instead of refused, since a refusal would leave the lock held and renewed.  A caller that has no
part in an unreleased acquisition ends the oldest one, lost ones first.  So a lock stays held until each of its jobs has
released it, and no longer.

Nothing in this module sends a request.
"""

from __future__ import annotations

import threading
from typing import Final

from raftplug import Client
from raftplug.kit.keepalive import Keepalive
from raftplug_primitives.errors import NotHeld, NotYours
from raftplug_primitives.ownership.callers import Call, Owner, caller, has_ended, running, variable_for
from raftplug_primitives.ownership.tickets import Ticket, first_to_end

MAX_ABANDONED: Final = 1_000
"""How many abandoned tickets a lock object keeps for their late releases.  Older ones count as released."""


class Acquisitions:
    """Tracks the tickets of one lock object, and selects the ticket that a thread or task acts on."""

    _kind = "lock"
    _limit = 1
    _remedy_for_others = (
        "pass the token to the job, create a new {} for each job, or use an Election if the whole process is to hold it"
    )
    _is_async = False  # Whether the methods are coroutines.
    _is_single = False  # Whether the object represents a single participant, and so has at most one ticket.

    def __init__(self, client: Client, name: str, keepalive: Keepalive) -> None:
        self.name = name
        self._client = client
        self._keepalive = keepalive
        # There is no mutex, because a signal handler or a forked child may use the object.  Instead, each change to
        # these lists is one atomic operation.
        self._granted: list[Ticket] = []  # One entry per unreleased acquisition, even if its lease is lost.
        self._waiting: list[Ticket] = []
        self._blocks: list[Ticket] = []  # One entry per open `with` block.
        self._first: dict[None, int] = {}  # The first granted ticket's id, in a dict because `setdefault` is atomic.
        self._is_reused = False  # Whether a second ticket was granted.
        self._last_call = variable_for(self)  # The latest call of `acquire`, which new tasks inherit.

    # -- the ticket that a caller may use --------------------------------------------------------------------------

    @property
    def _hold(self) -> Ticket | None:
        """The granted ticket whose token the caller may use, or None.

        Raises:
            NotYours: the object is held and reused, and the caller never had a part in any of its acquisitions.
        """
        granted = self._granted.copy()  # Copy first, so that no ticket can be newer than the flag `_is_reused`.
        if self._is_open_to_caller():
            return granted[-1] if granted else None
        hold = self._part(granted)
        if hold is None and self._call() is None and True in [each.is_held() for each in granted]:
            raise NotYours(self.name, self._remedy_for_others.format(type(self).__name__))
        return hold

    def _held(self) -> Ticket:
        """Return the ticket whose token the caller may use, or raise NotHeld if there is none."""
        if (hold := self._hold) is None:
            raise NotHeld(self.name)
        return hold

    def _is_open_to_caller(self) -> bool:
        """Whether the object has only one acquisition to choose from, and the caller has not competed with that."""
        if self._is_single:
            return True
        if self._is_reused:
            return False
        call = self._call()
        return call is None or not call.has_rival

    def _call(self) -> Call | None:
        """Return the latest `acquire` by the caller or, before the caller was created, by its ancestor tasks."""
        call = self._last_call.get()
        if call is None or call.resource() is not self:
            return None
        return call if call.caller() is caller() or caller() not in call.early_tasks else None

    def _part(self, granted: list[Ticket]) -> Ticket | None:
        """Return the newest of `granted` that the caller has acquired, or else the one under which it was created."""
        if own := self._current(granted):
            return own[-1]
        call = self._call()
        if call is None:
            return None
        by_id = {each.id: each for each in granted}
        for id in (call.ticket_id, call.outer_id if call.has_acquired else None):
            if id in by_id:
                return by_id[id]
        return None

    def _current(self, tickets: list[Ticket]) -> list[Ticket]:
        """Return those of `tickets` that the caller has acquired itself, and has not abandoned."""
        return [each for each in self._acquired(tickets) if not each.is_abandoned]

    def _acquired(self, tickets: list[Ticket]) -> list[Ticket]:
        """Return those of `tickets` that the caller has acquired itself."""
        # The thread alone would not do: `asyncio.to_thread` runs the calls of unrelated jobs in the same thread.
        if self._own_call() is None:
            return []
        principal = caller()
        return [each for each in tickets if each.principal is principal]

    def _own_call(self) -> Call | None:
        """Return the caller's own latest call of `acquire`, or None."""
        call = self._call()
        return call if call is not None and call.caller() is caller() else None

    def _runner(self) -> Owner:
        """Return the task that executes this call, or for a blocking object the thread."""
        return running() if self._is_async else threading.current_thread()

    def _own(self, who: Owner) -> Ticket | None:
        """Return the newest granted ticket that the thread or task `who` has acquired in this process, or None."""
        # Do not use a generator here: Python discards a signal handler's exception while it closes a generator.
        for each in self._granted[::-1]:
            if who in (each.owner, each.principal) and not each.is_abandoned and not each.is_inherited():
                return each
        return None

    # -- the ticket that a release ends ----------------------------------------------------------------------------

    def _releasable(self) -> Ticket | None:
        """Return the ticket that the caller's `release` ends, or None."""
        granted = self._granted.copy()
        if self._is_single:
            return granted[-1] if granted else None
        if (hold := self._part(granted)) is not None:
            return hold
        if abandoned := self._acquired(granted):
            return abandoned[0]
        call = self._call()
        if call is not None and not self._is_open_to_caller():
            granted = [each for each in granted if self._may_end_for_another(call, each)]
        return first_to_end(granted)

    def _may_end_for_another(self, call: Call, ticket: Ticket) -> bool:
        """Whether a caller whose part in `call` is over may end another caller's ticket.

        A pool thread that acquired for one job may well release for the next.  But a `with` block needs no such help,
        so there it can only be a release too many.
        """
        return call.may_release(ticket.id) and not ticket.is_for_block

    def _claim_release(self) -> Ticket | None:
        """Select the ticket that the caller's `release` ends, and stop tracking it.  Returns None if there is none."""
        while (hold := self._releasable()) is not None and not hold.is_inherited():
            if self._forget(hold):  # Otherwise another thread has selected the same ticket, and was faster.
                return hold
        return None

    def _of_block(self) -> tuple[Ticket | None, Ticket | None]:
        """For the `with` block that is exiting, return the ticket acquired on entry and the ticket to release."""
        blocks = self._blocks.copy()
        # A framework may enter a block in one thread and exit it in another.  Such exits are counted like releases.
        block = self._part(blocks) or first_to_end(blocks)
        if block in self._granted:
            return block, block
        # The block's ticket was released inside the block, and the caller may have acquired a new one since.
        later = [each for each in self._current(self._granted.copy()) if each not in blocks]
        return block, later[-1] if later else None

    def _claim_block(self) -> Ticket | None:
        """Close the `with` block that is exiting, and return the ticket to release, or None."""
        while True:
            block, hold = self._of_block()
            try:
                if block is not None:
                    self._blocks.remove(block)
            except ValueError:  # Another thread has selected the same block, and was faster.
                continue
            return hold

    # -- starting and ending an acquisition ------------------------------------------------------------------------

    def _note_call(self) -> Call:
        """Record that the caller acts for itself from now on, and that the tasks that it creates act for it."""
        own = self._current(self._granted.copy())
        call = Call(self, own[-1].id if own else None)
        if (before := self._call()) is not None:
            call.outer_id = before.outer_id if before.caller() is caller() else before.ticket_id
        call.has_rival = self._is_in_use()
        self._last_call.set(call)
        return call

    def _is_in_use(self) -> bool:
        return bool(self._waiting or self._granted)

    def _note_grant(self, hold: Ticket) -> None:
        """Record whether the object is reused.  Call this before a granted ticket is added to `_granted`."""
        if self._first.setdefault(None, hold.id) != hold.id:
            self._is_reused = True

    def _note_release(self) -> None:
        """If the caller has an earlier acquisition left, let the tasks that it creates from now on inherit that."""
        if self._granted and self._current(self._granted.copy()):
            self._note_call().has_acquired = True

    def _note_lost_release(self, lost: Ticket) -> None:
        """If the caller has released its own lost ticket, keep a second `release` from ending the successor's."""
        if (call := self._own_call()) is not None and call.ticket_id == lost.id:
            call.successors = {each.id for each in (*self._waiting, *self._granted)}

    def _clear_away(self) -> None:
        """Before a new acquisition, drop the tickets of a parent process, and set aside lost tickets.

        A lost ticket is *abandoned* if its thread or task has ended or acquires again.  It then only waits for the
        release by a job that it may have been handed to.
        """
        principal, abandoned = caller(), []
        for old in self._granted.copy():
            if old.is_inherited() or (self._is_single and not old.is_held()):
                self._forget(old)
            elif old.is_abandoned or self._is_given_up(old, principal):
                old.is_abandoned, old.item = True, None
                abandoned.append(old)
        for old in abandoned[:-MAX_ABANDONED]:
            self._forget(old)

    def _is_given_up(self, ticket: Ticket, acquirer: Owner) -> bool:
        # An open `with` block releases its ticket, and reports the loss.
        if ticket.is_held() or ticket in self._blocks:
            return False
        return ticket.principal is acquirer or has_ended(ticket.principal)

    def _forget(self, hold: Ticket) -> bool:
        """Stop tracking one acquisition of a granted ticket.  Returns False if another thread did so first."""
        try:
            self._granted.remove(hold)
        except ValueError:
            return False
        # Stop renewing a held ticket, unless it was acquired reentrantly.  Leave a lost ticket with the lease renewer
        # (`_keepalive`), which still has to complete the ticket's `lost` future.
        if hold.is_held() and hold not in self._granted:
            self._keepalive.remove(hold)
        return True
