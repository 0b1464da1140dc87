"""An account that closes its period with a timer, and helpers that fill the outbox or the quota around it."""

from contextlib import suppress
from datetime import timedelta

import raftplug
from raftplug import logged
from raftplug.classes import calls
from raftplug.errors import QuotaExceeded


class Account(raftplug.Replicated):
    def __init__(self):
        self.period = 0
        self.units = 0
        self.text = ""
        self.runs = []
        self.timer = None

    @raftplug.replicated
    def plan(self, seconds, method="_close", argument=0, is_alarm=False):
        if is_alarm:
            self.timer = logged.call_at(logged.now() + timedelta(seconds=seconds), getattr(self, method), argument)
        else:
            self.timer = logged.call_later(seconds, getattr(self, method), argument)

    def _close(self, size):
        with suppress(Exception):  # A careless handler must not make the invoice vanish.
            logged.emit(["invoice", self.period, bytes(size)])
        self.period += 1

    def _grow(self, size):
        self.text += "x" * size
        self.period += 1
        self.runs.append(size)

    def _note(self, mark):
        self.runs.append(mark)

    def _shrink(self, _):
        self.text = ""

    def _expire(self, _):
        logged.delete()

    def _refuse(self, _):
        raise QuotaExceeded("the program's own limit")

    def _repeat(self, emits, when=None):
        """Run once for every second since 1990."""
        self.units += 1
        if emits:
            logged.emit(bytes(emits))
        when = (when or logged.now().replace(year=1990)) + timedelta(seconds=1)
        logged.call_at(when, self._repeat, emits, when)

    @raftplug.replicated
    def charge(self):
        self.units += 1
        return self.period

    @raftplug.replicated
    def send(self, size):
        logged.emit(["line", self.period, bytes(size)])

    @raftplug.replicated
    def write(self, size):
        self.text = "x" * size

    @raftplug.replicated
    def cancel(self):
        logged.cancel(self.timer)

    @raftplug.replicated
    def leave(self):
        logged.delete()

    def show(self, name):
        return getattr(self, name)


def pass_time(driven, seconds):
    """Move both clocks without a tick, which leaves the timers due."""
    driven.at.time_us += round(seconds * 1e6)
    driven.at.wall_us += round(seconds * 1e6)


def tick(driven, allowance=0):
    driven.at.index += 1
    driven.at._allowance = allowance
    driven.machine.tick(driven.at)
    driven.at._allowance = 0


def has_work(driven):
    due, alarm = driven.machine.due(), driven.machine.alarm()
    return (due is not None and due <= driven.at.time_us) or (alarm is not None and alarm <= driven.at.wall_us)


def run(driven, seconds):
    """Let time pass in tenths of a second, with a tick whenever one is due.  Return the number of ticks."""
    first = driven.at.index
    for _ in range(round(10 * seconds)):
        pass_time(driven, 0.1)
        while has_work(driven):
            assert driven.at.index - first < 10_000, "the ticks never end"
            tick(driven)
    return driven.at.index - first


def fill_outbox(driven):
    for size in (100, 0):
        with suppress(QuotaExceeded):
            while True:
                driven.call("filler", "send", size)


def drain(driven):
    """Acknowledge all messages, and return their bodies."""
    messages = list(driven.machine.ledger.backlog.bodies())
    for id, _ in messages:
        driven.apply({calls.ACKNOWLEDGE: id})
    return [body for _, body in messages]


def problems(driven):
    return {problem.code: str(problem) for problem in driven.machine.state_problems()}


def gauges(driven):
    return {gauge.name: gauge.value for gauge in driven.machine.state_gauges()}
