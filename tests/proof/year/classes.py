"""A `Replicated` class, as a single object and with keys: timers, idempotency keys and the outbox."""

from __future__ import annotations

import contextlib
import enum
from typing import ClassVar

import raftplug
from raftplug import logged
from raftplug.errors import QuotaExceeded, RaftplugError, TransitionFailed
from year.workload import DELAYS_S, Workload
from year.world import DAY, TIMEOUT_S

FAILING_TIMERS = 6


class Receipt(enum.Enum):
    PAID = 1


class Shop(raftplug.Replicated):
    def __init__(self):
        self.tokens = []
        self.reminded = []

    @raftplug.replicated
    def add(self, token):
        self.tokens.append(token)

    @raftplug.replicated
    def pay(self, token) -> Receipt:
        self.tokens.append(token)
        return Receipt.PAID

    @raftplug.replicated
    def take(self):
        tokens = [each.strip() for each in self.tokens]
        self.tokens = []
        return tokens

    @raftplug.replicated
    def mail(self, token):
        logged.emit(token)

    @raftplug.replicated
    def remind(self, delay, name):
        logged.call_later(delay, self._remind, name)

    def _remind(self, name):
        self.reminded.append(name)

    def reminders(self):
        return self.reminded

    @raftplug.replicated
    def hold(self, orders):
        for order in orders:
            logged.call_later(1, self._release, order)

    def _release(self, order):
        raise LookupError("it is paid already")


class EarlierShop(raftplug.Replicated):
    """The class of a caller that was not deployed yet, and knows no `Receipt`."""

    @raftplug.replicated
    def pay(self, token):
        pass


class Single(Workload):
    machine = Shop
    quota = 8 << 10
    size_errors = (*Workload.size_errors, TransitionFailed)

    def proxy(self, client, cls=Shop):
        return raftplug.proxy(cls, client, timeout=TIMEOUT_S)

    def connect(self):
        self.shop = self.proxy(self.world.client)
        self.outbox = self.open_outbox()

    def open_outbox(self):
        return raftplug.outbox(self.shop)

    def store(self, client, token, padding=""):
        self.proxy(client).add(token + padding)

    def collect(self):
        reminders = self.shop.reminders()
        assert len(set(reminders)) == len(reminders), f"a timer must fire once, but the reminders are {reminders}"
        return self.shop.take()

    def set_deadline(self):
        name = self.world.new_name()
        delay = self.random.choice(DELAYS_S)
        self.shop.remind(delay, name)
        self.world.expect("a timer", delay, lambda: name in self.shop.reminders())

    def do_failing_timers(self):
        self.shop.hold([f"{self.world.new_name():_<600}" for _ in range(FAILING_TIMERS)])
        self.world.sleep(2)
        failed = self.outbox.failed_timers()
        assert len(failed) == FAILING_TIMERS, f"every failed timer must be kept, but only {len(failed)} are"
        self.world.reach(f"failed timers of {type(self).__name__}")
        assert self.outbox.discard_failed_timers() == FAILING_TIMERS  # They count against the quota.

    def do_idempotent_outage(self):
        """Another process repeats a call, whatever became of it."""
        token = self.world.effects.new()
        with self.world.outage(), contextlib.suppress(*self.outage_errors):
            raftplug.idempotent(self.shop, token, ttl=10 * DAY).add(token)
        with self.world.new_client() as other:
            raftplug.idempotent(self.proxy(other), token, ttl=10 * DAY).add(token)

    def do_idempotency_keys(self):
        """They fill the quota, and free it when they expire."""
        world = self.world

        def add(token):
            raftplug.idempotent(self.shop, f"{token:é<1000}", ttl=60).add(token)

        world.write(add)
        world.reach("outcomes of idempotency keys", not all(world.write(add, QuotaExceeded) for _ in range(20)))
        world.sleep(75)

    def do_mail(self):
        world = self.world
        world.write(self.shop.mail)
        while world.write(lambda token: self.shop.mail(token + " " * 1000), QuotaExceeded):
            pass
        world.reach("unacknowledged messages")
        tokens = []
        while message := self.outbox.receive(timeout=0):
            tokens.append(message.body.strip())
            self.outbox.ack(message)
        world.effects.compare(tokens)

    def do_unreadable_result(self):
        self.world.write(self.proxy(self.world.client, EarlierShop).pay, RaftplugError)


class Keyed(Single):
    options: ClassVar = {"cache_objects": 2}
    bounds: ClassVar = {"raftplug.classes.timer_budget.OBJECT_BYTES": 1500}

    @staticmethod
    def machine():
        return raftplug.keyed(Shop)

    def proxy(self, client, cls=Shop):
        return raftplug.objects(cls, client, TIMEOUT_S)["main"]

    def open_outbox(self):
        return raftplug.outbox(raftplug.objects(Shop, self.world.client, TIMEOUT_S))

    def do_objects(self):
        shops = raftplug.objects(Shop, self.world.client, TIMEOUT_S)
        keys = [f"{self.world.new_name():_<200}" for _ in range(4)]
        for key in keys:
            self.world.write(shops[key].add)
            shops[key].remind(400 * DAY, "never")
        self.world.reach("objects in memory")
        self.world.effects.compare([token for key in keys for token in shops[key].take()])
        for key in keys:
            shops.delete(key)
