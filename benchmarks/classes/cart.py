"""The cart of per_key.py, as a plugin of raftplug."""

from __future__ import annotations

from typing import Any

import raftplug


class Cart(raftplug.Replicated):
    def __init__(self) -> None:
        self.items: dict[str, int] = {}

    @raftplug.replicated
    def add(self, name: str) -> int:
        self.items[name] = self.items.get(name, 0) + 1
        return self.items[name]

    def count(self, name: str) -> int:
        return self.items.get(name, 0)


@raftplug.hookimpl
def raftplug_state_machines() -> dict[str, Any]:
    return {"carts": raftplug.keyed(Cart)}
