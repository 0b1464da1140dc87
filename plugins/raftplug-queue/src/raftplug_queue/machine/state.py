"""The part of the queue's state that queries read.

It is separate from `WorkQueue` to avoid an import cycle: views.py and examples.py need it, and queue.py imports them.
"""

from __future__ import annotations

from raftplug_queue.machine import values
from raftplug_queue.machine.chords import Chords
from raftplug_queue.machine.expiries import Expiries
from raftplug_queue.machine.holders import Holders
from raftplug_queue.machine.receipts import Receipts
from raftplug_queue.machine.routes import Routes
from raftplug_queue.machine.store import Store


class QueueState:
    """The containers and counters of the queue.  Only its subclass `WorkQueue` changes them.

    Attributes:
        store: the jobs, and the tubes.
        holders: the workers' leases, and what each holds.
        routes: the bindings from exchanges to tubes.
        expiries: the timers of the tubes that are deleted when nobody uses them.
        receipts: the outcomes of each publisher's last batch, for deduplicating retries.
        values: task results, and the parts of large messages.
        chords: Celery's chords, which are stored in `values`.
        agreed: the version of the state machine that the whole group runs.
        last_id: the id of the newest job.
        total, timeouts, burials: how many times a job was put, exceeded its time to run, and was buried.
        dropped: how many messages were dropped from temporary tubes at their length limit.
        wall_offset: the wall clock minus the logged time, at the last transition.  It converts times for display.
        is_draining: whether new tasks are refused.
    """

    def _clear(self) -> None:
        """Reset all containers and counters to those of an empty queue."""
        self.store = Store()
        self.holders = Holders(on_leave=self._note_use)
        self.expiries = Expiries()
        self.receipts = Receipts()
        self.routes = Routes()
        self.values = values.Values()
        self.chords = Chords(self.values)
        self.agreed = 1
        self.last_id = 0
        self.total = 0
        self.timeouts = 0
        self.burials = 0
        self.dropped = 0
        self.wall_offset = 0
        self.is_draining = False
        self._now = 0  # The time of the log entry being applied, in microseconds on the group's replicated clock.

    def _note_use(self, tube: str) -> None:
        self.expiries.restart(tube, self._now)

    @property
    def size(self) -> int:
        """The number of bytes that count towards the quota."""
        bindings = self.routes.size if self.agreed > 3 else 0
        return self.store.size + self.values.size + bindings

    def is_used(self, tube: str) -> bool:
        """Return whether a tube (named queue) must exist even without jobs.

        That is true of the default tube, a tube that a client's lease keeps alive (pins), and one bound to an exchange.
        """
        return tube == "default" or tube in self.holders.pins or tube in self.routes.of_tube
