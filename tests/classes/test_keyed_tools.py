"""The commands and the test tools take keyed objects as they take a single instance."""

import pytest

import raftplug
from raftplug.testing.kits import machine
from support.carts import Cart


@pytest.mark.parametrize("check", machine.checks(raftplug.keyed(Cart)), ids=str)
def test_keyed_objects_keep_the_contract(check):
    check()
