"""The keyed class of glue.py."""

from __future__ import annotations

from typing import Any

import raftplug


class Customer(raftplug.Replicated):
    def __init__(self) -> None:
        self.cents = 0
        self.plan = ""
        self.usage: dict[str, int] = {}

    @raftplug.replicated
    def open(self, cents: int, plan: str, usage: dict[str, int], name: str) -> None:
        raftplug.logged.claim(name)
        self.cents, self.plan, self.usage = cents, plan, usage

    @raftplug.replicated
    def add(self, cents: int) -> int:
        self.cents += cents
        return self.cents

    @raftplug.replicated
    def send(self, count: int) -> None:
        for number in range(count):
            raftplug.logged.emit({"line": number}, lane="ledger")

    def balance(self) -> int:
        return self.cents


@raftplug.hookimpl
def raftplug_state_machines() -> dict[str, Any]:
    return {"customers": raftplug.keyed(Customer)}
