"""Version 2 of the accounts in billing.py, whose `migrate` turns each number of units into a dataclass."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import raftplug
from classes.billing import Billing


@dataclass
class Meter:
    units: int = 0


class Account(Billing):
    version = 2
    migrate_keeps = ("api_key", "plan")

    def __init__(self) -> None:
        super().__init__()
        self.usage: dict[str, Meter] = {}

    def migrate(self, old_version: int) -> None:
        old_usage: dict[str, Any] = self.usage
        self.usage = {meter: Meter(units) for meter, units in old_usage.items()}

    def _add(self, meter: str, units: int) -> None:
        self.usage.setdefault(meter, Meter()).units += units

    def _units(self, meter: str) -> int:
        return self.usage[meter].units


@raftplug.hookimpl
def raftplug_state_machines() -> dict[str, Any]:
    return {"accounts": raftplug.keyed(Account)}
