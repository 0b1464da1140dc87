"""A unit test of a class can set the date with freezegun or time-machine."""

from datetime import UTC, datetime, timedelta

import pytest
import time_machine
from freezegun import freeze_time

import raftplug
from raftplug import logged

FROZEN = datetime(2024, 1, 2, tzinfo=UTC)
DAY = timedelta(days=1)


class Door(raftplug.Replicated):
    def __init__(self):
        self.opened = None
        self.history = []
        self.visits = {}

    @raftplug.replicated
    def open(self):
        now = logged.now()
        self.opened = now
        self.history.append((now + DAY, now.date(), now.time()))
        self.visits[now] = {now}
        return now


@pytest.mark.parametrize("freeze", [freeze_time, lambda at: time_machine.travel(at, tick=False)])
def test_logged_now_returns_the_frozen_time_and_the_value_can_be_stored(freeze):
    door = Door()
    with freeze(FROZEN):
        assert door.open() == FROZEN
        assert Door().open() == FROZEN
    assert door.opened == FROZEN
    assert door.history == [(FROZEN + DAY, FROZEN.date(), FROZEN.time())]
    assert door.visits == {FROZEN: {FROZEN}}
