"""`Stragglers`: the jobs that go on after their acquirer has released a lost ticket."""

from __future__ import annotations

import threading
from typing import Final
from weakref import ReferenceType, WeakKeyDictionary, ref

from raftplug_primitives.callers import Owner
from raftplug_primitives.stacks import job_of, own_stack, stacks_of, waits_at_queue
from raftplug_primitives.tickets import Ticket

_MOST_TICKETS: Final = 1024


class Stragglers:
    """Keeps the jobs of a released, lost ticket from the tickets of other acquirers.

    They do get the later tickets of their own acquirer, which may keep the resource on their behalf.
    """

    def __init__(self) -> None:
        # Both give the acquirer.  A task inherits the id of its ticket; a thread inherits nothing.
        self._by_ticket: dict[int, ReferenceType[object]] = {}
        self._by_job: WeakKeyDictionary[object, ReferenceType[object]] = WeakKeyDictionary()

    def add_tasks(self, lost: Ticket) -> None:
        """Note the tasks that were started under a ticket."""
        self._by_ticket[lost.id] = ref(lost.acquirer)
        for oldest in list(self._by_ticket)[:-_MOST_TICKETS]:
            self._by_ticket.pop(oldest, None)

    def add_threads(self, lost: Ticket) -> None:
        """Note the busy threads that were started since a ticket was granted, and the running calls of executors."""
        for thread, stack in stacks_of(threading.enumerate()).items():
            job = job_of(thread, stack)
            is_older = job in lost.older_threads
            is_later = lost.is_superseded and not lost.has_worker(thread)
            if not (is_older or is_later or waits_at_queue(stack)):
                self._by_job.setdefault(job, ref(lost.acquirer))

    def allowed(self, tickets: list[Ticket], caller: Owner, started_under: int) -> list[Ticket]:
        """Those of the tickets on which the caller may act; `started_under` is the id that its context names."""
        acquirer = self._by_ticket.get(started_under)
        if acquirer is None and self._by_job:
            acquirer = self._by_job.get(job_of(caller, own_stack(caller)))
        if acquirer is None:
            return tickets
        own = [each for each in tickets if each.principal is caller or each.id == started_under]
        return [each for each in tickets if each in own or acquirer() in (each.acquirer, *each.heirs)]
