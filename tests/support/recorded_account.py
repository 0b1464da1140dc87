"""The class whose states and calls are in the recorded data of earlier releases.  Never change, rename or move it."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import raftplug
from raftplug import logged


@dataclass
class Deposit:
    amount: Decimal
    day: date
    tags: set


class Account(raftplug.Replicated):
    def __init__(self):
        self.deposits = []
        self.by_number = {}  # Shares its values with `deposits`.
        self.reminder = None
        self.cancelled = 0

    @raftplug.replicated
    def deposit(self, number, *, amount):
        self.deposits.append(Deposit(amount, date(2024, 1, number), {"grün", b"\xff"}))
        self.by_number[number] = self.deposits[-1]
        if amount < 0:
            raise ValueError("this call is rolled back")
        if self.reminder is not None:
            self.cancelled += logged.cancel(self.reminder)
        self.reminder = logged.call_later(30 * 86400, self._remind)

    def _remind(self):
        self.reminder = None

    def contents(self):
        is_shared = [self.by_number[each.day.day] is each for each in self.deposits]
        return [self.deposits, is_shared, self.cancelled]
