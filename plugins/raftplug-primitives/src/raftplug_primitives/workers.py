"""`Workers`: the threads and tasks that may work under a ticket without having acquired it.

A worker is *dedicated* if it was started under the ticket, and *standing* if it ran before.  A standing worker may take
one job after another, or watch the resource for the whole program, so it must be able to leave a lost ticket.
A *look* is a call of `is_held` or `token`, or after a loss of `lost`.  A *round* is one pass through a worker's loop.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from weakref import ReferenceType, WeakKeyDictionary, WeakSet, ref

from raftplug_primitives.callers import Owner, is_thread, running_callers
from raftplug_primitives.stacks import Place, consumers_among, is_in_pool, jobs_of, own_job, without_backlog


class Looks:
    """Where workers have looked at a ticket.  One that has seen the loss and comes back there has begun a new round."""

    def __init__(self) -> None:
        self._first: WeakKeyDictionary[Owner, Place] = WeakKeyDictionary()
        self._loss: WeakKeyDictionary[Owner, Place] = WeakKeyDictionary()
        self._ended: list[Place] = []

    def __contains__(self, worker: Owner) -> bool:
        return worker in self._first

    def note(self, worker: Owner, place: Place, *, shows_loss: bool) -> None:
        """Remember a worker's first look, and the first that shows the loss."""
        self._first.setdefault(worker, place)
        if shows_loss:
            self._loss.setdefault(worker, place)

    def share(self) -> None:
        """Let the rounds that have seen the loss count for idle workers too: any of them may take the next job."""
        workers = [each() for each in self._loss.keyrefs()]
        self._ended = [self._first[each] for each in workers if each is not None]

    def begins_round(self, worker: Owner, place: Place) -> bool:
        """Whether a worker that has seen the loss is back at an earlier place."""
        return worker in self._loss and place in (self._first[worker], self._loss[worker])

    def takes_over(self, worker: Owner, place: Place) -> bool:
        """Whether a worker looks for the first time, at the place where a shared round began."""
        return worker not in self._first and place in self._ended


class Workers:
    """Who may work under one ticket.  After its loss, they are kept from its successors.

    Attributes:
        id: the ticket's, which a dedicated task finds in its context.
        acquirer: a weak reference to the job that has asked for the ticket.
        looks: those of the workers.
        is_settled: whether the object has acquired again since the loss.  Nobody becomes a worker after that.
        is_release_due: whether the acquirer has replaced the lost ticket, so that a job may yet come to release it.
        adopted: the ids of earlier tickets that a job of this one may have released in its place.
    """

    def __init__(self, id: int, principal: Owner) -> None:
        self.id = id
        self.acquirer = ref(own_job(principal))
        self.looks = Looks()
        self.is_settled = False
        self.is_release_due = False
        self.adopted: set[int] = set()
        self._was_loss_unseen = False
        self._members: WeakSet[Owner] = WeakSet()
        self._older_threads: Sequence[ReferenceType[object]] = ()
        self._consumers: WeakSet[Owner] = WeakSet()  # They waited at a queue at the next grant.
        self._last_calls: WeakKeyDictionary[Owner, ReferenceType[object]] = WeakKeyDictionary()  # In executors.
        self._unfinished: WeakSet[object] | None = None  # The jobs that ran when the acquirer gave up the lost ticket.

    def __contains__(self, caller: Owner) -> bool:
        return caller in self._members

    @property
    def _is_given_up(self) -> bool:
        return self._unfinished is not None

    def add(self, *callers: Owner) -> None:
        """Note threads or tasks that may work under the ticket."""
        if not self.is_settled:
            self._members.update(callers)

    def dismiss(self, *callers: Owner) -> None:
        """Let threads or tasks act on later tickets."""
        self._members.difference_update(callers)

    def note_grant(self) -> None:
        """Remember the standing threads: unlike a task, a thread inherits nothing from its creator."""
        self._older_threads = list(map(ref, threading.enumerate()))

    def is_new_thread(self, worker: Owner) -> bool:
        """Whether a worker is a thread that was started after the grant."""
        return is_thread(worker) and ref(worker) not in self._older_threads

    def adopt(self, earlier: Workers) -> None:
        """Count the dedicated workers of an earlier ticket as dedicated to this one."""
        self.adopted |= {earlier.id, *earlier.adopted}
        self._older_threads = earlier._older_threads

    def note_unseen_loss(self) -> None:
        """Note that only the next grant has revealed the loss, and that the ticket was left to its workers."""
        self._was_loss_unseen = True

    def may_be_mid_job(self, worker: Owner) -> bool:
        """Whether a worker has used the ticket and cannot have seen the loss, so that a wait may be part of its job."""
        return self._was_loss_unseen and worker in self.looks

    def settle(self) -> None:
        """At the first grant after the loss, dismiss those who wait for their next job."""
        if self.is_settled:
            return
        self.is_settled = True
        self.looks.share()
        running = [each for each in running_callers() if each in self and not self.may_be_mid_job(each)]
        for thread, call in jobs_of(without_backlog(running)).items():
            self._last_calls[thread] = ref(call)
        for consumer in consumers_among(running, in_executors=self._is_given_up):
            self._consumers.add(consumer)
            # A dedicated one may wait for the next part of its job.  If it is a task, its context still binds it.
            if self._is_given_up or not self.is_new_thread(consumer):
                self.dismiss(consumer)

    def dismiss_after_last_call(self, caller: Owner) -> None:
        """Dismiss the thread of an executor once it runs a call that was submitted after the next grant."""
        last = self._last_calls.get(caller)
        if last is not None and caller in self and last() is not own_job(caller):
            self.dismiss(caller)

    def has_moved_on(self, caller: Owner, started_under: int, place: Place) -> bool:
        """Whether a look shows that the caller's work under the lost ticket is over."""
        if not self.is_settled:
            return False
        begins_round = self.looks.begins_round(caller, place)
        if self._is_given_up:
            return begins_round or caller in self._consumers
        if started_under in (self.id, *self.adopted) or self.is_new_thread(caller):
            return begins_round and caller in self._consumers
        # A loop in a pool is part of one job: the pool's threads are dismissed when they are idle.
        return (begins_round or self.looks.takes_over(caller, place)) and not is_in_pool(caller)

    def note_given_up(self, running: list[Owner]) -> None:
        """Remember the jobs that go on although the acquirer gives up the lost ticket."""
        self.add(*running)
        standing = {each() for each in self._older_threads}
        self._unfinished = WeakSet(set(jobs_of(running).values()) - standing)

    def have_finished(self) -> bool:
        """Whether none of the jobs that `note_given_up` has found exists any more."""
        return not self._unfinished

    def is_unfinished(self, worker: Owner, started_under: int) -> bool:
        """Whether the caller, or a task that has started it, still runs a dedicated job that the release has left."""
        if started_under == self.id:
            return worker not in self._consumers
        if worker not in self:
            return False
        unfinished = self._unfinished or ()
        if worker in unfinished:
            return self.is_new_thread(worker)
        if own_job(worker) in unfinished:
            return True
        self.dismiss(worker)  # It is no straggler, so its stack need not be read again.
        return False

    def has_straggler(self, lineage: list[Owner], started_under: int) -> bool:
        """Whether the caller belongs to an unfinished job that has used the ticket.  Any other may be a bystander."""
        return bool([each for each in lineage if each in self.looks and self.is_unfinished(each, started_under)])
