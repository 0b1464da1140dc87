"""`Channel`: kombu's queues, exchanges and messages as tubes, bindings and jobs.

A job's body is the message's envelope as one line of JSON, followed by the message's body.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from typing import Any, Final, NamedTuple
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import ChannelError
from kombu.transport import base, virtual
from kombu.utils import json

from raftplug.errors import InvalidArgument
from raftplug_queue import calls
from raftplug_queue.celery.broker import Broker, broker_of
from raftplug_queue.celery.feed import Delivery, Feed
from raftplug_queue.jobs import Jobs
from raftplug_queue.machine.requests import MAX_U32

_logger = logging.getLogger("raftplug.queue")
_TRANSIENT: Final = 1  # A delivery mode.
_BACKLOG: Final = 10_000  # Of a temporary queue with a message TTL, such as that of an event monitor.


class Declared(NamedTuple):
    """The options of a queue that matter here."""

    is_temporary: bool = False
    auto_delete: bool = False
    limit: int = 0


class _Consumer(NamedTuple):
    queue: str
    no_ack: bool
    callback: Callable[[Any], object]


class Channel(virtual.Channel):  # type: ignore[misc]  # kombu ships no types.
    """Routing and unacknowledged messages are in the state machine; the base class keeps the types of exchanges."""

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self._transport = connection
        self._declared: dict[str, Declared] = connection.declared
        self._consuming: dict[str, _Consumer] = {}
        self._feed: Feed | None = None
        self._prefetch = 0

    @property
    def _broker(self) -> Broker:
        return broker_of(self._transport.options)

    @property
    def feed(self) -> Feed | None:
        """Exists once the channel has consumed.  A forked child must leave that of its parent alone."""
        return self._feed if self._feed is not None and self._feed.pid == os.getpid() else None

    def _open_feed(self) -> Feed:
        feed = self.feed
        if feed is None or (feed.lease.has_ended() and not self._consuming):
            feed = self._feed = Feed(self._broker.client, self._broker.lease(), self._transport.bell().ring)
            feed.prefetch = self._prefetch
            self._broker.feeds.add(feed)
        return feed

    # -- queues and bindings ---------------------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        queue = queue or f"amq.gen-{uuid4()}"
        if not passive:
            auto_delete = bool(options.get("auto_delete"))
            is_temporary = bool(options.get("exclusive")) or (auto_delete and not options.get("durable"))
            limit = _BACKLOG if is_temporary and "x-message-ttl" in (options.get("arguments") or ()) else 0
            self._declared[queue] = Declared(is_temporary, auto_delete, limit)
            return queue_declare_ok_t(queue, self.queue_bind(queue, "", queue), 0)
        self._flush()
        tube = self._broker.read({"op": "tube", "tube": queue})
        if tube is None:
            raise ChannelError(f"NOT_FOUND - no queue {queue!r}", (50, 10), "Channel.queue_declare", "404")
        return queue_declare_ok_t(queue, tube["ready"], 0)

    def _kind(self, exchange: str) -> str:
        return str(self.state.exchanges.get(exchange, {}).get("type", "direct"))

    def _binding(self, queue: str, exchange: str, routing_key: str) -> dict[str, Any]:
        return {"tube": queue, "exchange": exchange or "", "kind": self._kind(exchange), "pattern": routing_key or ""}

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", *_: Any, **options: Any) -> Any:
        declared = self._declared.get(queue, Declared())
        request = {"op": "bind", **self._binding(queue, exchange, routing_key)}
        # Durable with auto_delete: broadcast and result queues are temporary, but a worker's direct queue keeps tasks.
        if declared.is_temporary or (declared.auto_delete and (request["kind"] == "fanout" or not exchange)):
            request.update(lease=self._broker.lease().id, limit=declared.limit)
        return self._broker.propose(request)

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", *_: Any, **options: Any) -> None:
        self._broker.propose({"op": "unbind", **self._binding(queue, exchange, routing_key)})

    def queue_purge(self, queue: str, **options: Any) -> int:
        self._flush()
        return Jobs(self._broker.client, queue, timeout=self._broker.timeout).purge()

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any) -> int:
        stats = Jobs(self._broker.client, queue, timeout=self._broker.timeout).stats()
        if (if_empty and (stats.ready or stats.delayed or stats.buried)) or (
            if_unused and (stats.waiting or stats.reserved)
        ):
            return 0
        self._broker.propose({"op": "unbind_all", "tube": queue})
        return self.queue_purge(queue)

    def after_reply_message_received(self, queue: str) -> None:
        self._let_go(queue)

    def _let_go(self, queue: str) -> None:
        """End a temporary queue, unless another process has declared it too."""
        if (feed := self.feed) and self._declared.pop(queue, None):
            feed.post({"op": "pin", "drop": [queue]})
            self._flush()

    # -- publishing ------------------------------------------------------------------------------------------------

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any) -> None:
        envelope, properties = dict(message), message["properties"]
        properties["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        body = envelope.pop("body")
        is_task = "task" in message["headers"]
        is_transient = properties.get("delivery_mode") == _TRANSIENT and not is_task
        request = {
            "body": b"%b\n%b" % (json.dumps(envelope).encode(), body.encode() if isinstance(body, str) else body),
            "priority": min(max(int(properties.get("priority") or 0), 0), MAX_U32),
            "attempts": self._transport.options["attempts"],
        }
        if exchange or is_transient:
            request.update(op="publish", exchange=exchange or "", routing_key=routing_key or "", transient=is_transient)
        else:
            request.update(op="put", tube=routing_key)
        if is_task:
            if not self._broker.propose_once(request) and self._kind(exchange) != "fanout":
                raise InvalidArgument(f"no queue is bound to exchange {exchange!r} for routing key {routing_key!r}")
        elif is_transient and self._kind(exchange) == "topic":  # Events must not hold up a worker's event loop.
            self._broker.cast(request)
        else:
            self._broker.propose(request)

    # -- consuming -------------------------------------------------------------------------------------------------

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._prefetch = prefetch_count
        if feed := self.feed:
            feed.prefetch = prefetch_count

    def basic_consume(self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **options: Any) -> None:
        feed = self._open_feed()
        self._consuming[consumer_tag] = _Consumer(queue, no_ack, callback)
        feed.watch(self._queues())

    def basic_cancel(self, consumer_tag: str) -> None:
        consumer = self._consuming.pop(consumer_tag, None)
        if consumer and (feed := self.feed):
            feed.watch(self._queues())
            if self._declared.get(consumer.queue, Declared()).limit and consumer.queue not in self._queues():
                self._let_go(consumer.queue)
            feed.pump()

    def _queues(self) -> list[str]:
        return list(dict.fromkeys(each.queue for each in self._consuming.values()))

    def pump(self) -> None:
        """Send acknowledgements and ask for messages.  Raises a connection error if the lease has ended."""
        if self._consuming and (feed := self.feed):
            feed.is_wanted = True
            feed.pump()
            feed.check()

    def deliver(self) -> bool:
        """Pass one message to its consumer; False if none has arrived."""
        feed = self.feed
        if feed is None or not feed.arrived:
            return False
        feed.check()
        job = feed.arrived.popleft()
        consumer = next(each for each in self._consuming.values() if each.queue == job.tube)
        if message := self._message(feed, job, consumer.no_ack):
            consumer.callback(message)
        return True

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> Any:
        feed = self._open_feed()
        self._flush()
        while True:
            ticket = next(feed.lease.tickets)
            try:
                holder = {"lease": feed.lease.id, "ticket": ticket}
                jobs = self._broker.propose({"op": "reserve", **holder, "tubes": [queue], "untimed": True})
            except BaseException:
                calls.insist(self._broker.client, calls.cancel(feed.lease.id, [ticket]))
                raise
            if jobs == []:
                return None
            if jobs:
                feed.hold(job := Delivery(ticket, *jobs[0]))
                if message := self._message(feed, job, no_ack):
                    return message

    def _message(self, feed: Feed, job: Delivery, no_ack: bool) -> Any:
        envelope, _, body = job.body.partition(b"\n")
        tag = f"{feed.lease.id}.{job.ticket}.{job.id}"
        try:
            payload = {**json.loads(envelope), "body": body}
            payload["properties"]["delivery_tag"] = tag
            payload["properties"]["delivery_info"]["redelivered"] = job.attempt > 1
            message = self.Message(payload, channel=self)
        except Exception as error:  # Other clients can put anything into the tube.
            _logger.error("job %d of %r is not a kombu message, and is buried: %.200r", job.id, job.tube, error)
            self._settle(tag, "bury")
            return None
        if no_ack:
            self.basic_ack(tag)
        return message

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        if multiple:
            raise NotImplementedError("raftplug acknowledges one message at a time")
        self._settle(delivery_tag, "delete")

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        self._settle(delivery_tag, "release" if requeue else "delete")

    def _settle(self, tag: str, op: str) -> None:
        if feed := self.feed:
            lease, ticket, id = map(int, tag.split("."))
            feed.settle(ticket, id, op, lease=lease)
            if not (self._consuming and self._transport.hub):  # The event loop pumps before it sleeps.
                feed.pump()

    def basic_recover(self, requeue: bool = False) -> None:
        if feed := self.feed:
            feed.requeue()
            feed.pump()

    def _flush(self) -> None:
        if feed := self.feed:
            feed.flush(self._broker.timeout)

    def close(self) -> None:
        if not self.closed and (feed := self.feed):
            feed.watch([])
            for tag in list(self._consuming):
                self.basic_cancel(tag)
            feed.close(self._broker.timeout)
        super().close()
