"""`Broker`: the raftplug client that all kombu connections of a process share, and the timeouts of its calls.

A worker waits through any outage.  Other callers get an error, so that their retry policy decides what happens.  After
the cluster is restored, the calls in progress fail, and later calls get a new client.
"""

from __future__ import annotations

import logging
import os
import re
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from typing import Any, Final
from weakref import WeakSet

from kombu.utils.compat import detect_environment

from raftplug import Client, Future, Settings, reading, was_executed
from raftplug.errors import (
    ClusterError,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
    RaftplugError,
    Unavailable,
)
from raftplug.facade import sync, wait_done
from raftplug.kit.closing import at_exit, cancel_at_exit
from raftplug.outcomes import set_executed, unconfirmed
from raftplug.problems import Problem
from raftplug_queue import calls
from raftplug_queue.calls import Request
from raftplug_queue.celery import stalls, worker
from raftplug_queue.celery.feed import Feed
from raftplug_queue.celery.options import Place
from raftplug_queue.celery.outbox import Outbox
from raftplug_queue.celery.renewal import Renewal
from raftplug_queue.celery.servers import WithObjects
from raftplug_queue.errors import LeaseExpired
from raftplug_queue.lease import Lease, lease_of
from raftplug_queue.machine.room import WORK

_logger = logging.getLogger("raftplug.queue")
_PROBE_TIMEOUT_S: Final = 0.5  # The duration of one attempt while the queue is known to be down.
_MIN_VERSION: Final = 4  # The state machine version that has all the requests of this transport.
_EXIT_S: Final = 2.0
_SILENT: Final = "group {!r} does not answer: check that most of its nodes run, and the group, prefix and database"
_REPLACED: Final = "the cluster of group {!r} was replaced, as by a restore: tasks and results may have been lost"
_TAG: Final = re.compile(r"(\d+)\.(\d+)\.(\d+)")
_answered, _lease_of = sync(calls.answered), sync(lease_of)


def _moving(method: Callable[[Broker, Request], Any]) -> Callable[[Broker, Request], Any]:
    """Decorate a `Broker` method so that a running task survives a restore of the cluster from a backup.

    A broker is tied to one cluster, and a restore replaces that cluster with a new one.  A pool process that was idle
    meanwhile notices this only when it runs a task from the new cluster, and a request of that task fails.  The request
    is then retried with a new broker.
    """

    @wraps(method)
    def call(broker: Broker, request: Request) -> Any:
        try:
            return method(broker, request)
        except ClusterError:
            if not (worker.running() and broker.client._is_replaced()):
                raise
        return call(broker_of(broker.place), request)

    return call


def _may_take_effect(write: Future) -> bool:
    """Return whether a write has taken effect or still may.  False means that it failed without being executed."""
    error = write.exception() if write.done() else None
    return error is None or was_executed(error) is not False


def _read_key(file: str) -> str | list[str]:
    """Read a key file, and return the `key` argument for `Client`.

    If the file has several words, its text is returned unsplit.  Besides keys, it may list revoked client keys as
    `revoke:NAME`.  `Client` checks that each of those is on a line of its own, so it needs the line breaks.
    """
    text = reading.read_text(file, "key file", max_bytes=4096)
    words = text.replace(",", " ").split()
    return text if len(words) > 1 else words


class Broker:
    """A client of the queue's group, with one lease.  It lasts until the process exits or its cluster is replaced.

    Attributes:
        has_connected: whether `connect` has succeeded.
        token: a random string that distinguishes this process from others.
        unconfirmed: the futures of messages that `delay` has not waited for, oldest first.
        refusal: the first error among those messages, kept until `confirm` raises it.
        is_refusing: whether the last message was refused.
    """

    @stalls.waiting
    def __init__(self, place: Place) -> None:
        self.place, self.timeout = place, place.timeout
        self.has_connected = False
        self.token = secrets.token_hex(4)
        self.feeds: WeakSet[Feed] = WeakSet()
        self.unconfirmed: deque[Future] = deque()
        self.refusal: BaseException | None = None
        self.is_refusing = False
        key = _read_key(place.key_file) if place.key_file else None
        servers = [each.pool() if isinstance(each, WithObjects) else each for each in place.urls]
        url = servers[0] if len(servers) == 1 else servers
        self._new_client = partial(Client, url, place.group, prefix=place.prefix, key=key, settings=Settings.load())
        self.client = self._new_client()
        self.outbox = Outbox(self.client)
        self._lease: Lease | None = None
        self._renewal: Renewal | None = None
        self._bound: dict[str, bool] = {}
        self._last_cast: Future | None = None
        # After a request has timed out, the queue is assumed to be down until this time, or until it answers a request.
        # Meanwhile, calls may fail early instead of waiting for the whole timeout.
        self._silent_until = 0.0
        self._thread = threading.local()
        self._pid = os.getpid()
        at_exit(self.close)

    @stalls.waiting
    def connect(self, timeout: float | None = None) -> None:
        """Check that the group answers, and wait until it runs a state machine version that this transport can use.

        A group that an earlier release has stored reaches that version once all its members are upgraded.  Until then
        it could neither run a task at most once nor recognize a repeated write.  A running task waits indefinitely.
        Other callers get Unavailable after `timeout`.
        """
        if self.has_connected and worker.is_worker():
            return
        until = time.monotonic() + (timeout or self.timeout)
        while self._call(partial(self.client.read_async, {"op": "version"}), timeout) < _MIN_VERSION:
            if time.monotonic() >= until and not worker.running():
                raise Unavailable(calls.NOT_UPGRADED)
            self.pause()
        self.has_connected = True

    def room(self) -> Request:
        """Return the extra request field that marks a write as a Celery worker's, or {} outside a worker.

        The queue accepts such a write even while it refuses new jobs (drains), and lets it exceed the size quota, so
        that running tasks can finish.
        """
        return {"room": WORK} if worker.is_worker() else {}

    # -- requests --------------------------------------------------------------------------------------------------

    def pause(self) -> None:
        """Sleep briefly before a retry.  Raises Unavailable if the client's cluster was replaced, as by a restore."""
        if self.client._is_replaced():
            raise Unavailable(_REPLACED.format(self.place.group))
        self.client.sleep_async(calls.PAUSE_S).result()

    def _wait(self, future: Future, timeout: float, is_brief: bool = True) -> str:
        """Wait for a future.  Return "" if it is done, and otherwise a description of why it is not.

        With `is_brief`, give up before the timeout if the queue is known to be down.
        """
        until = time.monotonic() + timeout
        while not wait_done(future, min(_PROBE_TIMEOUT_S, timeout)):
            problems = self.client.transport_problems()
            if time.monotonic() >= until:
                self._silent_until = time.monotonic() + self.timeout
            elif not is_brief or (
                time.monotonic() >= self._silent_until and (self.place.is_patient or not any(map(_is_outage, problems)))
            ):
                continue
            return "; ".join(problems) or _SILENT.format(self.place.group)
        if not isinstance(future.exception(), ClusterError):
            self._silent_until = 0.0
        return ""

    @stalls.waiting
    def _call(self, send: Callable[[float], Future], timeout: float | None = None) -> Any:
        """Send an idempotent request with `send`, and return its result.  A running task retries through any outage."""
        timeout = timeout or self.timeout
        while True:
            future, insists = send(timeout), worker.running() is not None
            try:
                if not insists and (cause := self._wait(future, timeout + _PROBE_TIMEOUT_S)):
                    raise Unavailable(cause)
                return _answered(self.client, future)
            except PermissionDenied as error:
                self._mind_unanswered(error)
                raise
            except ClusterError as error:
                if not insists:
                    self._mind_unanswered(error)
                    self._silent_until = time.monotonic() + self.timeout if future.done() else self._silent_until
                    raise
                self.pause()

    @_moving
    def read(self, request: Request) -> Any:
        """Run a query and return its result."""
        return self._call(partial(self.client.read_async, request))

    @_moving
    def propose(self, request: Request) -> Any:
        """Propose an idempotent transition, and return its result.  Unlike `write`, it is not queued or batched."""
        attempts: list[Future] = []  # The latest attempt, and an earlier one if that may still take effect.

        def send(timeout: float) -> Future:
            attempts[:] = [*filter(_may_take_effect, attempts)][:1]
            attempts.append(self.client.propose_async(request, timeout))
            return attempts[-1]

        try:
            return self._call(send)
        except (ClusterError, PermissionDenied) as error:
            if any(map(_may_take_effect, attempts)):
                raise unconfirmed(error, "the request may still take effect") from None
            raise
        except LeaseExpired as error:
            if self._lease is not None and self._lease.id == request["lease"]:
                self._lease.is_refused = True
            raise Unavailable(str(error)) from None

    @_moving
    def write(self, request: Request) -> Any:
        """Send a transition through the outbox (this process's ordered queue of writes), and return its result.

        If a thread retries the same request after a timeout, it waits for the first attempt instead of sending a
        duplicate.
        """
        earlier, future = vars(self._thread).get("unanswered", (None, None))
        if earlier != request or not _may_take_effect(future):
            future = self.outbox.submit(request, worker.is_worker())
        if not worker.is_worker() and (cause := self._wait(future, self.timeout)):
            if self.outbox.withdraw([future]):
                future.set_exception(error := Unavailable(f"the message was not sent: {cause}"))
                raise error
            self._thread.unanswered = request, future
            raise OutcomeUnknown(f"the queue did not confirm the task, which may still run: {cause}")
        vars(self._thread).pop("unanswered", None)
        return self.outcome(future)

    def unanswered(self) -> Request:
        """Return the write that timed out in this thread if it may still take effect, and otherwise an empty dict."""
        request, future = vars(self._thread).get("unanswered", ({}, None))
        return request if request and _may_take_effect(future) else {}

    def _mind_unanswered(self, error: RaftplugError) -> None:
        """Mark an error as "may have been executed" if an earlier write of this thread timed out and may still commit.

        Before kombu retries a publish that timed out, it reconnects and declares queues.  If one of those steps fails,
        the application gets that step's error as the error of the whole `publish`.  The error must then not claim that
        nothing was executed.
        """
        if self.unanswered():
            set_executed(error, None)

    @stalls.waiting
    def outcome(self, future: Future, is_brief: bool = False) -> Any:
        """Wait for the future of a write that was queued with `Outbox.submit`, and return the write's result.

        A Celery worker waits indefinitely.  Other callers get an error after the timeout, or with `is_brief` possibly
        earlier, if the queue is known to be down.
        """
        if not worker.is_worker() and (cause := self._wait(future, self.timeout, is_brief)):
            raise unconfirmed(Unavailable(cause), "what was sent may still be stored")
        return _answered(self.client, future)

    def cast(self, request: Request) -> None:
        """Propose a transition without waiting for its result.  The transition may be lost."""
        self._last_cast = self.client.propose_async(request, self.timeout)

    def hold_back(self, error: Exception) -> None:
        """Bury (set aside) the running task's job, because the queue has refused one of its writes with `error`.

        Celery still acknowledges the task, which would normally delete the job, so the work would be lost.  A job that
        is buried in this way survives the acknowledgement, and an operator can run it again.
        """
        request = worker.running()
        tag = _TAG.fullmatch(str((getattr(request, "properties", None) or {}).get("delivery_tag")))
        if tag:
            lease, ticket, id = map(int, tag.groups())
            if self.propose({"op": "bury", "id": id, "lease": lease, "ticket": ticket, "hold_back": True}):
                text = "task %s is buried as job %d, and `raftplug queue kick` runs it again: %s"
                _logger.error(text, request.id, id, error)

    # -- listeners and the lease -----------------------------------------------------------------------------------

    def may_be_bound(self, exchange: str) -> bool:
        """Return False if the exchange is known to have no bound queue, so that a message for it need not be sent.

        The first call for an exchange queries the group, and starts a background query that keeps the answer current.
        """
        if exchange not in self._bound:
            self._bound[exchange] = True
            first = self.client.read_async({"op": "is_bound", "exchange": exchange}, _PROBE_TIMEOUT_S)
            self.client.sleep_async(0, then=lambda _: first.when_done(partial(self._follow_bound, exchange)))
            return bool(first.exception() or first.result())
        return self._bound[exchange]

    def _follow_bound(self, exchange: str, answer: Future) -> None:
        known = self._bound[exchange] = bool(answer.exception() or answer.result())

        def ask() -> None:
            query = {"op": "is_bound", "exchange": exchange, "known": known}
            self.client.wait_async(query, calls.WAIT_S).when_done(partial(self._follow_bound, exchange))

        if answer.exception():
            calls.later(self.client, calls.PAUSE_S, ask)
        else:
            ask()

    @stalls.waiting
    def lease(self) -> Lease:
        """Return the current lease, requesting a new one if necessary.  A running task retries through any outage."""
        while True:
            try:
                self._lease = lease = _lease_of(self.client, self.place.ttl_us, self.timeout)
            except (ClusterError, PermissionDenied) as error:
                if isinstance(error, PermissionDenied) or not worker.running():
                    self._mind_unanswered(error)
                    raise
                self.pause()
            else:
                if self._renewal is None and detect_environment() == "gevent":
                    self._renewal = Renewal(self._new_client, lambda: self._lease)
                return lease

    def close(self) -> None:
        """Send the last messages and acknowledgements, and end the lease."""
        cancel_at_exit(self.close)
        if self._pid != os.getpid():
            return
        if self._renewal is not None:
            self._renewal.stop()
        with self.client, suppress(RaftplugError, TimeoutError):
            if self.client._is_replaced():  # The cluster is gone, so no request would be answered.
                return
            while self.unconfirmed and not self._wait(self.unconfirmed[0], self.timeout, False):
                self.unconfirmed.popleft()
            if self.unconfirmed:
                _logger.error("%d tasks were not confirmed when the process ended", len(self.unconfirmed))
            for feed in list(self.feeds):
                feed.close(_EXIT_S)
            if self._last_cast is not None and not self._last_cast.done():
                self._last_cast.exception(_EXIT_S)
            if self._lease is not None:
                self.client.propose({"op": "revoke", "lease": self._lease.id}, _EXIT_S)


def _is_outage(problem: Problem) -> bool:
    """Return whether a transport problem means that Redis is down.

    An initial handshake that is still in progress does not count: it may succeed, or fail with a specific cause such
    as a bad certificate.
    """
    return problem.code == "redis_unreachable" and "no answer yet" not in problem


_brokers: dict[tuple[int, Place], Broker] = {}


def broker_of(place: Place) -> Broker:
    """Return this process's broker for the connection settings `place`, creating it if necessary.

    A forked child gets a separate broker.  If the cluster was replaced, as by a restore, the broker is replaced too.
    """
    if detect_environment() == "eventlet":
        raise InvalidArgument("eventlet removes select.poll, which raftplug needs: use gevent, threads or prefork")
    key = os.getpid(), place
    broker = _brokers.get(key)
    if broker is not None and broker.client._is_replaced() and (old := _brokers.pop(key, None)):
        old.close()  # Its consumers lose their lease, and reconnect.
        broker = broker_of(place)
        broker.refusal = broker.refusal or old.refusal
    elif broker is None:
        new = Broker(place)
        if (broker := _brokers.setdefault(key, new)) is not new:
            new.close()
    return broker
