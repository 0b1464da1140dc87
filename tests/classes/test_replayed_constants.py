"""A call that failed because of a watched constant has that outcome again when it is replayed."""

import pytest

import raftplug
from raftplug import errors

TABLE = {}


class Shop(raftplug.Replicated):
    def __init__(self):
        self.sizes = []

    @raftplug.replicated
    def count(self):
        self.sizes.append(len(TABLE))


@pytest.fixture
def shop():
    yield Shop()
    TABLE.clear()


def test_reading_a_constant_dict_with_an_uncopyable_key_fails_the_call_only_before_protocol_5(shop):
    TABLE[object()] = 1
    shop._raftplug_machine.effects_for(True, 4)
    with pytest.raises(errors.ReadOnlyState, match="the call changed TABLE"):
        shop.count()
    shop._raftplug_machine.effects_for(True, 5)
    shop.count()
    assert shop.sizes == [1]
