"""The notes of a node that refuses its peers' cluster key."""

from types import SimpleNamespace

from raftplug.node.monitoring.refused_keys import RefusedKeys


def test_the_order_of_the_notes_does_not_depend_on_the_order_of_a_set():
    told = []
    refusals = SimpleNamespace(refuses_key=lambda now: True)
    keys = RefusedKeys(refusals, lambda id, note: told.append(id), timeout_us=500_000)
    keys.tell(["n3", 1, "n2"], now=0)
    keys.tell(["n2", "n3", 1], now=0)
    assert told == [1, "n2", "n3"] * 2
