"""Delivers events to observers.  Each has its own queue and thread, so a slow or failing one does not delay others.

Each event corresponds to a hook in `hooks`, and is named like the hook without the `raftplug_` prefix::

    with node.subscribe("leader_changed") as events:
        for event in events:                    # or: async for event in events
            print(event.group, event.details["leader"])
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, Final

from raftplug.arguments import seconds, whole
from raftplug.base.ids import Id
from raftplug.core import Future, encode
from raftplug.errors import InvalidArgument, InvalidTransition, Unavailable
from raftplug.facade import wait_done
from raftplug.inspection.foreign import log_raised, short, type_name
from raftplug.plugins import Plugins
from raftplug.runtime import forks, threads
from raftplug.runtime.forks import OfOneProcess, follow

_logger = logging.getLogger("raftplug")
_HOOK = "raftplug_"
_QUEUE: Final = 10_000
_QUEUE_BYTES: Final = 16 << 20
_MAX_EVENTS: Final = 10_000_000
_RETRY_S: Final = 1.0  # The delay before retrying after a thread could not be started.
KINDS: Final = (
    "leader_changed",
    "configuration_changed",
    "snapshot",
    "transition_state",
    "slow_apply",
    "diverged",
    "lost_entries",
    "repair",
    "peer",
    "peer_state",
    "group_failed",
    "stopped",
)
LOST: Final = "lost"
"""The kind of the event that stands in for dropped events; details["count"] says how many were dropped."""


@dataclass(frozen=True, slots=True)
class Event:
    """Something that happened on a node; see `Node.subscribe`.

    Args:
        kind: the name of an observer hook without the "raftplug_" prefix, or "lost" if events were dropped.
        group: the group's name; None if the event concerns the whole node.
        node: the id of the node that observed the event.
        details: the hook's remaining arguments, by name.
    """

    kind: str
    group: str | None
    node: Id
    details: Mapping[str, Any]


class Subscription(OfOneProcess):
    """One observer's queue of events, as returned by `Node.subscribe`.  Thread-safe.

    Iterate over it with `for` or `async for`, or call `get`.  The subscription ends when the node stops, when you call
    `close`, or at the end of its `with` block.

    The queue holds at most 10,000 events or 16 MiB.  Beyond that, the oldest events are dropped, and an `Event` of kind
    "lost" says how many.

    Raises:
        InvalidArgument: there is no such kind of event, or a method was called in a forked child.
    """

    REMEDY = "subscribe to a node that was made after the fork"

    def __init__(self, node: Id, kinds: Collection[str] = (), most: int = _QUEUE) -> None:
        for kind in kinds:
            if type(kind) is not str or kind not in KINDS:
                raise InvalidArgument(f"unknown event {short(kind)}: choose from {', '.join(KINDS)}")
        self.kinds: frozenset[str] = frozenset(kinds or KINDS)
        """The kinds of events that this subscription receives."""
        self._node = node
        self._most = whole(most, "most", 1, _MAX_EVENTS)
        self._waiting: deque[tuple[Event, int]] = deque()  # Each event with its size.
        self._dropped = 0
        self._bytes = 0
        self._lock = threading.RLock()  # Reentrant: a signal handler may call `close` during `_take`.
        self._next_arrival: Future | None = None  # Completed by the next event or by `close`; `get` waits for it.
        self._closed = False
        follow(self)

    def put(self, event: Event) -> None:
        """Add an event.  Never blocks."""
        # Count only this detail against the queue's size limit: it is the only one whose size a state machine controls.
        size = _size_of(event.details.get("transition_id"))
        with self._lock:
            if self._closed:
                return
            while len(self._waiting) >= self._most or self._bytes > _QUEUE_BYTES:
                self._pop()
                self._dropped += 1
            self._waiting.append((event, size))
            self._bytes += size
            arrival = self._next_arrival
            self._next_arrival = None
        if arrival is not None:
            arrival.set_result(None)  # Outside the lock, since this runs the waiter's callbacks.

    def get(self, timeout: float | None = None) -> Event | None:
        """Wait for the next event and return it.

        Returns None if no event arrives within `timeout` seconds (None means no limit), or if the subscription is
        closed and has no events left.

        Raises:
            InvalidArgument: `timeout` is not a number of seconds.
        """
        limit = seconds(timeout, past=True)
        until = None if limit is None else time.monotonic() + limit
        while isinstance(taken := self._take(), Future):
            if not wait_done(taken, None if until is None else max(0.0, until - time.monotonic())):
                return None
        return taken

    def is_closed(self) -> bool:
        """Return whether the subscription is closed, so that it receives no new events."""
        return self._closed

    def close(self) -> None:
        """Stop receiving new events.  Events that are already queued can still be read."""
        self._require_own_process()
        with self._lock:
            self._closed = True
            arrival = self._next_arrival
            self._next_arrival = None
        if arrival is not None:
            arrival.set_result(None)  # Outside the lock, since this runs the waiter's callbacks.

    def _pop(self) -> Event:
        event, size = self._waiting.popleft()
        self._bytes -= size
        return event

    def _take(self) -> Event | Future | None:
        """Return the next event, or a future that completes when one arrives, or None if closed and empty."""
        self._require_own_process()
        with self._lock:
            if self._dropped:
                count, self._dropped = self._dropped, 0
                return Event(LOST, None, self._node, {"count": count})
            if self._waiting:
                return self._pop()
            self._next_arrival = self._next_arrival or Future()
            # Check this last, since a signal handler may have called `close` meanwhile.
            return None if self._closed else self._next_arrival

    def __iter__(self) -> Iterator[Event]:
        while (event := self.get()) is not None:
            yield event

    async def __aiter__(self) -> AsyncIterator[Event]:
        while (taken := self._take()) is not None:
            if isinstance(taken, Event):
                yield taken
            else:
                await taken

    def __enter__(self) -> Subscription:
        self._require_own_process()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        """Close the subscription, unless this is a forked child that is leaving the block with an exception."""
        # In a forked child `close` raises, which would hide the error or `sys.exit` that is ending the child.
        is_forked_child = self._refused is not None  # `_refused` is set only in a forked child.
        if not is_forked_child or kind is None:
            self.close()


class Events:
    """Dispatches a node's events to its observers.  Thread-safe.

    Args:
        node: the node's id.
        plugins: the plugins whose hooks are called, in one thread per plugin.
        clock: starts the observers' threads.
    """

    def __init__(self, node: Id, plugins: Plugins, clock: threads.Clock = threads.REAL) -> None:
        self._clock = clock
        self._node = node
        self._plugins = plugins
        self._lock = threading.RLock()
        self._subscriptions: tuple[Subscription, ...] = ()
        self._of_plugins: dict[str, Subscription] = {}  # Each is created on the first event that its plugin observes.
        self._unstarted: dict[str, Subscription] = {}  # The plugin subscriptions that have no thread yet.
        self._retry_at = 0.0
        self._threads: list[threading.Thread] = []
        self._closed = False

    def publish(self, name: str, **arguments: Any) -> None:
        """Queue an event for each interested observer.  Thread-safe; never blocks.

        `name` is the name of the event's plugin hook, such as "raftplug_stopped".
        """
        kind = name.removeprefix(_HOOK)
        concerned = [subscription for subscription in self._subscriptions if kind in subscription.kinds]
        concerned += [self._subscription_of(plugin) for plugin in self._plugins.observing(name)]
        if concerned:
            details = {key: value for key, value in arguments.items() if key not in ("group", "node")}
            event = Event(kind, arguments.get("group"), self._node, details)
            for subscription in concerned:
                subscription.put(event)
        if self._unstarted and time.monotonic() >= self._retry_at:
            self._start_plugin_threads()

    def is_watched(self) -> bool:
        """Return whether any observer wants `transition_state` events."""
        # This is called for each proposal, and `any` with a generator costs three times as much.
        for subscription in self._subscriptions:
            if "transition_state" in subscription.kinds and not subscription.is_closed():
                return True
        return self._plugins.observed("raftplug_transition_state")

    def subscribe(self, kinds: Collection[str], callback: Callable[[Event], object] | None) -> Subscription:
        """Create a subscription.  If there is a callback, a dedicated thread calls it with each event.

        Raises:
            InvalidArgument: there is no such kind of event, or the callback is async or not callable.
            Unavailable: no thread could be started for the callback.
        """
        if callback is not None and not callable(callback):
            raise InvalidArgument(f"callback must be callable, not {type_name(callback)}")
        if iscoroutinefunction(callback):
            raise InvalidArgument("callback is async: write a plain function, or iterate with async for")
        subscription = Subscription(self._node, kinds)
        with self._lock:
            if self._closed:
                subscription.close()
            elif callback is not None:
                self._start_observer(subscription, callback)
            # A new tuple each time, so that `publish` can read it without the lock.
            still_open = [other for other in self._subscriptions if not other.is_closed()]
            self._subscriptions = (*still_open, subscription)
        return subscription

    def has_threads(self) -> bool:
        """Return whether any observer's thread is still running."""
        return any(thread.is_alive() for thread in self._threads)

    def close(self, timeout_s: float = 0.0) -> None:
        """End all subscriptions, and wait at most `timeout_s` seconds for the observers' threads."""
        with self._lock:
            self._closed = True
            for subscription in (*self._subscriptions, *self._of_plugins.values()):
                subscription.close()
        if self._unstarted:
            self._start_plugin_threads()
        until = time.monotonic() + timeout_s
        for thread in list(self._threads):
            if thread is not threading.current_thread():
                thread.join(max(0.0, until - time.monotonic()))

    def _subscription_of(self, plugin: str) -> Subscription:
        found = self._of_plugins.get(plugin)
        if found is None:
            with self._lock:
                found = self._of_plugins.get(plugin)
                if found is None:
                    found = Subscription(self._node)
                    self._of_plugins[plugin] = found
                    self._unstarted[plugin] = found
                    if self._closed:
                        found.close()
        return found

    def _start_plugin_threads(self) -> None:
        """Start a thread for each plugin that has none yet.  Until that succeeds, the plugin's events stay queued."""
        with self._lock:
            for plugin, subscription in list(self._unstarted.items()):
                try:
                    self._start_observer(subscription, partial(self._call_plugin, plugin))
                except Unavailable as error:
                    if not self._retry_at:
                        _logger.error("node %s: plugin %s gets its events late: %s", self._node, plugin, error)
                    self._retry_at = time.monotonic() + _RETRY_S
                    return
                del self._unstarted[plugin]
            self._retry_at = 0.0

    def _start_observer(self, subscription: Subscription, callback: Callable[[Event], object]) -> None:
        name = f"raftplug-events-{self._node}"
        thread = self._clock.start(name, _observe, subscription, callback)
        self._threads = [*(other for other in self._threads if other.is_alive()), thread]

    def _call_plugin(self, plugin: str, event: Event) -> None:
        if event.kind == LOST:
            text = "node %s: plugin %s observes too slowly: %d events were dropped"
            _logger.error(text, self._node, plugin, event.details["count"])
            return
        more = {} if event.group is None else {"group": event.group}
        self._plugins.events(_HOOK + event.kind, only=plugin, node=event.node, **more, **event.details)


def _size_of(value: object) -> int:
    """Return the encoded size of plain data; 0 for other objects."""
    try:
        return len(encode(value))
    except InvalidTransition:
        return 0


def call_for_each(subscription: Subscription, callback: Callable[[Event], object]) -> None:
    """Call `callback` with each event until the subscription ends, continuing even if it raises."""
    generation = forks.generation
    has_raised = False
    for event in subscription:
        try:
            callback(event)
        except BaseException as raised:
            if not has_raised:
                has_raised = True
                log_raised(_logger, raised, "an event callback raised an exception (logged once)")
        if generation != forks.generation:
            return  # The observer forked, and this is the child.


def _observe(subscription: Subscription, callback: Callable[[Event], object]) -> None:
    threads.here.is_own = True
    call_for_each(subscription, callback)
