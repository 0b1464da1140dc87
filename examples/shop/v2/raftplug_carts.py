"""A cart for each customer.  Version 2 also counts the units in each cart."""

from raftplug import Replicated, hookimpl, indexed, keyed, logged, replicated

KEPT_DAYS = 30


class EmptyCart(Exception):
    pass


@indexed("products")
class Cart(Replicated):
    version = 2

    def __init__(self):
        self.items = {}
        self.timer = None
        self.units = 0

    def migrate(self, old_version):
        self.units = sum(self.items.values())

    def size(self) -> int:
        return self.units

    @replicated
    def add(self, product: str, count: int) -> dict[str, int]:
        self.items[product] = self.items.get(product, 0) + count
        self.units += count
        logged.cancel(self.timer)
        self.timer = logged.call_later(KEPT_DAYS * 86400, self._clear)
        return self.items

    @replicated
    def checkout(self) -> str:
        """Send the items to the order worker through the outbox.  Return the id that the confirmation will carry."""
        if not self.items:
            raise EmptyCart(f"the cart of {logged.key()} is empty")
        id = logged.emit(self.items, lane="orders")  # A customer's checkouts are handled in order.
        self._clear()
        return id

    @replicated
    def share(self, name: str) -> None:
        """Let others see this cart under a name that no other cart has."""
        logged.claim(f"share:{name}")

    def _clear(self):
        logged.cancel(self.timer)
        self.items = {}
        self.units = 0

    @property
    def products(self) -> list[str]:
        return list(self.items)

    def contents(self) -> dict[str, int]:
        return self.items


@hookimpl
def raftplug_state_machines():
    return {"carts": keyed(Cart)}
