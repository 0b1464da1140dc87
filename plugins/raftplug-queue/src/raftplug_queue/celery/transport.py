"""`Transport`: the kombu transport, which manages connections and integrates with event loops."""

from __future__ import annotations

import math
import os
import socket
import weakref
from contextlib import suppress
from time import monotonic
from typing import Any, Final

from kombu.transport import virtual

import raftplug
from raftplug.errors import ClusterError, Unavailable
from raftplug.facade import is_interrupt
from raftplug_queue.celery import publishing, tools
from raftplug_queue.celery.broker import broker_of
from raftplug_queue.celery.channel import Channel, Declared
from raftplug_queue.celery.declarations import Declarations
from raftplug_queue.celery.options import options_of

_TURN_S: Final = 0.005  # The longest run of deliveries before the event loop can send acknowledgements and run timers.
_CHECK_S: Final = 1.0  # How often a waiting consumer checks its lease.  The check is local and sends no request.


class _Bell:
    """Wakes the consuming thread from the client's thread."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        for end in (self.reader, self._writer):
            # By default, `finalize` would also close the sockets during `atexit`.  Prevent that: an elected job
            # (background work that runs in one process at a time) may use them, and stops only after the `atexit`
            # handlers.
            weakref.finalize(self, end.close).atexit = False

    def ring(self) -> None:
        with suppress(OSError):
            self._writer.send(b"!")

    def wait(self, timeout: float) -> None:
        self.reader.settimeout(timeout)
        try:
            self.reader.recv(4096)
        except (TimeoutError, BlockingIOError) as error:
            if is_interrupt(error):
                raise


class Transport(virtual.Transport):  # type: ignore[misc]  # kombu ships no types.
    """A kombu transport over a raftplug group that runs the state machine `queue`."""

    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "raftplug"
    implements = virtual.Transport.implements.extend(
        asynchronous=True, batch_publish=True, exchange_type=frozenset(("direct", "topic", "fanout"))
    )
    connection_errors = recoverable_connection_errors = (*virtual.Transport.connection_errors, ClusterError)

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.options = options_of(client)
        self.declared: dict[str, Declared] = {}
        self.declarations = Declarations()
        client.declared_entities = self.declarations
        self.hub: Any = None
        self._bell: _Bell | None = None
        self._turn = 0
        # Counts the calls of `close_connection`, so that a waiting thread can notice one.  A flag would not do, since
        # kombu may reconnect a closed transport.
        self._closings = 0
        # The raftplug client uses all listed servers at the same time, so turn off kombu's failover between them.
        client.cycle = None
        tools.introduce()

    def driver_version(self) -> str:
        return str(raftplug.__version__)

    @property
    def default_connection_params(self) -> dict[str, Any]:
        return {}

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return self.options.uri(include_password)

    def establish_connection(self) -> Any:
        broker_of(self.options.place).connect(self.client.connect_timeout)
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        self._closings += 1
        if self._bell is not None and self._bell.pid == os.getpid():
            self._bell.ring()
        self.unregister_from_event_loop(connection, self.hub)
        super().close_connection(connection)

    def bell(self) -> _Bell:
        """Return this process's wake-up socket, which is signalled when a message has arrived."""
        if self._bell is None or self._bell.pid != os.getpid():
            # A forked child also drops the event loop (`hub`), whose poller it shares with its parent.
            self._bell, self.hub = _Bell(), None
        return self._bell

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        loop.add_reader(self.bell().reader, self._on_readable)
        loop.on_tick.add(self._pump)
        self.hub = loop

    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        if self.hub is not None and self._bell is not None and self._bell.pid == os.getpid():
            self.hub.on_tick.discard(self._pump)
            self.hub.remove(self._bell.reader)
        self.hub = None

    def _pump(self) -> None:
        for channel in self.channels:
            channel.pump()

    def _deliver_one(self) -> bool:
        """Pass one prefetched message to its consumer, trying the channels in turn.  Return False if there is none."""
        channels = list(self.channels)  # Another thread may close one.
        for _ in channels:
            self._turn += 1
            if channels[self._turn % len(channels)].deliver():
                return True
        return False

    def _on_readable(self) -> None:
        self.bell().wait(0)
        until = monotonic() + _TURN_S
        while self._deliver_one():
            if monotonic() > until:
                self.bell().ring()
                return

    def _has_consumers(self) -> bool:
        return any(channel.has_consumers() for channel in list(self.channels))

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Wait for a message and pass it to its consumer.  Raises TimeoutError if none arrives within `timeout`."""
        until = math.inf if timeout is None else monotonic() + timeout
        closings = self._closings
        # A wait without a timeout fails once the consumers' channels are closed.  Merely cancelling a consumer does
        # not end the wait, since the program may only be switching queues.
        awaited = [channel for channel in list(self.channels) if timeout is None and channel.has_consumers()]
        while not self._deliver_one():
            if self._closings != closings:
                raise Unavailable("the connection was closed")
            if awaited and all(channel.closed for channel in awaited) and not self._has_consumers():
                raise Unavailable("the channel was closed")
            self._pump()
            if (left := until - monotonic()) <= 0:
                raise TimeoutError
            self.bell().wait(min(left, _CHECK_S))
        if self.hub is not None:
            self.bell().ring()  # More messages may have arrived, so wake the event loop.


def confirm(app: Any) -> None:
    """Wait until the queue has stored all tasks that this process sent with the option `"confirm": "later"`.

    Args:
        app: the Celery application.

    Raises:
        RaftplugError: the queue has refused a task since the last call.  The first such error is raised, for example
            `QuotaExceeded`.
        Unavailable: the queue did not answer within the transport option `timeout`.  The tasks are still being sent.
    """
    with app.connection_for_write() as connection:
        broker = broker_of(options_of(connection).place)
    for future in list(broker.unconfirmed):
        broker.outcome(future)
    refusal, broker.refusal = broker.refusal, None
    if refusal is not None:
        publishing.mark_as_partial(refusal)
        raise refusal
