"""A code change that makes two stored dict or set keys equal must not lose an entry."""

import enum
from dataclasses import dataclass, field

import pytest

import raftplug
from raftplug.errors import InvalidTransition
from raftplug.machine.adapters import MigrationFailed
from support.carts import Driven

CONTAINERS = {"dict": dict.fromkeys, "set": set, "frozenset": frozenset}


def shelf(key_kind, container, are_equal):
    """Return a class that stores two keys."""
    if key_kind == "enum":
        Key = enum.Enum("Key", {"BASIC": 1, "TRIAL": 1 if are_equal else 2})
        keys = (Key.BASIC, Key.TRIAL)
    else:

        @dataclass(frozen=True)
        class Key:
            plan: int
            seats: int = field(compare=not are_equal)

        keys = (Key(1, 1), Key(1, 2))
    make = CONTAINERS[container]

    class Shelf(raftplug.Replicated):
        types = raftplug.Types(Key)

        def __init__(self):
            self.keys = None

        @raftplug.replicated
        def fill(self):
            self.keys = make(keys)

        def count(self):
            return len(self.keys)

    return Shelf


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize("key_kind", ["enum", "record"])
def test_edit_that_makes_two_stored_keys_equal_fails_and_keeps_both_entries(tmp_path, key_kind, container, is_keyed):
    driven = Driven(shelf(key_kind, container, False), tmp_path if is_keyed else None)
    driven.call("a", "fill")
    pieces = driven.snapshot()

    def count_with_the_edit():
        driven.restart(shelf(key_kind, container, True), pieces)
        return driven.read("a", "count")

    with pytest.raises(MigrationFailed if is_keyed else InvalidTransition, match="are equal for this code"):
        count_with_the_edit()
    driven.restart(shelf(key_kind, container, False), driven.snapshot() if is_keyed else pieces)
    assert driven.read("a", "count") == 2
    driven.machine.store.close()
