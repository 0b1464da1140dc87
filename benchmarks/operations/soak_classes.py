"""The replicated classes of soak.py.  Their objects refer to each other, so only the garbage collector frees them."""

from __future__ import annotations

from dataclasses import dataclass, field

import raftplug


@dataclass(eq=False)
class Line:
    order: Order
    text: str


@dataclass(eq=False)
class Order:
    lines: list[Line] = field(default_factory=list)


def new_order(line_bytes: int) -> Order:
    """Return an order of five lines, which refer back to it."""
    order = Order()
    order.lines += [Line(order, str(number) * line_bytes) for number in range(5)]
    return order


class Shop(raftplug.Replicated):
    """Holds orders, each of which replaces an earlier one."""

    def __init__(self) -> None:
        self.orders: dict[int, Order] = {}

    @raftplug.replicated
    def place(self, id: int) -> None:
        self.orders[id] = new_order(20_000)


class Cart(raftplug.Replicated):
    """A keyed object, which becomes garbage whenever it leaves the cache."""

    def __init__(self) -> None:
        self.order = Order()

    @raftplug.replicated
    def fill(self) -> None:
        self.order = new_order(1_000)

    def count(self) -> int:
        return len(self.order.lines)


Carts = raftplug.keyed(Cart)
