"""Publishes kombu messages to the queue.

A job's body is the message's envelope as one line of JSON, followed by the message's body.  A body that is too large is
staged in parts, whose key is a property of the envelope.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple
from uuid import uuid4

from kombu.exceptions import OperationalError
from kombu.utils import json

from raftplug import Future, was_executed
from raftplug.errors import ClusterError, InvalidArgument, RaftplugError, TooLarge
from raftplug.outcomes import set_executed
from raftplug_queue.calls import Request
from raftplug_queue.celery import parts, sendings, worker
from raftplug_queue.celery.broker import Broker
from raftplug_queue.celery.options import Options
from raftplug_queue.machine.requests import MAX_U32
from raftplug_queue.machine.room import CONTROL

PARTS: Final = "raftplug_parts"
_logger = logging.getLogger("raftplug.queue")
_TRANSIENT: Final = 1  # AMQP's delivery mode for messages that are not persistent.
_WINDOW: Final = 1000  # The maximum number of unconfirmed messages.
_WINDOW_BYTES: Final = 16 << 20  # For large messages, this total size lowers that maximum.


class _Pending(NamedTuple):
    broker: Broker
    future: Future
    check: Callable[[Any], None]


class _Here:
    """The publishing state of one thread or greenlet.

    Wrapper functions set and reset it.  Context managers would be unsafe, since a signal could skip their exit.
    """

    pending: list[_Pending] | None = None  # Unconfirmed messages within `together`, from its second message on.
    is_together = False
    has_sent = False  # Whether any message of the current `together` call may have been stored.
    chord: tuple[Broker, str, Iterator[int]] | None = None


_locals: dict[type, threading.local] = {}


def _here() -> _Here:
    """Return the publishing state of the current thread or greenlet, creating it on first use."""
    # Look up the class at each call: gevent may patch it after this module is imported, and an instance of the
    # original class would be shared by all greenlets.
    kind = threading.local
    local = _locals.get(kind) or _locals.setdefault(kind, kind())
    if not hasattr(local, "state"):
        local.state = _Here()
    state: _Here = local.state
    return state


def together(send: Callable[[], Any]) -> Any:
    """Call `send`, a function that publishes several tasks, without waiting for each task's commit separately.

    The tasks can then share commits, and this function waits for all of them at the end.  Only the first task is
    waited for as it is published, so that the caller's kombu retry policy applies to it.
    """
    here = _here()
    if here.is_together:
        return send()
    try:
        here.is_together = True
        here.has_sent = False
        result = send()
        try:
            _settle(0)
            return result
        except ClusterError as error:
            raise OperationalError(f"some of the tasks were not confirmed, and may still run: {error}") from error
    except Exception as error:
        if here.has_sent:
            mark_as_partial(error)
        raise
    finally:
        pending, here.pending, here.is_together = here.pending or [], None, False
        for broker in {each.broker for each in pending}:
            broker.outbox.withdraw([each.future for each in pending])


def mark_as_partial(error: BaseException) -> None:
    """Mark an error as "may have been executed" (see `was_executed`).

    When one call publishes several messages and one of them fails, the others may have been stored.  So the error must
    not claim that the call had no effect.
    """
    if was_executed(error) is not None:
        set_executed(error, None).add_note("other messages of this call may have been stored")


def _settle(left: int) -> None:
    """Wait for the commits of the messages that this thread has in flight, oldest first, until at most `left` remain.

    Messages are in flight inside `together`, which publishes several of them without waiting for each.
    """
    pending = _here().pending or []
    while len(pending) > left:
        broker, future, check = pending[0]
        with holding_back(broker):
            check(broker.outcome(future))
        del pending[0]


def as_callback(broker: Broker, chord: str, send: Callable[[], object]) -> None:
    """Call `send`, which publishes the callback of the chord with the key `chord`.

    Each task that `send` publishes is tagged with that key and a sequence number.  If another worker publishes the same
    callback, the queue recognizes the numbers, and stores each task only once.
    """
    here = _here()
    before = here.chord
    try:
        here.chord = broker, chord, count()
        send()
    finally:
        here.chord = before


@contextmanager
def holding_back(broker: Broker) -> Iterator[None]:
    """Context manager: if the queue refuses a write in the block, bury (set aside) the running task's job.

    Otherwise Celery's acknowledgement would delete the job, although its work is incomplete.  A buried job can be run
    again later.
    """
    try:
        yield
    except RaftplugError as error:
        if not isinstance(error, ClusterError):
            broker.hold_back(error)
        raise


def publish(
    broker: Broker,
    options: Options,
    message: dict[str, Any],
    exchange: str,
    key: str,
    kind: str,
    redeclare: Callable[[], None] | None = None,
) -> None:
    """Publish a message to an exchange of type `kind`.  If it reaches no queue, call `redeclare` and retry once."""
    envelope, properties, headers = dict(message), message["properties"], message["headers"]
    properties["delivery_info"].update(exchange=exchange, routing_key=key)
    body = envelope.pop("body")
    body = body.encode() if isinstance(body, str) else body
    is_task, is_control = "task" in headers, exchange.endswith(".pidbox")
    is_result = not (is_task or exchange) and key == getattr(worker.running(), "reply_to", None)
    is_transient = not is_task and (is_control or is_result or properties.get("delivery_mode") == _TRANSIENT)
    if is_task and "id" in headers and worker.running():
        properties[sendings.SENDING] = sendings.token_of(headers["id"])
    priority = min(max(int(properties.get("priority") or 0), 0), MAX_U32)
    request: Request = {"priority": priority, "attempts": options.attempts}
    if exchange or is_transient:
        route = (options.names + exchange, key) if exchange else ("", options.names + key)
        request |= {"op": "publish", "exchange": route[0], "routing_key": route[1], "transient": is_transient}
    else:
        request |= {"op": "put", "tube": options.names + key}
    if is_transient and kind == "topic":  # Do not wait: events must not block a worker's event loop.
        if "hostname" not in headers or broker.may_be_bound(request["exchange"]):
            broker.cast(request | {"body": _joined(envelope, body)})
        return
    room = {"room": CONTROL} if is_control else broker.room()
    if is_control and exchange.startswith("reply."):
        body = _masked(body, options.secrets())
    here = _here()
    if is_task and here.chord and here.chord[0] is broker:
        request |= {"chord": here.chord[1], "number": next(here.chord[2])}

    def check(routed: Any) -> None:
        if request["op"] == "publish" and not routed:
            if "staged" in request:
                parts.abandon(broker, request["staged"])
            if is_task and kind != "fanout":
                raise InvalidArgument(f"no queue is bound to exchange {exchange!r} for routing key {key!r}")

    def check_or_repeat(routed: Any) -> None:
        if request["op"] == "publish" and not routed and redeclare:
            redeclare()
            routed = parts.write(broker, request, body, room)
        check(routed)

    try:
        request |= room | _body_of(broker, envelope, body, room)
        # Send a worker command or its reply directly, so that it does not wait behind this process's queued tasks.
        if is_control:
            check(broker.propose(request))
        elif is_task and options.confirms_later and not (broker.is_refusing or worker.is_worker()):
            _send_unconfirmed(broker, request, check)
        elif here.pending is not None:
            # Several messages are being published without waiting for each.  If too many are in flight, wait before
            # submitting this one.  If that wait fails, kombu retries this message, so it must not be in flight yet.
            if len(here.pending) >= _window(request):
                _settle(_window(request) // 2)
            here.pending.append(_Pending(broker, broker.outbox.submit(request, worker.is_worker()), check_or_repeat))
        else:
            check_or_repeat(parts.write(broker, request, body, room))
            broker.is_refusing = False
            if here.is_together:
                here.pending = []
        here.has_sent = True
    except RaftplugError as error:
        if not isinstance(error, ClusterError):
            if "staged" in request:
                parts.abandon(broker, request["staged"])
            # `hold_back` sets the running task's job aside, so that it can be run again.  That is unnecessary for a
            # result that is too large, since Celery then stores the error as the task's result.
            if not (is_result and isinstance(error, TooLarge)):
                broker.hold_back(error)
        raise


def _window(request: Request) -> int:
    return min(_WINDOW, _WINDOW_BYTES // len(request["body"]))


def _joined(envelope: dict[str, Any], body: bytes) -> bytes:
    return b"%b\n%b" % (json.dumps(envelope).encode(), body)


def _body_of(broker: Broker, envelope: dict[str, Any], body: bytes, room: Request) -> Request:
    """Return the request fields that carry a message's envelope and body.

    A body that is too large for one transition is first uploaded in parts, and the fields refer to the parts by a key.
    The key is saved in the message's properties, so that a retry uses the same key.  `room` has any request fields that
    let the upload exceed the queue's quota.
    """
    properties = envelope["properties"]
    if PARTS not in properties:
        whole = _joined(envelope, body)
        if parts.fits(broker, len(whole)):
            return {"body": whole}
    key = properties.setdefault(PARTS, f"parts {uuid4()}")
    parts.stage(broker, key, body, room)
    return {"body": _joined(envelope, b""), "staged": key}


def _masked(body: bytes, secrets: list[str]) -> bytes:
    """Replace the broker's passwords with asterisks in the body of a worker's reply to `celery inspect`.

    Each password keeps its length, because some serializers store the length of a string.
    """
    for secret in map(str.encode, secrets):
        for form in (b":%b@", b"password=%b", b'password": "%b"'):
            body = body.replace(form % secret, form % (b"*" * len(secret)))
    return body


def _send_unconfirmed(broker: Broker, request: Request, check: Callable[[Any], None]) -> None:
    """Submit a message without waiting for its commit.  Block only while too many messages are unconfirmed."""
    waiting = broker.unconfirmed
    with suppress(IndexError):  # The deque is empty, perhaps because another thread took the last future.
        while waiting[0].done() or len(waiting) >= _window(request):
            broker.outcome(first := waiting[0], True)
            with suppress(ValueError):
                waiting.remove(first)
    confirmed: Future[None] = Future()
    broker.outbox.submit(request, True).when_done(partial(_confirmed, broker, check, confirmed))
    # Append last: if a signal interrupts this function, nobody must wait for a message that was never sent.
    waiting.append(confirmed)


def _confirmed(broker: Broker, check: Callable[[Any], None], confirmed: Future, answer: Future) -> None:
    try:
        check(answer.result())
    except RaftplugError as error:
        _logger.error("a task was refused after delay() had returned: %s", error)
        broker.refusal, broker.is_refusing = broker.refusal or error, True
    confirmed.set_result(None)


class Batch:
    """The buffer behind `Producer.batch`: it collects messages until `flush`, and then lets them share commits."""

    def __init__(self, channel: Any, max_size: int) -> None:
        self.channel, self._max_size = channel, max_size
        self._messages: list[Callable[[], None]] = []
        self._has_sent = False

    def publish(self, message: dict[str, Any], **options: Any) -> None:
        skipped = self.channel.declarations.take_skipped()
        self._messages.append(partial(self.channel.basic_publish, message, skipped=skipped, **options))
        if len(self._messages) >= self._max_size:
            self.flush()

    def flush(self) -> None:
        """Publish the collected messages, letting them share commits."""
        messages, self._messages = self._messages, []
        try:
            together(lambda: [send() for send in messages])
        except Exception as error:
            if self._has_sent:
                mark_as_partial(error)
            # Do not raise a connection error, since kombu would then retry only the last message.
            if isinstance(error, ClusterError):
                raise OperationalError(f"some of the messages were not confirmed: {error}") from error
            raise
        self._has_sent = self._has_sent or bool(messages)

    def discard(self) -> None:
        self._messages.clear()

    close = discard
