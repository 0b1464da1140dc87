"""A class with names and timers, for the recorded data from release 0.11.0 on.  Never change, rename or move it."""

import raftplug
from raftplug import logged


class Tenant(raftplug.Replicated):
    def __init__(self):
        self.closings: int = 0

    @raftplug.replicated
    def open(self, name):
        logged.claim(name)
        logged.claim(f"former {name}")
        logged.call_later(0, self._close, name)

    def _close(self, name):
        logged.unclaim(f"former {name}")
        self.closings += 1

    @raftplug.replicated
    def bill(self, *amounts):
        for amount in amounts:
            logged.emit(amount, lane="invoices")

    @raftplug.replicated
    def set_endless_timer(self):
        logged.call_later(0, self._exhaust_the_stack)

    def _exhaust_the_stack(self):
        self.closings += 1
        self._exhaust_the_stack()

    def closed(self):
        return self.closings
