"""Observes a node's monitoring events, and checks that they arrive in order and that none is missing."""

from __future__ import annotations

from typing import Any

from raftplug.base.constants import NEVER
from raftplug.base.ids import Id
from raftplug.core import Raft
from raftplug.node.monitoring.events import LOST, Event, Subscription, call_for_each
from raftplug.testing.simulation.disk import SimulatedRows
from raftplug.testing.simulation.plan import GROUP
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.run import Run

_EVENTS_WAIT = 4


class Observer:
    """Observes one incarnation of a node in two ways: by a callback, and by a queue that is drained periodically.

    Args:
        id: the node's id.
        rows: the node's disk.
        run: provides the time.
    """

    def __init__(self, id: Id, rows: SimulatedRows, run: Run) -> None:
        self._id = id
        self._rows = rows
        self._run = run
        # The values that the latest events reported:
        self.leader: Id | None = None
        self.term = 0
        self.members: Any = None
        # The queue, the number of events put into it, and how many of them were received or reported as lost.
        self._queue = Subscription(id, most=_EVENTS_WAIT)
        self._count = self._seen = 0
        self.observes_at = 0  # The queue is not drained before this time, to simulate a slow observer.
        self.raises = False

    def observe(self, name: str, arguments: dict[str, Any]) -> None:
        """Receive an event.  Check that terms never decrease, and that only a corrupt snapshot is refused."""
        self._count_event()
        if arguments.get("group") == GROUP and name == "raftplug_leader_changed":
            if arguments["term"] < self.term:
                raise Violation(
                    f"events: reported terms must never decrease, but {self._id} reported term {arguments['term']} "
                    f"after {self.term}"
                )
            self.leader, self.term = arguments["leader"], arguments["term"]
        elif arguments.get("group") == GROUP and name == "raftplug_configuration_changed":
            self.members = arguments["configuration"]
        refused = name == "raftplug_snapshot" and arguments["kind"] == "refused" and arguments["group"] == GROUP
        if refused and not self._rows.damaged_pieces():
            raise Violation(
                f"snapshots: only a corrupt snapshot may be refused, but {self._id} refused one although no piece on "
                "its disk is damaged"
            )

    def _count_event(self) -> None:
        """Put an event into the queue, and drain the queue unless the observer is slow."""
        self._count += 1
        self._queue.put(Event("peer", None, self._id, {"number": self._count}))
        if self._run.now < self.observes_at:
            return
        taken, self._queue = self._queue, Subscription(self._id, most=_EVENTS_WAIT)
        taken.close()

        def observe(event: Event) -> None:
            if event.kind == LOST:
                self._seen += event.details["count"]
            else:
                self._seen += 1
                if event.details["number"] != self._seen:
                    # Fail the check below.  An exception raised here would be treated as the observer's own error.
                    self._seen = -NEVER
            if self.raises:
                raise ValueError("an observer raises")

        call_for_each(taken, observe)
        if self._seen != self._count:
            raise Violation(
                "events: an observer must receive each event in order or be told how many it lost, but that of "
                f"{self._id} cannot account for all {self._count}"
            )

    def check_told(self, raft: Raft) -> None:
        """Check that the events so far have reported the current leader and the current members."""
        if self.leader != raft.leader:
            raise Violation(
                f"events: every leader change must be reported, but the leader of {self._id} is {raft.leader}, and its "
                f"last event named {self.leader}"
            )
        members = [*raft.configuration.plain()[:4], list(raft.configuration.witnesses)]
        if self.members is not None and self.members != members:
            raise Violation(
                f"events: every membership change must be reported, but {self._id} has {members}, and its last event "
                f"had {self.members}"
            )
