"""A state machine that fails on command, and can leave its state half changed."""

from raftplug.errors import LocalFailure, OutOfSpace
from support.deployment import Ledger

HALF = "half"


class Fragile(Ledger):
    """`fault` is None, "broken" or "full"; it is raised in the operations that `at` names."""

    poison = None

    def __init__(self):
        super().__init__()
        self.fault, self.at, self.resets = None, ("apply", "load", "save"), 0

    def _work(self, method):
        if self.fault is None or method not in self.at:
            return
        if self.fault == "full":
            raise OutOfSpace("no space for the ledger", self._reset)
        self.items.append(HALF)
        raise LocalFailure("the ledger's disk is gone")

    def _reset(self):
        if self.fault == "full":
            return False
        self.items, self.resets = [], self.resets + 1
        return True

    def apply_transition(self, transition):
        self._work("apply")
        if transition == self.poison:
            raise MemoryError
        self.items.append(transition)
        return len(self.items)

    def stream_snapshot(self, index, term):
        text = ",".join(map(str, self.items))

        def parts():
            self._work("save")
            yield text.encode()

        return parts()

    def load_snapshot(self, index, term, pieces):
        self._work("load")
        self.items = [int(each) if each.isdigit() else each for each in b"".join(pieces).decode().split(",") if each]


def machine_of(node, group="a"):
    return node._machines[group]
