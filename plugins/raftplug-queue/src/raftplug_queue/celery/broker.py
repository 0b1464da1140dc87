"""The transport's options, and the client that all connections of a process share."""

from __future__ import annotations

import atexit
import os
import threading
from contextlib import suppress
from typing import Any, Final
from weakref import WeakSet

from kombu.utils.compat import detect_environment

from raftplug import Client, Future, Settings, reading
from raftplug.errors import InvalidArgument, OutcomeUnknown, RaftplugError, Unavailable
from raftplug.facade import sync
from raftplug_queue import calls
from raftplug_queue.calls import Request
from raftplug_queue.celery.feed import Feed
from raftplug_queue.errors import LeaseExpired
from raftplug_queue.lease import Lease, lease_of
from raftplug_queue.machine.requests import MAX_TTL_S, SECOND

_DEFAULTS: Final = {
    "url": None,
    "group": "queue",
    "prefix": "raftplug",
    "key_file": None,
    "ttl": 10,
    "timeout": 10,
    "attempts": 0,
}
# kombu's own options, and those of its Redis transport that are needless here.
_IGNORED: Final = {
    *(
        "max_retries",
        "interval_start",
        "interval_step",
        "interval_max",
        "connect_retries_timeout",
        "errback",
        "callback",
    ),
    *("visibility_timeout", "polling_interval", "priority_steps", "sep", "fanout_prefix", "fanout_patterns"),
    "confirm_publish",
}
_RETRIES: Final = 6  # A task stays in flight for so many timeouts, which covers Celery's default retry policy.
_EXIT_S: Final = 2.0
_answered, _lease_of = sync(calls.answered), sync(lease_of)


def options_of(connection: Any) -> dict[str, Any]:
    """The validated options of a kombu connection."""
    given = {name: value for name, value in connection.transport_options.items() if name not in _IGNORED}
    for name in given.keys() - _DEFAULTS.keys():
        raise InvalidArgument(f"unknown broker transport option {name!r}; {reading.suggestion(name, _DEFAULTS)}")
    if len(connection.alt) > 1:  # kombu would fail over to its own Redis transport.
        raise InvalidArgument('give several servers as broker_transport_options = {"url": [...]}, not in broker_url')
    if detect_environment() == "eventlet":
        raise InvalidArgument("eventlet removes select.poll, which raftplug needs: use gevent, threads or prefork")
    if connection.ssl:
        raise InvalidArgument("broker_use_ssl has no effect on raftplug: use a rediss:// URL with its options")
    options: dict[str, Any] = {**_DEFAULTS, **given}
    if not options["url"]:
        if "://" not in (connection.hostname or ""):
            raise InvalidArgument("set broker_url to the URL that the raftplug nodes use, such as redis://host:6379")
        options["url"] = connection.hostname
    for name in ("ttl", "timeout"):
        options[name] = calls.microseconds(options[name], f"broker transport option {name}", 1, MAX_TTL_S)
    options["attempts"] = reading.integer(str(options["attempts"] or 0))
    return options


class Broker:
    """A client of the group, with one lease.  It lasts until the process exits."""

    def __init__(self, options: dict[str, Any]) -> None:
        self.timeout: float = options["timeout"] / SECOND
        self.feeds: WeakSet[Feed] = WeakSet()
        self._ttl_us = options["ttl"]
        file = options["key_file"]
        key = reading.read_text(file, "key file", max_bytes=4096).replace(",", " ").split() if file else None
        self.client = Client(
            options["url"], options["group"], prefix=options["prefix"], key=key, settings=Settings.load()
        )
        self._lease: Lease | None = None
        self._last_cast: Future | None = None
        self._thread = threading.local()
        self._pid = os.getpid()
        atexit.register(self.close)

    def read(self, request: Request, timeout: float | None = None) -> Any:
        """The answer to a query."""
        return _answered(self.client, self.client.read_async(request, timeout or self.timeout))

    def propose(self, request: Request) -> Any:
        """The result of a transition."""
        try:
            return _answered(self.client, self.client.propose_async(request, self.timeout))
        except LeaseExpired as error:
            if self._lease is not None and self._lease.id == request["lease"]:
                self._lease.is_refused = True
            raise Unavailable(str(error)) from None

    def propose_once(self, request: Request) -> Any:
        """As `propose`, but a retry after a timeout waits for the first attempt, so that a task is not sent twice."""
        earlier, future = vars(self._thread).pop("unanswered", (None, None))
        if earlier != request or (future.done() and future.exception()):
            future = self.client.propose_async(request, self.timeout * _RETRIES)
        try:
            future.exception(self.timeout)
        except TimeoutError:
            self._thread.unanswered = request, future
            raise OutcomeUnknown(
                f"the queue did not confirm the task in {self.timeout:g} s; it may still run"
            ) from None
        return _answered(self.client, future)

    def cast(self, request: Request) -> None:
        """Propose a transition that may be lost, without waiting."""
        self._last_cast = self.client.propose_async(request, self.timeout)

    def lease(self) -> Lease:
        """The present lease."""
        self._lease = lease = _lease_of(self.client, self._ttl_us, self.timeout)
        return lease

    def close(self) -> None:
        """Send the last acknowledgements, and end the lease."""
        atexit.unregister(self.close)
        if self._pid != os.getpid():
            return
        with self.client, suppress(RaftplugError, TimeoutError):
            for feed in list(self.feeds):
                feed.close(_EXIT_S)
            if self._last_cast is not None and not self._last_cast.done():
                self._last_cast.exception(_EXIT_S)
            if self._lease is not None:
                self.client.propose({"op": "revoke", "lease": self._lease.id}, _EXIT_S)


_brokers: dict[tuple[int, str], Broker] = {}


def broker_of(options: dict[str, Any]) -> Broker:
    """The broker of this process: a forked child gets its own."""
    key = os.getpid(), repr(options)
    if key not in _brokers:
        broker = Broker(options)
        if _brokers.setdefault(key, broker) is not broker:
            broker.close()
    return _brokers[key]
