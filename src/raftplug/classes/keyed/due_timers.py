"""Chooses the keyed objects whose timers a tick runs, so that no object can starve the others.

Objects with due timers are in three queues: by wall-clock time (`Alarms`), by logged time (the rows' deadlines), and
those that wait for room (`LateObjects`).  A tick takes from the queues in turn, and gives each object a share of its
allowance.  An object that has due timers left then goes to the back of a queue.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, zip_longest
from typing import Final

from raftplug.classes.keyed.group import GroupState
from raftplug.classes.ledger.ledger import Ledger
from raftplug.classes.rules import Rules
from raftplug.classes.store.store import Table
from raftplug.machine.apply_context import ApplyContext

_USUAL_ALLOWANCE: Final = 250  # For a tick without one, as before protocol 10.
_MIN_SHARE: Final = 8  # Loading an object costs more than a timer, so one with a few timers should run them together.
_PREFETCHED_AT_ONCE: Final = 50


class DueTimers:
    """The objects that one tick may work on.  Iterating yields their keys, and takes them out of the alarms' queue.

    Attributes:
        is_any: whether any object is due.
        allowance: how many timers the tick may run.
        share: how many of them one object may run.
    """

    def __init__(self, group: GroupState, ledger: Ledger, table: Table, at: ApplyContext, rules: Rules) -> None:
        self.allowance = self.share = at._allowance or _USUAL_ALLOWANCE
        self._group = group
        self._ledger = ledger
        self._table = table
        self._at = at
        ringing = ledger.alarms.ringing(at.wall_us, self.allowance) if rules.has_alarms else []
        may_be_due = group.due is not None and group.due <= at.time_us
        due = table.due(at.time_us, self.allowance) if may_be_due or ringing else []
        waiting = ledger.late.ready(at, self.allowance)
        self.is_any = bool(ringing or may_be_due or waiting)
        self._ringing = set(ringing)
        self._only_waiting = set(waiting).difference(ringing, due)
        if not rules.holds_timers:
            self._keys = list(dict.fromkeys([*ringing, *due]))
            return
        queues = [queue for queue in (ringing, due, waiting) if queue]
        if len(queues) > 1:  # The first object may use up a small allowance, so no queue may always be first.
            first = at.random().getrandbits(16) % len(queues)
            queues = queues[first:] + queues[:first]
        self._keys = list(dict.fromkeys(filter(None, chain(*zip_longest(*queues)))))[: self.allowance]
        self.share = max(_MIN_SHARE, self.allowance // max(1, len(self._keys)))

    def __iter__(self) -> Iterator[str]:
        for position, key in enumerate(self._keys):
            if position % _PREFETCHED_AT_ONCE == 0:
                self._table.prefetch(self._keys[position : position + _PREFETCHED_AT_ONCE])
            if key in self._only_waiting and not self._ledger.late.admits(self._at):
                continue
            if key in self._ringing:
                self._ledger.alarms.discard(key)  # Running its timers puts it back if it has another alarm.
            yield key

    def finish(self) -> None:
        """After the last object, find the next deadlines."""
        if self._ringing:
            self._ledger.alarms.update_due()
        self._group.due = self._table.first_due()
