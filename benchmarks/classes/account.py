"""The account of indexes.py, as a plugin of raftplug.  It has indexes if the environment variable INDEXED is set."""

from __future__ import annotations

import os
from typing import Any

import raftplug
from raftplug import logged


class Account(raftplug.Replicated):
    def __init__(self) -> None:
        self.balance = 0
        self.email = ""
        self.plan = ""

    @raftplug.replicated
    def open(self, balance: int, email: str, plan: str) -> None:
        self.balance, self.email, self.plan = balance, email, plan

    @raftplug.replicated
    def set_balance(self, balance: int) -> None:
        self.balance = balance

    @raftplug.replicated
    def notify(self, count: int) -> None:
        for number in range(count):
            logged.emit(number)

    def get_balance(self) -> int:
        return self.balance


if os.environ.get("INDEXED"):
    raftplug.indexed("balance", "email", "plan")(Account)


@raftplug.hookimpl
def raftplug_state_machines() -> dict[str, Any]:
    return {"accounts": raftplug.keyed(Account)}
