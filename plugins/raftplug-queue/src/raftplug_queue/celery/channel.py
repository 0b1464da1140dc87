"""`Channel`: maps kombu's queues, exchanges and messages to the state machine's tubes, bindings and jobs."""

from __future__ import annotations

import logging
import os
import sys
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import ChannelError
from kombu.transport import base, virtual
from kombu.utils import json

from raftplug.errors import ClusterError, InvalidArgument
from raftplug.facade import is_interrupt
from raftplug.outcomes import may_take_effect
from raftplug_queue import calls
from raftplug_queue.celery import parts, publishing
from raftplug_queue.celery.broker import Broker, broker_of
from raftplug_queue.celery.declarations import Declaration, Declarations
from raftplug_queue.celery.feed import Delivery, Feed, Start
from raftplug_queue.celery.options import Options, warn_once
from raftplug_queue.jobs import Jobs
from raftplug_queue.machine.requests import MAX_U32, SECOND

_logger = logging.getLogger("raftplug.queue")
_COUNTS: Final = {"messages_ready": "ready", "messages_unacknowledged": "reserved", "consumers": "consumers"}
_DEAD_LETTERS: Final = "x-dead-letter-exchange"
_BACKLOG: Final = 10_000  # The length limit of a temporary queue with a message TTL, such as an event monitor's.
_DIRECT_SUFFIX: Final = ".dq2"  # Ends the name of the durable queue that `worker_direct` declares for each worker name.
_DIRECT_EXPIRY_US: Final = 7 * 86_400 * SECOND
TASK_QUEUES: Final[set[str]] = set()
"""The `auto_delete` queues to which this process has sent Celery tasks.  Those tasks must outlive the process."""


class Declared(NamedTuple):
    """The options from a queue's declaration that this transport uses."""

    is_temporary: bool = False
    auto_delete: bool = False
    limit: int = 0
    ttl_us: int = 0
    keeps_rejected: bool = False

    @property
    def cached_us(self) -> int:
        """How long the client caches the declaration of a queue with `x-expires`, in microseconds.

        A cached declaration does not restart the queue's expiry timer, so the expiry is extended by this much.
        """
        return min(self.ttl_us // 10, SECOND)


class _Consumer(NamedTuple):
    queue: str
    tube: str
    no_ack: bool
    callback: Callable[[Any], object]


class Channel(virtual.Channel):  # type: ignore[misc]  # kombu ships no types.
    """A kombu channel for the raftplug transport.

    Routing and unacknowledged messages are handled by the state machine.  The base class stores the exchange types.
    """

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self._transport = connection
        self._declared: dict[str, Declared] = connection.declared
        self._kept_if_rejected: set[str] = set()  # The tags of unsettled messages from queues with `keeps_rejected`.
        self.declarations: Declarations = connection.declarations
        self._consuming: dict[str, _Consumer] = {}
        self._feed: Feed | None = None
        self._prefetch = 0
        # Whether the last `basic_get` found no message.  If so, the next one first checks for a message with a read,
        # which unlike a `reserve` needs no commit.
        self._was_empty = True
        self._options: Options = connection.options
        self._calls: deque[Callable[[], None]] = deque()
        self.before_pump: Callable[[], None] | None = None  # Can queue requests, which then share `pump`'s commit.

    @property
    def _broker(self) -> Broker:
        return broker_of(self._options.place)

    @property
    def feed(self) -> Feed | None:
        """The `Feed` that prefetches and acknowledges this channel's messages, or None before the first consume or get.

        Also None if the feed was inherited through a fork, since a child must not use its parent's feed.
        """
        return self._feed if self._feed is not None and self._feed.pid == os.getpid() else None

    def _open_feed(self) -> Feed:
        feed = self.feed
        if feed is None or (feed.lease.has_ended() and not self._consuming):
            broker = self._broker
            feed = self._feed = Feed(broker.client, broker.lease(), self._transport.bell().ring)
            feed.prefetch, feed.is_ordered = self._prefetch, self._options.order != "round_robin"
            self._broker.feeds.add(feed)
        return feed

    # -- queues and bindings ---------------------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def _tube(self, queue: str) -> str:
        """Return the name of the tube that stores a queue.

        Celery sends commands to a worker through a pidbox queue, which is named after the worker.  Such a queue gets a
        separate tube in each process, so that workers with the same name all receive every command.
        """
        is_private = queue.endswith(".pidbox") and ".reply." not in queue and self._declared_as(queue).is_temporary
        return self._options.names + queue + (f".{self._broker.token}" if is_private else "")

    def _declared_as(self, queue: str) -> Declared:
        return self._declared.get(queue, Declared())

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Declare a queue, and return its name and its numbers of ready messages and consumers.

        With `passive`, only look up the queue, and raise ChannelError if it does not exist.
        """
        queue = queue or f"amq.gen-{uuid4()}"
        if not passive:
            auto_delete, arguments = bool(options.get("auto_delete")), options.get("arguments") or {}
            is_transient = bool(options.get("exclusive")) or (auto_delete and not options.get("durable"))
            is_temporary = is_transient and queue not in TASK_QUEUES
            if not is_temporary and (ignored := arguments.keys() - {"x-max-priority", "x-expires"}):
                warn_once("queue arguments", ", ".join(sorted(ignored)))
            limit = _BACKLOG if is_temporary and "x-message-ttl" in arguments else 0
            ttl_us = 0 if limit else min(1000 * int(arguments.get("x-expires") or 0), MAX_U32 * SECOND)
            self._declared[queue] = Declared(is_temporary, auto_delete, limit, ttl_us, _DEAD_LETTERS in arguments)
            if not auto_delete:  # kombu never caches the declaration of an auto_delete queue.
                self.declarations.note(queue, self._declared[queue].cached_us / SECOND if ttl_us else None)
            return queue_declare_ok_t(queue, *self._bind(queue, "", queue))
        if (tube := self._stats(queue)) is None:
            raise ChannelError(f"NOT_FOUND - no queue {queue!r}", (50, 10), "Channel.queue_declare", "404")
        return queue_declare_ok_t(queue, tube["ready"], tube.get("consumers", 0))

    def _stats(self, queue: str) -> Any:
        self._flush()
        return self._broker.read({"op": "tube", "tube": self._tube(queue)})

    def counts(self, queue: str) -> dict[str, int]:
        """Return a queue's message and consumer counts, under the names that Flower shows."""
        tube = self._stats(queue) or {}
        found = {name: tube.get(own, 0) for name, own in _COUNTS.items()}
        return {"messages": found["messages_ready"], **found}

    def _size(self, queue: str) -> int:
        return self.counts(queue)["messages"]

    def _has_queue(self, queue: str, **options: Any) -> bool:
        return self._stats(queue) is not None

    def _kind(self, exchange: str) -> str:
        return str(self.state.exchanges.get(exchange, {}).get("type", "direct"))

    def _binding(self, queue: str, exchange: str, routing_key: str) -> dict[str, Any]:
        tube = self._tube(queue)
        if not exchange:
            return {"tube": tube, "exchange": "", "kind": "direct", "pattern": tube}
        route = {"exchange": self._options.names + exchange, "pattern": routing_key or ""}
        return {"tube": tube, "kind": self._kind(exchange), **route}

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", *_: Any, **options: Any) -> Any:
        ready, _consumers = self._bind(queue, exchange, routing_key)
        self.declarations.bindings(queue).add((exchange, routing_key))
        return ready

    def _bind(self, queue: str, exchange: str, routing_key: str) -> tuple[int, int]:
        """Bind a queue to an exchange, and return the queue's numbers of ready messages and of consumers.

        If the binding already exists unchanged, no commit is needed.
        """
        broker, declared = self._broker, self._declared_as(queue)
        fields, more = self._binding(queue, exchange, routing_key), {}
        # A temporary queue is tied to this process's lease, and is deleted with its messages when no lease holds it.
        # A durable queue with auto_delete is treated the same way if it is a broadcast (fanout) queue, or is bound only
        # to the default exchange, as a result queue is.  Other auto_delete queues, such as one for the tasks of a
        # particular worker, keep their tasks after the lease ends.  So does a queue that this process sends tasks to.
        is_for_listeners = (fields["kind"] == "fanout" or not exchange) and queue not in TASK_QUEUES
        if declared.is_temporary or (declared.auto_delete and is_for_listeners):
            fields["lease"], more = broker.lease().id, {"limit": declared.limit}
        elif declared.auto_delete:
            fields |= {"lease": broker.lease().id, "keeps_jobs": True}
        more["ttl"] = declared.ttl_us
        is_same, ready, consumers = broker.read({"op": "declared", **fields})
        if "lease" not in fields and (expiry := self._expiry(queue)):
            more |= expiry
        elif is_same:
            return ready, consumers
        return broker.propose({"op": "bind", **fields, **more}), consumers

    def _expiry(self, queue: str) -> dict[str, int]:
        """Return the `bind` fields that make a durable queue expire, or an empty dict if it should not."""
        declared = self._declared_as(queue)
        if declared.ttl_us:
            return {"ttl": min(declared.ttl_us + declared.cached_us, MAX_U32 * SECOND)}
        # Celery's `worker_direct` setting declares one such queue per worker name, and never deletes it.  Worker names
        # come and go, so let the queue expire once it is empty and unused.
        if queue.endswith(_DIRECT_SUFFIX):
            return {"ttl": _DIRECT_EXPIRY_US, "if_empty": True}
        return {}

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", *_: Any, **options: Any) -> None:
        self.declarations.bindings(queue).discard((exchange, routing_key))
        self._broker.propose({"op": "unbind", **self._binding(queue, exchange, routing_key)})

    def _bindings(self, exchange: str | None) -> list[tuple[str, str, str]]:
        """Return (queue, exchange, routing key) for each binding of an exchange.  None selects all named exchanges."""
        names = self._options.names
        rows = self._broker.read({"op": "bindings", "exchange": exchange and names + exchange})
        return [(row[0][len(names) :], row[1][len(names) :], row[3]) for row in rows if row[0].startswith(names)]

    def list_bindings(self) -> Iterator[tuple[str, str, str]]:
        return iter(self._bindings(None))

    def get_table(self, exchange: str) -> list[tuple[str, Any, str]]:
        kind = self.typeof(exchange)
        return [kind.prepare_bind(queue, exchange, key, None) for queue, _, key in self._bindings(exchange)]

    def _jobs(self, queue: str) -> Jobs:
        return Jobs(self._broker.client, self._tube(queue), timeout=self._broker.timeout)

    def queue_purge(self, queue: str, **options: Any) -> int:
        self._flush()
        return self._jobs(queue).purge()

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any) -> int:
        """Delete a queue's bindings and unreserved messages, and return the number of deleted messages.

        Do nothing if `if_empty` is set and messages are queued, or if `if_unused` is set and the queue is in use.
        """
        stats = self._jobs(queue).stats()
        if (if_empty and (stats.ready or stats.delayed or stats.buried)) or (
            if_unused and (stats.waiting or stats.reserved or stats.consumers)
        ):
            return 0
        self.declarations.forget(queue)
        self._broker.propose({"op": "unbind_all", "tube": self._tube(queue)})
        with may_take_effect("the queue's bindings were deleted"):
            count = self.queue_purge(queue)
            declared = self._declared_as(queue)
            # Declaring such a queue pinned its tube, which keeps the tube in existence for as long as this process's
            # lease.  Remove the pin.
            if declared.is_temporary or declared.auto_delete:
                self._broker.propose({"op": "pin", "lease": self._broker.lease().id, "drop": [self._tube(queue)]})
        self._declared.pop(queue, None)
        return count

    def after_reply_message_received(self, queue: str) -> None:
        self._let_go(queue)

    def _let_go(self, queue: str) -> None:
        """Give up this process's claim (pin) on a temporary queue.

        The queue is then deleted, unless another process has declared it too.
        """
        tube = self._tube(queue)
        if (feed := self.feed) and self._declared.pop(queue, None):
            self.declarations.forget(queue)
            feed.post({"op": "pin", "drop": [tube]})
            self._flush()

    # -- publishing ------------------------------------------------------------------------------------------------

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any) -> None:
        """Publish a message.  If it reaches no queue, repeat the declarations that kombu's cache skipped, and retry."""
        route = exchange or "", routing_key or "", self._kind(exchange)
        skipped = options.get("skipped") or self.declarations.take_skipped()
        redeclare = partial(self._redeclare, skipped) if skipped else None
        try:
            publishing.publish(self._broker, self._options, message, *route, redeclare)
        except InvalidArgument:  # The queue may have expired, or been deleted: the next message declares it again.
            self._transport.client.declared_entities.clear()
            raise

    def _redeclare(self, skipped: list[Declaration]) -> None:
        for declaration in skipped:
            for exchange, routing_key in list(declaration.bindings):
                self._bind(declaration.queue, exchange, routing_key)

    def create_publish_batch(self, max_size: int) -> publishing.Batch:
        """Return the object that `Producer.batch` publishes through."""
        return publishing.Batch(self, max_size)

    # -- consuming -------------------------------------------------------------------------------------------------

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._prefetch = prefetch_count
        if feed := self.feed:
            feed.prefetch = prefetch_count

    def basic_consume(self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **options: Any) -> None:
        """Start a consumer, which passes a queue's messages to `callback`."""
        feed = self._open_feed()
        self._consuming[consumer_tag] = _Consumer(queue, self._tube(queue), no_ack, callback)
        feed.watch(self._tubes())
        # Tell the cluster about the consumer now, rather than when it first waits for a message.  The consumer is then
        # counted in the queue's statistics, and keeps the queue from expiring.
        self._flush()

    def basic_cancel(self, consumer_tag: str) -> None:
        consumer = self._consuming.pop(consumer_tag, None)
        if consumer and (feed := self.feed):
            feed.watch(self._tubes())
            if self._declared_as(consumer.queue).limit and consumer.tube not in self._tubes():
                self._let_go(consumer.queue)
            feed.pump()

    def has_consumers(self) -> bool:
        """Return whether the channel has any consumer, so that a message can still arrive."""
        return bool(self._consuming)

    def _tubes(self) -> list[str]:
        tubes = list(dict.fromkeys(each.tube for each in list(self._consuming.values())))
        return sorted(tubes) if self._options.order == "sorted" else tubes

    def start_of(self, message: Any, once: bool) -> Start | None:
        """Return the `start` request to commit before a message's task runs, or None if none is needed.

        The request records in the queue that the task has begun.  It is needed to count the attempt if the job has an
        attempt limit, and with `once`, which means that the task must never be delivered again.
        """
        _, ticket, id = map(int, message.delivery_tag.split("."))
        feed, is_needed = self.feed, message.must_start or once
        return Start(feed, ticket, id, once) if feed and is_needed else None

    def call_soon(self, call: Callable[[], None]) -> None:
        """Schedule a call in the consuming thread.  Thread-safe."""
        self._calls.append(call)
        self._transport.bell().ring()

    def pump(self) -> None:
        """Send pending acknowledgements and request more messages.  Raises a connection error if the lease ended."""
        if feed := self.feed:
            if self.before_pump is not None:
                self.before_pump()
            feed.is_wanted = True
            feed.pump()
            if self._consuming:
                feed.check()

    def deliver(self) -> bool:
        """Pass one prefetched message to its consumer.  Return False if there is none."""
        while self._calls:
            self._calls.popleft()()
        feed = self.feed
        if feed is None or not feed.arrived:
            return False
        feed.catch_up()
        feed.check()
        # Another thread may cancel the consumer at any point.
        job = feed.take()
        if job is None:
            return False
        consumer = next((each for each in list(self._consuming.values()) if each.tube == job.tube), None)
        if consumer is None:
            feed.settle(job.ticket, job.id, "release", unused=True)
            feed.pump()
        elif message := self._message(feed, job, consumer.no_ack):
            consumer.callback(message)
        return True

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> Any:
        feed = self._open_feed()
        self._flush()
        tubes = [self._tube(queue)]
        if self._was_empty and not self._broker.read({"op": "is_ready", "tubes": tubes}):
            return None
        while True:
            ticket = next(feed.lease.tickets)
            try:
                holder = {"lease": feed.lease.id, "ticket": ticket}
                jobs = self._broker.propose({"op": "reserve", **holder, "tubes": tubes, "untimed": True})
            except BaseException:
                calls.insist(self._broker.client, calls.cancel(feed.lease.id, [ticket]))
                raise
            self._was_empty = jobs == []
            if self._was_empty:
                return None
            if jobs:
                feed.hold(job := Delivery(ticket, *jobs[0]))
                if message := self._message(feed, job, no_ack):
                    return message

    def _message(self, feed: Feed, job: Delivery, no_ack: bool) -> Any:
        """Convert a reserved job into a kombu message.  With `no_ack`, also acknowledge it.

        Return None if the job is not a valid message, in which case it is buried, or if this worker has lost the job.
        """
        envelope, _, body = job.body.partition(b"\n")
        tag = f"{feed.lease.id}.{job.ticket}.{job.id}"
        try:
            payload = {**json.loads(envelope), "body": body}
            payload["properties"]["delivery_tag"] = tag
            payload["properties"]["delivery_info"]["redelivered"] = job.attempt > 1
            if key := payload["properties"].pop(publishing.PARTS, None):
                payload["body"] = parts.read(self._broker, key)
                if payload["body"] is None:
                    raise ValueError("its parts are gone")
            message = self.Message(payload, channel=self)
        except BaseException as error:
            if isinstance(error, ClusterError) or not isinstance(error, Exception) or is_interrupt(error):
                self._settle(tag, "release", unused=True)  # The job is not at fault.
                raise
            # Other clients can put anything into the tube.
            _logger.error("job %d of %r is not a kombu message, and is buried: %.200r", job.id, job.tube, error)
            self._settle(tag, "bury")
            return None
        message.must_start = job.must_start
        if no_ack:
            self.basic_ack(tag)
        elif job.must_start and not ("task" in message.headers and "celery.worker.consumer" in sys.modules):
            (start := Start(feed, job.ticket, job.id, False)).send(at_once=True).result()
            if not start.may_run():
                return None
        if not no_ack and self._declared_as(job.tube.removeprefix(self._options.names)).keeps_rejected:
            self._kept_if_rejected.add(tag)
        return message

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        if multiple:
            raise NotImplementedError("raftplug acknowledges one message at a time: multiple=True is not supported")
        self._settle(delivery_tag, "delete")

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        # Nothing is routed to a dead-letter exchange.  A program that declares one counts on keeping the message.
        discard = "bury" if delivery_tag in self._kept_if_rejected else "delete"
        self._settle(delivery_tag, "release" if requeue else discard)

    def _settle(self, tag: str, op: str, **fields: Any) -> None:
        """Delete, release or bury (`op`) the job of the message with this delivery tag, without waiting."""
        self._kept_if_rejected.discard(tag)
        if feed := self.feed:
            lease, ticket, id = map(int, tag.split("."))
            feed.settle(ticket, id, op, lease=lease, **fields)
            # `pump` sends the queued request.  If a consumer runs in Celery's event loop (`hub`), the loop itself calls
            # `pump` before it sleeps.
            if not (self._consuming and self._transport.hub):
                feed.pump()

    def basic_recover(self, requeue: bool = False) -> None:
        self._kept_if_rejected.clear()
        if feed := self.feed:
            feed.requeue()
            feed.pump()

    def _flush(self) -> None:
        if feed := self.feed:
            feed.flush(self._broker.timeout)

    def close(self) -> None:
        """Cancel the channel's consumers, return its unacknowledged messages to their queues, and close it."""
        had_consumers = self.has_consumers()
        if not self.closed and (feed := self.feed):
            feed.watch([])
            for tag in list(self._consuming):
                self.basic_cancel(tag)
            feed.close(self._broker.timeout)
        super().close()
        if had_consumers:
            self._transport.bell().ring()  # Wake any thread that is waiting for the closed consumers' messages.
