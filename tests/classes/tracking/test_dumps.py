"""Tests for `state.dump`.  One encoder dumps all keyed objects in turn, so no dump may depend on an earlier dump."""

import gc
import weakref
from dataclasses import dataclass

import msgpack
import pytest

import raftplug
from raftplug import errors
from raftplug.machine.adapters import driven


@dataclass
class Line:
    name: str


@dataclass(frozen=True)
class Address:
    city: str


class Box(raftplug.Replicated):
    types = raftplug.Types(Line, Address)

    def __init__(self):
        self.value = []

    @raftplug.replicated
    def put(self, value):
        self.value = value


def values_in(body):
    """Return the stream of a dump, with its maps as they are stored."""
    unpacker = msgpack.Unpacker(strict_map_key=False)
    unpacker.feed(body)
    return list(unpacker)


@pytest.mark.parametrize("size", [0, 1, 6, 7, 8, 12, 13, 14, 15, 16, 27, 28, 29, 10_000])
def test_container_of_any_size_is_serialized_as_its_count_followed_by_its_values(size):
    box = Box()
    state = driven(box).state
    box.put(list(range(size)))
    assert values_in(state.dump())[4:] == [size, *range(size)]  # The attributes and the timers come first.
    box.put({number: number + 1 for number in range(0, 2 * size, 2)})
    assert values_in(state.dump())[4:] == [2 * size, *range(2 * size)]


def test_each_dump_equals_the_body_of_a_new_snapshot():
    box = Box()
    state = driven(box).state
    home = Address("Oslo")
    for value in ([Line("a"), home, home], [Address("Bern"), home], {home: Line("b")}, [], [Line("c")]):
        box.put(value)
        assert values_in(state.dump()) == values_in(b"".join(state.capture()))[1:]


def test_failed_dump_does_not_affect_the_next_dump():
    box = Box()
    state = driven(box).state
    box.put([Line("a")])
    before = state.dump()
    list.append(box.value, object())  # No call would accept it.
    with pytest.raises(errors.InvalidTransition):
        state.dump()
    list.pop(box.value)
    assert state.dump() == before


def test_a_dump_keeps_no_object_alive():
    box = Box()
    box.put([Line("a"), Address("Oslo")])
    references = [weakref.ref(item) for item in box.value]
    driven(box).state.dump()
    box.put([])
    gc.collect()
    assert [reference() for reference in references] == [None, None]
