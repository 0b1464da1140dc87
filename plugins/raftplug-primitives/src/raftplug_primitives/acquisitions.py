"""`Acquisitions`: which ticket of a shared object a caller means.  Nothing here sends a request.

A caller without a ticket acts for another, as `threading.Lock` allows, but a job whose ticket was lost must not pass
for the next holder.  So the object remembers the workers of each lost ticket:

- While nobody has released the ticket, all who were busy at the next grant keep getting it, and not a successor.
- Once its acquirer has given it up, by a release or by acquiring again after seeing the loss, only *stragglers* are
  kept out: the unfinished jobs that were started under it and use it.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import suppress
from typing import Final

from raftplug.kit.keepalive import Keepalive
from raftplug_primitives.callers import (
    Owner,
    context_ticket,
    is_thread,
    lineage_of,
    principal_of,
    running_callers,
    set_context_ticket,
    waiter_of,
)
from raftplug_primitives.errors import NotHeld
from raftplug_primitives.stacks import Place, idle_pool_threads, own_job, own_place
from raftplug_primitives.tickets import Ticket, candidates
from raftplug_primitives.workers import Workers

_logger = logging.getLogger("raftplug.primitives")

_MOST_LOST: Final = 64  # Abandoned tickets that an object remembers, and as many that were given up.


class Acquisitions:
    """Keeps the tickets of one `Contender`, and finds the one on which a thread or task acts."""

    _kind = "lock"
    _limit = 1
    _is_async = False  # Whether tickets belong to tasks instead of threads.
    _is_single = False  # Whether the object stands for one participant, and so has one ticket at most.

    def __init__(self, name: str, keepalive: Keepalive) -> None:
        self.name = name
        self._keepalive = keepalive
        # No mutex, because a signal handler or a forked child may use the object: each change is one atomic operation.
        self._granted: list[Ticket] = []  # One for each acquisition that is not released; it may be lost.
        self._abandoned: list[Ticket] = []  # Lost and not released, and its user has ended or has acquired again.
        # Of the lost tickets that their acquirers have released or replaced.
        self._given_up_workers: list[Workers] = []
        self._waiting: list[Ticket] = []
        self._blocks: list[Ticket] = []  # One for each open `with` block.
        self._has_warned_of_refusal = False
        self._has_warned_of_stragglers = False

    @property
    def _is_exclusive(self) -> bool:
        return self._limit == 1 and self._kind != "queue"

    def _caller(self) -> Owner:
        if self._is_async:
            with suppress(RuntimeError):  # No event loop runs in this thread.
                return asyncio.current_task() or threading.current_thread()
        return threading.current_thread()

    def _lineage(self) -> list[Owner]:
        return lineage_of(self._caller(), self)

    def _note_worker(self) -> None:
        """If the caller may work under a lost ticket, let the tasks that it starts find it in their lineage."""
        caller = self._caller()
        if [each for each in self._abandoned + self._granted if caller in each.workers and not each.is_held()]:
            lineage_of(caller, self)

    def _own(self, tickets: list[Ticket]) -> Ticket | None:
        """The caller's latest ticket."""
        caller = self._caller()
        for each in tickets[::-1]:  # No generator: Python discards a signal's exception while it closes one.
            if each.owner is caller and not each.is_inherited():
                return each
        return None

    def _meant(self, tickets: list[Ticket]) -> Ticket | None:
        """The ticket on which the caller acts."""
        found = candidates(tickets.copy(), self._lineage())
        return found[-1] if found else None

    def _is_known(self, ticket: Ticket) -> bool:
        """Whether the caller has acquired a ticket, or is a task that was started under it."""
        return ticket.principal is self._caller() or ticket.id == context_ticket(self)

    def _candidates(self) -> list[Ticket]:
        """The acquisitions that the caller may mean; the last is the one to act on."""
        lineage, id = self._lineage(), context_ticket(self)
        granted, abandoned = self._granted.copy(), self._abandoned.copy()
        for ticket in abandoned + granted:
            ticket.workers.dismiss_after_last_call(lineage[0])
        for workers in self._given_up_workers.copy():
            if workers.has_straggler(lineage, id):
                # Its own acquirer may have regained the resource on its behalf.
                acquirer = workers.acquirer()
                granted = [each for each in granted if self._is_known(each) or each.is_acquired_for(acquirer)]
                abandoned = [each for each in abandoned if self._is_known(each) or each.is_acquired_for(acquirer)]
        started_under = {each.id: each for each in granted + abandoned}.get(id)
        if started_under is not None and self._may_be_prefetched(started_under):
            started_under = None
        return candidates(granted, lineage, abandoned, started_under)

    def _may_be_prefetched(self, ticket: Ticket) -> bool:
        """Whether the ticket in the caller's context may have come in the background, during work under another."""
        if self._kind == "queue":
            return ticket in self._granted and ticket.user() is not None
        if ticket.owner is ticket.principal:
            return False
        caller = self._caller()
        # If the lost one came in the background too, each job may be started with the acquisition that it awaits.
        direct = [each for each in self._abandoned.copy() if each.owner is each.principal]
        if self._is_exclusive and [each for each in direct if each.token < ticket.token and caller in each.workers]:
            return True
        owners = [each.owner for each in self._granted.copy() if each.token <= ticket.token]
        return ticket.principal in owners

    @property
    def _hold(self) -> Ticket | None:
        """The acquisition on which the caller acts."""
        found, caller = self._candidates(), self._caller()
        hold = found[-1] if found else None
        is_held = hold is not None and hold.is_held()
        is_own = hold is not None and hold.principal is caller
        if hold is not None and not (is_own and is_held):
            hold.workers.add(caller)
        is_for_principal = hold is not None and hold in self._granted and hold.principal in self._lineage()
        if not (is_own or is_held or is_for_principal):
            self._advise()
        return hold

    def _look(self, *, is_for_token: bool) -> Ticket | None:
        """The acquisition that `is_held`, `token` or `lost` shows to the caller."""
        lineage, own = self._lineage(), self._own(self._granted)
        if own is not None and own.is_held():
            return own
        if not (self._granted or self._abandoned or self._given_up_workers):
            return own  # There is nothing to choose from, so the stack need not be read.
        caller, place = lineage[0], own_place()
        self._leave_lost(place)
        id = context_ticket(self)
        for workers in self._given_up_workers.copy():
            # To ask for the token is to work under the ticket, even if the job has not looked before.
            if (is_for_token or caller in workers.looks) and workers.is_unfinished(caller, id):
                workers.looks.note(caller, place, shows_loss=not is_for_token)
        for ticket in self._granted.copy():
            if ticket.workers.is_new_thread(caller):  # It may be this ticket's job, even if it gets an older one.
                ticket.workers.looks.note(caller, place, shows_loss=False)
        hold = self._hold
        if hold is None:
            return None
        if caller is not hold.principal:
            hold.workers.looks.note(caller, place, shows_loss=not (is_for_token or hold.is_held()))
            if id in hold.workers.adopted:  # The caller's own ticket was lost, and another job has released it.
                return None
        return None if hold.is_hidden(lineage) else hold

    def _leave_lost(self, place: Place) -> None:
        """Free the caller from the lost tickets under which it has stopped working."""
        caller, id = self._caller(), context_ticket(self)
        for workers in self._given_up_workers + [each.workers for each in self._abandoned + self._granted]:
            if workers.has_moved_on(caller, id, place):
                workers.dismiss(caller)
                if workers.id == id:
                    set_context_ticket(caller, self, 0)

    def _advise(self) -> None:
        """Say once what to do, if a caller is kept from an acquisition that may have been meant for it."""
        if not self._has_warned_of_refusal and [each for each in self._granted.copy() if each.is_held()]:
            self._has_warned_of_refusal = True
            _logger.warning(
                "%r was lost and acquired again, and this caller may still work under the lost acquisition, so it does "
                "not get the new one: give work that is handed to another thread or task its own %s object",
                self.name,
                type(self).__name__,
            )

    def _warn_if_unknown(self, hold: Ticket) -> None:
        """Say once that a caller may be a straggler after all, such as a job that had not begun at the release."""
        if self._given_up_workers and not (self._has_warned_of_stragglers or self._is_known(hold)):
            self._has_warned_of_stragglers = True
            _logger.warning(
                "%r was lost earlier, so an unfinished job of that time could read a later holder's "
                "token: make a new %s for each job that you hand on",
                self.name,
                type(self).__name__,
            )

    def _claimed(self, hold: Ticket | None) -> Ticket:
        """Note that the caller works with an acquisition.  Raises NotHeld if there is none."""
        if hold is None:
            raise NotHeld(self.name)
        hold.claim(self._lineage())
        return hold

    def _held(self) -> Ticket:
        hold = self._hold
        return self._claimed(None if hold is None or hold.is_hidden(self._lineage()) else hold)

    def _releasable(self) -> Ticket | None:
        return self._hold

    def _ends_replaced(self, hold: Ticket) -> bool:
        """Count a release for a lost ticket instead, if the caller is its straggler and nobody has released it."""
        if self._is_known(hold):
            return False
        lineage, id = self._lineage(), context_ticket(self)
        for workers in self._given_up_workers.copy():
            if not workers.is_release_due:
                continue
            has_item = self._kind == "queue" and workers.is_unfinished(lineage[0], id)  # Its job needs no look.
            if has_item or workers.has_straggler(lineage, id):
                workers.is_release_due = False
                self._advise()
                return True
        return False

    def _of_block(self) -> tuple[Ticket | None, Ticket | None]:
        """The ticket with which the ending `with` block began, and the one that it has to release."""
        block = self._meant(self._blocks)
        if block in self._granted:
            return block, block
        # It was released inside the block, and perhaps acquired again.
        return block, self._own([each for each in self._granted.copy() if each not in self._blocks])

    def _forget(self, hold: Ticket) -> bool:
        """Stop tracking and renewing a granted ticket.  Returns False if another thread did so first."""
        try:
            (self._abandoned if hold in self._abandoned else self._granted).remove(hold)
        except ValueError:
            return False
        if hold.is_held():  # Otherwise the keepalive still has to complete `lost`.
            self._keepalive.remove(hold)
        else:
            self._deny_others(hold)
        return True

    def _deny_others(self, lost: Ticket) -> None:
        """Keep the user of a lost ticket from those of its successors, also after it has released its own."""
        user = lost.user()
        if user is not None and not self._is_single:
            for other in (*self._waiting, *self._granted):
                other.deny(user)

    def _bar_workers(self, lost: Ticket) -> None:
        """Keep the workers of a lost ticket from its successors, now that the caller releases it."""
        caller = self._caller()
        is_known = lost.id == context_ticket(self)
        if not lost.workers.is_settled or lost.owner is caller:
            return
        for successor in (*self._abandoned, *self._granted):
            if successor.token <= lost.token:
                continue
            if is_known:
                successor.deny(caller)
                continue
            # The caller may have been the successor's job, so that the lost one's still runs.  That may release the
            # successor in turn, but must not see its token.
            successor.workers.adopt(lost.workers)
            for worker in running_callers():
                if worker is not caller and worker in lost.workers:
                    successor.hide_from(worker)

    def _note_stragglers(self, lost: Ticket) -> None:
        """If the caller gives up a lost ticket that it has acquired, the jobs that it has started may still run."""
        caller, lineage = self._caller(), self._lineage()
        if self._is_single or lost.workers.acquirer() not in (own_job(caller), *lineage):
            return
        running = [each for each in running_callers() if each not in lineage]
        if self._kind == "queue" and lost.workers.is_release_due:
            # A new thread could consume the next item in place of its own.  An older one may serve all items.
            running = [each for each in running if not is_thread(each) or lost.workers.is_new_thread(each)]
        elif not self._is_exclusive:
            running = [each for each in running if not is_thread(each)]  # A thread may be another holder's job.
        for successor in filter(Ticket.is_held, self._granted.copy()):
            running = [each for each in running if not successor.workers.is_new_thread(each)]
        lost.workers.note_given_up(running)
        self._given_up_workers.append(lost.workers)
        del self._given_up_workers[:-_MOST_LOST]
        if context_ticket(self) == lost.id:
            set_context_ticket(caller, self, 0)  # What it starts from now on is no job of that ticket.

    def _clear_away(self) -> None:
        """Before an acquisition, set aside the tickets that perhaps nobody will release."""
        for old in (*self._granted, *self._abandoned):
            if old.is_inherited():
                self._forget(old)
            elif self._is_single:
                self._forget_if_lost(old)
            elif old in self._granted and old.user() is None and not old.is_held():
                self._suspect_running(old)
                self._abandon(old)

    def _note_grant(self, hold: Ticket) -> None:
        """Begin an acquisition: what the caller starts from now on is no job of an earlier one."""
        hold.workers.note_grant()
        set_context_ticket(self._caller(), self, hold.id)
        for workers in self._given_up_workers.copy():
            workers.settle()
        for workers in self._given_up_workers[:-1]:  # The last stays for `_warn_if_unknown`.
            if workers.have_finished():
                with suppress(ValueError):  # Another thread has removed them.
                    self._given_up_workers.remove(workers)
        if len(self._granted) > 1 or self._abandoned:
            self._supersede(hold)

    def _supersede(self, successor: Ticket) -> None:
        """Settle who may still work under each lost ticket, now that the caller has acquired again."""
        caller = self._caller()
        # An item that was fetched in the background must not take the place of the one that is being worked on.
        acquirer = waiter_of(caller) if self._kind == "queue" else principal_of(caller)
        later: set[Owner | None] = set()
        tickets = dict.fromkeys([*self._granted[::-1], *self._abandoned])
        for old in tickets:
            if self._is_exclusive and old.token < successor.token and old.is_held():
                if old.user() is None:
                    old.workers.note_unseen_loss()
                old.report_loss()  # The grant proves a loss that no renewal has reported yet.
                old.deadline = 0.0
        idle = [] if all(map(Ticket.is_held, tickets)) else idle_pool_threads()
        for old in tickets:
            user = acquirer if old.user() is caller else old.user()
            if old is not successor and not old.is_held():
                is_regained = user is acquirer and acquirer in old.workers  # It has been told of the loss.
                self._suspect_running(old)
                if is_regained and self._forget_if_lost(old):  # Its helpers follow it.
                    old.workers.is_release_due = True
                    self._note_stragglers(old)
                elif user is None or user in later:
                    self._abandon(old)
                old.workers.settle()
                old.workers.dismiss(acquirer, *idle)
            later.add(user)

    def _suspect_running(self, lost: Ticket) -> None:
        """Count all who run now as workers of a lost ticket, except those for which the caller acquires."""
        lineage = self._lineage()
        is_claimed = lost.is_orphan() and lost.user() not in (None, *lineage)  # Then its job has shown itself.
        if not lost.workers.is_settled and not is_claimed:
            lost.workers.add(*[each for each in running_callers() if each not in lineage])
            # The main thread watches the resource for the program, and releases it.
            if not lost.workers.may_be_mid_job(threading.main_thread()):
                lost.workers.dismiss(threading.main_thread())

    def _abandon(self, lost: Ticket) -> None:
        """Leave a lost ticket to its workers.  Perhaps nobody will release it, so it must not hide its successors."""
        while lost in self._granted and self._forget_if_lost(lost):  # A reentered one is listed several times.
            if lost not in self._granted:
                self._abandoned.append(lost)
        del self._abandoned[:-_MOST_LOST]

    def _forget_if_lost(self, hold: Ticket) -> bool:
        is_counted = self._kind == "semaphore" and hold in self._blocks  # Its block must still raise LockLost.
        return not is_counted and not hold.is_held() and self._forget(hold)
