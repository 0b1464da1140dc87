"""A shop whose reservations expire.  Version 2 numbers the orders, and sums the revenue."""

from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from uuid import UUID

from raftplug import Replicated, hookimpl, logged, replicated


@dataclass
class Product:
    price: Decimal
    stock: int


@dataclass
class Reservation:
    product: str
    count: int
    total: Decimal
    timer: int


@dataclass
class Order:
    id: UUID
    product: str
    count: int
    total: Decimal
    placed: datetime
    number: int = 0


@dataclass
class SoldOut(Exception):
    left: int


class NotFound(Exception):
    pass


class Shop(Replicated):
    version = 2

    def __init__(self):
        self.products = {}
        self.reservations = {}
        self.orders = {}
        self.revenue = Decimal(0)

    def migrate(self, old_version):
        for number, order in enumerate(self.orders.values(), 1):
            order.number = number
            self.revenue += order.total

    def total_revenue(self) -> Decimal:
        return self.revenue

    @replicated
    def supply(self, name: str, price: Decimal, count: int) -> Product:
        product = self.products.setdefault(name, Product(price, 0))
        product.price = price
        product.stock += count
        return product

    @replicated
    def reserve(self, name: str, count: int, seconds: float) -> UUID:
        product = self.product(name)
        if product.stock < count:
            raise SoldOut(product.stock)
        product.stock -= count
        id = logged.uuid4()
        timer = logged.call_later(seconds, self._expire, id)
        self.reservations[id] = Reservation(name, count, product.price * count, timer)
        return id

    def _expire(self, id):
        reservation = self.reservations.pop(id)
        self.products[reservation.product].stock += reservation.count

    @replicated
    def buy(self, id: UUID) -> Order:
        """Turn a reservation into an order.  A repeated call returns the same order."""
        if id not in self.orders:
            if id not in self.reservations:
                raise NotFound(f"reservation {id} is unknown or has expired")
            reserved = self.reservations.pop(id)
            logged.cancel(reserved.timer)
            self.orders[id] = Order(id, reserved.product, reserved.count, reserved.total, logged.now())
            self.orders[id].number = len(self.orders)
            self.revenue += reserved.total
        return self.orders[id]

    @replicated
    def buy_all(self, items: dict[str, int]) -> list[Order]:
        """Place an order for each product, or none: an exception undoes the whole call."""
        return [self.buy(self.reserve(name, count, 1)) for name, count in items.items()]

    def product(self, name: str) -> Product:
        if name not in self.products:
            raise NotFound(f"there is no product {name!r}")
        return self.products[name]

    def list_orders(self, start: int = 0, limit: int = 1000) -> list[Order]:
        return list(self.orders.values())[start : start + limit]


@hookimpl
def raftplug_state_machines():
    return {"shop": Shop}
