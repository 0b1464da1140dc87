"""An indexed class with lanes, for the recorded data of release 0.10.0 and later.  Never change, rename or move it."""

import raftplug
from raftplug import logged


@raftplug.indexed("total")
class Ledger(raftplug.Replicated):
    def __init__(self):
        self.total = 0

    @raftplug.replicated
    def book(self, *amounts):
        for amount in amounts:
            self.total += amount
            logged.emit(amount, lane="lines")

    @raftplug.replicated
    def exhaust_the_stack(self):
        self.total += 1
        self.exhaust_the_stack()
