"""A state machine whose snapshot can be made far larger than its log."""

from raftplug.machine.state_machine import Snapshot, StateMachine


class Blob(StateMachine):
    """Records integers.  ["size", n] pads its snapshots with n bytes, and a bytes transition only grows the log."""

    def __init__(self):
        self.items, self.size = [], 0

    def apply_transition(self, transition):
        if type(transition) is int:
            self.items.append(transition)
        elif type(transition) is not bytes:
            self.size = transition[1]

    def query(self, request):
        return self.items

    def create_snapshot(self, index, term):
        return Snapshot(index, term, [self.items[:], bytes(self.size)])

    def set_snapshot(self, snapshot):
        self.items, self.size = snapshot.data[0][:], len(snapshot.data[1])


class MeasuredBlob(Blob):
    """Reports its size."""

    def state_sizes(self):
        return {"state": self.size}
