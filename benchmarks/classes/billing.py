"""The accounts of months_end.py, as a plugin of raftplug.  billing_meters.py has their next version."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

import raftplug
from raftplug import logged


@raftplug.indexed("plan", "api_key")
class Billing(raftplug.Replicated):
    """What both versions share.  They differ in how they store the usage."""

    def __init__(self) -> None:
        self.plan = ""
        self.api_key = ""
        self.period = 0
        self.charges: list[int] = []

    @raftplug.replicated
    def open(self, plan: str, api_key: str) -> None:
        self.plan = plan
        self.api_key = api_key
        for meter in ("requests", "storage", "seats"):
            self._add(meter, 0)

    @raftplug.replicated
    def close_at(self, end: datetime) -> None:
        logged.call_at(end, self._close, end)

    @raftplug.replicated
    def charge(self, id: int) -> float:
        """Book a charge, whose id is also its number of units.  Return its time."""
        self.charges.append(id)
        self._add("requests", id)
        return logged.time()

    def balance(self) -> dict[str, Any]:
        return {"period": self.period, "charges": [*self.charges], "units": self._units("requests")}

    def _close(self, end: datetime) -> None:
        logged.emit(self.balance(), lane="invoices")
        self._add("requests", -self._units("requests"))
        self.period += 1
        self.charges = []
        self.close_at(end + timedelta(days=30))

    def _add(self, meter: str, units: int) -> None:
        raise NotImplementedError

    def _units(self, meter: str) -> int:
        raise NotImplementedError


class Account(Billing):
    def __init__(self) -> None:
        super().__init__()
        self.usage: dict[str, int] = {}

    def _add(self, meter: str, units: int) -> None:
        self.usage[meter] = self.usage.get(meter, 0) + units

    def _units(self, meter: str) -> int:
        return self.usage[meter]


@raftplug.hookimpl
def raftplug_state_machines() -> dict[str, Any]:
    return {"accounts": raftplug.keyed(Account)}
