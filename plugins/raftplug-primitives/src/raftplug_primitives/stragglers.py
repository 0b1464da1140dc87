"""`Stragglers`: the jobs that go on after their acquirer has released a lost ticket."""

from __future__ import annotations

from types import CodeType
from typing import Final, NamedTuple
from weakref import ReferenceType, WeakKeyDictionary, WeakSet

from raftplug_primitives.callers import Owner, is_thread, running_callers
from raftplug_primitives.stacks import Stack, common_function, job_of, own_job, stacks_of, waits_at_queue
from raftplug_primitives.tickets import Ticket

_MOST_TICKETS: Final = 1024


class _Straggler(NamedTuple):
    """Whose later tickets a job may still use, and how its end shows."""

    acquirer: ReferenceType[object]
    function: CodeType | None = None  # In a standing worker, the job lasts as long as this runs.

    def has_returned(self, stack: Stack) -> bool:
        """Whether its worker has left the job's function."""
        return self.function is not None and self.function not in [frame.f_code for frame in stack]


class Stragglers:
    """Keeps the jobs of a released, lost ticket from the tickets of other acquirers.

    They do get the later tickets of their own acquirer, which may keep the resource on their behalf.
    """

    def __init__(self) -> None:
        self._by_ticket: dict[int, _Straggler] = {}  # A task inherits the id of its ticket; a thread inherits nothing.
        self._by_job: WeakKeyDictionary[object, _Straggler] = WeakKeyDictionary()
        self._standing: WeakSet[Owner] = WeakSet()  # They take jobs from a queue, whatever id they have inherited.
        self._needs_review = False

    def add(self, lost: Ticket, *, is_exclusive: bool) -> None:
        """Note the jobs of a ticket.  Unless the resource is exclusive, a new thread may be another holder's job."""
        self._by_ticket[lost.id] = _Straggler(lost.acquirer)
        for oldest in list(self._by_ticket)[:-_MOST_TICKETS]:
            self._by_ticket.pop(oldest, None)
        for worker, stack in stacks_of(running_callers()).items():
            if lost.is_superseded and not lost.has_worker(worker):
                continue  # It began after the next grant, or was idle then.
            job = job_of(worker, stack)
            function = common_function(stack, lost.readers.get(worker, []))
            if is_exclusive and is_thread(worker) and not lost.is_older(job):
                self._by_job.setdefault(job, _Straggler(lost.acquirer))
            elif function is not None:
                self._by_job.setdefault(job, _Straggler(lost.acquirer, function))
        self._needs_review = True

    def review(self) -> None:
        """At a grant, free the workers whose jobs have ended.  This reads all stacks, so it needs a cause."""
        if not self._needs_review:
            return
        self._needs_review = False
        for worker, stack in stacks_of(running_callers()).items():
            job = job_of(worker, stack)
            straggler = self._by_job.get(job)
            if waits_at_queue(stack):
                self._standing.add(worker)
                self._by_job.pop(job, None)
            elif straggler and straggler.has_returned(stack):
                self._by_job.pop(job, None)

    def allowed(self, tickets: list[Ticket], caller: Owner, started_under: int) -> list[Ticket]:
        """Those of the tickets on which the caller may act; `started_under` is the id that its context names."""
        foreign = [each for each in tickets if each.principal is not caller and each.id != started_under]
        straggler = self._find(caller, started_under) if foreign and self.may_remain() else None
        if straggler is None:
            return tickets
        barred = [each for each in foreign if not each.is_acquired_for(straggler.acquirer())]
        if barred:
            self._needs_review = True
        return [each for each in tickets if each not in barred]

    def may_remain(self) -> bool:
        """Whether an acquirer has ever released a lost ticket.  Not all of its jobs can be recognised."""
        return bool(self._by_ticket)

    def _find(self, caller: Owner, started_under: int) -> _Straggler | None:
        inherited = None if caller in self._standing else self._by_ticket.get(started_under)
        return inherited or self._by_job.get(own_job(caller))
