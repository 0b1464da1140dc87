"""The queue: jobs, kombu's queues and bindings, and tasks that Celery publishes with retries."""

from __future__ import annotations

import re
from typing import ClassVar
from unittest import mock

from celery import Celery
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError
from raftplug_queue import Jobs
from raftplug_queue.celery import broker

from raftplug.errors import QuotaExceeded
from year.workload import DELAYS_S, Workload
from year.world import DAY, HOUR, TIMEOUT_S

BINDINGS = 7
TUBES = 10
ORDERS = Exchange("orders", "direct")


class Queues(Workload):
    machine = "queue"
    quota = 48 << 10
    bounds: ClassVar = {
        "raftplug_queue.machine.routes.MAX_BINDINGS": BINDINGS,
        "raftplug_queue.machine.queue.MAX_TUBES": TUBES,
        "raftplug_queue.machine.queue._SPARE_NAMES": 2,
        "raftplug_queue.machine.holders.MAX_LINKS": 8,
        "raftplug_queue.machine.receipts.MAX_BYTES": 300,  # One sender's.
    }
    outage_errors = (*Workload.outage_errors, OperationalError)
    app = None
    has_published = False
    earlier_publishers = 0

    def connect(self):
        self.close()
        self.world.reach("queue: receipts", self.has_published and self.earlier_publishers)
        self.earlier_publishers += self.has_published
        self.has_published = False
        self.app = Celery(broker="raftplug+redis://unused.invalid", set_as_current=False, fixups=[])
        options = {"url": self.world.cluster.url, "group": "default", "timeout": TIMEOUT_S}
        self.app.conf.broker_transport_options = options
        self.connection = self.app.connection_for_write()
        self.channel = self.connection.default_channel

    def set_up(self):
        Queue("tokens", ORDERS, "paid")(self.channel).declare()  # Its consumer does so once, and no producer does.

    def close(self):
        if self.app:
            self.connection.release()
            self.app.close()
        for key, each in list(broker._brokers.items()):
            if self.world.cluster.url in each.place.urls:
                broker._brokers.pop(key).close()

    def jobs(self, tube):
        return Jobs(self.world.client, tube, timeout=TIMEOUT_S)

    def store(self, client, token, padding=""):
        Jobs(client, "tokens", timeout=TIMEOUT_S).put(f"<{token}>{padding}")

    def collect(self):
        jobs = self.jobs("tokens")
        tokens = []
        while job := jobs.peek():
            tokens.append(re.search(r"<(t\d+)>", job.body.decode())[1])
            jobs.delete(job.id)
        return tokens

    def publish(self, token):
        self.connection.Producer().publish(f"<{token}>", exchange="orders", routing_key="paid")
        self.has_published = True

    def send_task(self, token):
        policy = {"max_retries": self.random.choice((1, None, None)), "interval_start": 0.2, "interval_max": 0.2}
        route = {"queue": Queue("tokens", no_declare=True), "connection": self.connection}
        with mock.patch("kombu.utils.functional.sleep", self.world.cluster.sleep):
            self.app.send_task("charge", [f"<{token}>"], retry_policy=policy, ignore_result=True, **route)

    def do_task_outage(self):
        self.write_through_outage(self.send_task)
        self.channel = self.connection.default_channel

    def do_bindings(self):
        """Declare more durable queues than fit, and delete them again."""
        queues = [Queue(self.world.new_name())(self.channel) for _ in range(BINDINGS)]
        declared = self.until_refused(queues, Queue.declare, "queue: bindings")
        self.world.write(self.publish)
        for queue in declared:
            queue.delete()

    def do_tubes(self):
        tubes = [self.jobs(self.world.new_name()) for _ in range(TUBES + 1)]
        for tube in self.until_refused(tubes, lambda tube: tube.put("job"), "queue: tubes"):
            assert tube.purge() == 1, "a stored job must be kept, but a tube has lost its only one"

    def until_refused(self, items, create, bound):
        """Return the items that were created."""
        for count, item in enumerate(items):
            try:
                create(item)
            except QuotaExceeded:
                assert count, f"deleted data must free its quota, but the limit '{bound}' refused the first item"
                self.world.reach(bound)
                return items[:count]
        return items

    def do_expiring_queue(self):
        if len(self.world.deadlines) < 2:
            name = self.world.new_name()
            ttl = self.random.choice((HOUR, 10 * DAY))
            Queue(name, ORDERS, name, expires=ttl)(self.channel).declare()
            self.world.expect("x-expires", ttl, lambda: all(row[0] != name for row in self.channel.list_bindings()))

    def set_deadline(self):
        tube = self.world.new_name()
        delay = self.random.choice(DELAYS_S)
        id = self.jobs(tube).put("reminder", delay=delay)
        self.world.expect("a delayed job", delay, lambda: self.jobs(tube).stats().ready and self.jobs(tube).delete(id))

    def do_dying_workers(self):
        """Their jobs return, and their leases and temporary queues leave nothing behind."""
        for _ in range(2):
            self.world.write(self.write)
            with self.world.new_client() as worker:
                Jobs(worker, "tokens", ttl=10).reserve(TIMEOUT_S)
            Queue(self.world.new_name(), exclusive=True)(self.channel).declare()
        self.connect()
        self.world.sleep(11)
