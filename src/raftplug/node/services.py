"""Runs the *services* of a node: servers from plugins, such as one that speaks another system's protocol.

A service is a coroutine function that a plugin registers for a URL scheme.  It receives the node, a group and its URL,
and serves until it is cancelled.  If it returns or raises before then, it is restarted.

One thread runs one asyncio event loop for all of a node's services.  No other thread of the node waits for it, so a
service that raises, hangs or blocks that event loop can delay other services, but not the groups.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import selectors
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftplug import reading, urls
from raftplug.base.ids import listed
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import described, trace_of
from raftplug.node.machines import Machines
from raftplug.plugins import Plugins, without_secrets
from raftplug.problems import Problem
from raftplug.runtime import forks, threads
from raftplug.runtime.reporters import Reporter, collecting

if TYPE_CHECKING:
    from raftplug.node.node import Node

_logger = logging.getLogger("raftplug")
_FIRST_PAUSE_S: Final = 0.1  # The delay before a service is restarted.  It doubles with each failure.
_MAX_PAUSE_S: Final = 30.0  # The maximum delay.  A service that ran longer than this resets the delay.
_BEAT_S: Final = 1.0  # How often the asyncio loop records the time, to show that it is running.
_BLOCKED_S: Final = 3.0  # The asyncio loop counts as blocked if it has not recorded the time for this long.


class _Service:
    """One URL that a node serves, and the state of its server.  The services' thread changes it; any thread reads it.

    Attributes:
        serve: the plugin's coroutine function.
        url: the URL as it was given; it may contain secrets.
        group: the group that the service serves.
        shown: the URL for logs and status: the `advertise` option if there is one, otherwise the URL without secrets.
        error: why the service last ended; None if it never has.
    """

    def __init__(self, url: str, groups: Machines, plugins: Plugins) -> None:
        parts = urls.parse(url, what="serve= URL")
        self.serve: Any = plugins.service(parts.scheme)
        self.url = url.strip()
        named_groups = [value for name, value in parts.pairs if name == "group"]
        # `group=` may appear only once.  Joining repeated values gives an unknown name, which is refused below.
        self.group = ",".join(named_groups) if named_groups else self._default_group(groups)
        if self.group not in groups:
            raise InvalidArgument(
                f"{parts.scheme}://… names the group {self.group!r}, which this node does not host; it hosts: "
                f"{listed(groups)}"
            )
        self.shown = parts.options.get("advertise", urls.build(parts.scheme, parts.host, parts.port, parts.path))
        head, _, query = self.url.partition("?")
        # Any URL option may be a secret to hide in error messages.  The group's name is exempt, as messages need it.
        secret_options = [pair for pair in query.split("&") if not pair.startswith("group=")]
        self._secret_url = f"{head}?" + "&".join(secret_options)
        self.is_running = False
        self.restarts = 0
        self.error: str | None = None
        self.task: asyncio.Task[None] | None = None  # asyncio holds tasks only weakly.
        check = getattr(self.serve, "check", None)
        if check is not None:
            check(self.url)  # A service may refuse its URL, with InvalidArgument, before the node starts.

    def _default_group(self, groups: Machines) -> str:
        """Return the group to serve if the URL names none.

        The service's `machines` attribute lists the state machines that it can serve, by name or class, in order of
        preference.  A service without that attribute can serve any state machine.
        """
        wanted = getattr(self.serve, "machines", object)  # The default matches every state machine.
        kinds = list(wanted) if isinstance(wanted, list | tuple) else [wanted]
        scheme = urls.scheme_of(self.url)
        if not all(isinstance(kind, str | type) for kind in kinds):
            raise InvalidArgument(f"service {scheme!r}: `machines` must be a tuple of names and classes")
        for kind in kinds:
            for group, machine in groups.items():
                if isinstance(kind, str):
                    if groups.names.get(group) == kind:
                        return group
                elif isinstance(machine, kind):
                    return group
        for group, machine in groups.items():
            if machine is None and group not in groups.names:
                return group  # A user's factory has not been called yet, and may create a suitable state machine.
        names = " or ".join(kind if isinstance(kind, str) else kind.__name__ for kind in kinds)
        raise InvalidArgument(
            f"{scheme}://… needs a group with the state machine {names}: add one, or choose among {listed(groups)} "
            "with ?group=NAME"
        )

    def state(self) -> str:
        return "running" if self.is_running else "restarting"

    def without_secrets(self, text: str) -> str:
        """Return `text`, such as an error message, with the secrets from this service's URL removed."""
        return without_secrets(text.replace(self.url, self.shown), self._secret_url)


def require_authentication(serve: object, url: str) -> None:
    """Raise InvalidArgument if the service `serve` would let clients bypass the node's cluster key at this URL.

    The rule is the node's, not the kit's `Listener`'s, so that it also covers a plugin that opens its own socket.
    """
    parts = urls.parse(url, what="serve= URL")
    if getattr(serve, "controls_access", False) or parts.options.get("tokens") or parts.options.get("clients"):
        return
    try:
        is_accepted = reading.boolean(parts.options.get("insecure") or "no")
    except InvalidArgument as error:
        raise InvalidArgument(f"service option insecure: {error}") from None
    if not is_accepted:
        raise InvalidArgument(
            f"the cluster has a key, but any process on this host could use {parts.scheme}:// without one: give the "
            "service tokens=FILE or clients=FILE, whichever it supports, or set insecure=yes"
        )


class Services:
    """Starts, restarts and stops one node's services, and reports their state.  Any thread may call it.

    Args:
        node: the node, which is passed to each service.
        urls: the services' URLs, such as `beanstalkd://0.0.0.0:11300?group=jobs`.  Without `group=`, a service uses the
            first group that it can serve.
        groups: the state machines that the node hosts.
        plugins: provides the services, by URL scheme.
        reporters: a set to which the services' listeners are added while they are listening.
        has_key: whether the node has a cluster key.  Each service must then authenticate its clients.

    Raises:
        InvalidArgument: a URL is invalid or repeated, no plugin serves it, the node does not host its group, or its
            clients could bypass the cluster key.
    """

    def __init__(
        self,
        node: Node,
        urls: Iterable[str],
        groups: Machines,
        plugins: Plugins,
        reporters: set[Reporter],
        has_key: bool = False,
    ) -> None:
        if isinstance(urls, str):
            raise InvalidArgument("serve= must be a list of URLs, not a str: put the URL in a list")
        self._node = node
        self._groups = groups
        self._plugins = plugins
        self._reporters = reporters
        self._standby: Services | None = None
        self._services = [_Service(url, groups, plugins) for url in urls]
        for service in self._services if has_key else ():
            require_authentication(service.serve, service.url)
        if len({service.url for service in self._services}) < len(self._services):
            raise InvalidArgument("serve= has a duplicate URL: list each service once")
        self._may_run = threading.Event()
        self._stopping = False
        self._beat_at = 0.0  # When the asyncio loop last showed that it is running; 0 before `start`.
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop = asyncio.Event()

    def prepare(self) -> None:
        """Start the services' thread, which then waits for `start` or `stop`.

        Raises:
            Unavailable: this process cannot start more threads.
            OSError: this process cannot open more files.
        """
        self.stop(_BLOCKED_S)
        self._stopping = False  # A failed node startup may be retried.
        self._may_run.clear()
        self._stop = asyncio.Event()
        self._loop = None  # If one of the next steps fails, the thread finds no loop, and ends.
        self._thread = threads.start(f"raftplug-services-{self._node.id}", self._run)
        self._selector = selectors.DefaultSelector()
        self._loop = asyncio.SelectorEventLoop(self._selector)
        forks.follow(self)

    def forked(self) -> None:
        """In a forked child, release the inherited sockets, so that their ports become free when the parent exits.

        The descriptors are redirected to the null device instead of closed, since the socket objects will close them.
        """
        null = os.open(os.devnull, os.O_RDWR)
        for key in (self._selector.get_map() or {}).values():
            os.dup2(null, key.fd, inheritable=False)
        os.close(null)

    @contextlib.contextmanager
    def standby(self, reason: Callable[[], str]) -> Iterator[None]:
        """Run each service's `standby` function, if it has one, until `start` or the end of the `with` block.

        This lets a service answer health checks while the node cannot start yet, giving `reason()` as the cause.
        """
        has_started = bool(self._beat_at)
        standby_urls = [
            service.url for service in self._services if hasattr(service.serve, "standby") and not has_started
        ]
        standby = Services(self._node, standby_urls, self._groups, self._plugins, reporters=set())
        self._standby = standby
        for service in standby._services:
            service.serve = partial(service.serve.standby, reason=reason)
        try:
            if standby_urls:
                standby.prepare()
                standby.start()
            yield
        finally:
            standby.stop(_BLOCKED_S)

    def start(self) -> None:
        """Let the services run.  Call it after `prepare`, once the node is running."""
        if self._standby is not None:
            self._standby.stop(_BLOCKED_S)  # The standby servers are using the same ports.
        self._beat_at = time.monotonic()
        self._may_run.set()

    def stop(self, timeout_s: float = 0.0) -> None:
        """Cancel the services, and wait up to `timeout_s` seconds for them to finish.

        When called from a service, it does not wait.
        """
        if self._thread is None:
            return
        self._stopping = True
        self._may_run.set()
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._stop.set)
        if timeout_s and self._thread is not threading.current_thread():
            self._thread.join(timeout_s)
            if self._thread.is_alive():
                text = "node %s: a service is still running %g s after it was cancelled: not waiting for it"
                _logger.error(text, self._node.id, timeout_s)

    def urls(self) -> list[str]:
        """Return the URLs of all services, as `status` shows them."""
        return [service.shown for service in self._services]

    def status(self, group: str) -> list[dict[str, Any]]:
        """Return a group's services, each as `{"url", "state", "restarts", "error"}`.

        The URL is the value of the `advertise=` option, if there is one.  The state is "running", "restarting" or
        "blocked".  "blocked" means that some service is blocking the event loop that all services share.
        """
        is_blocked = self._is_blocked()
        return [
            {
                "url": service.shown,
                "state": "blocked" if is_blocked else service.state(),
                "restarts": service.restarts,
                "error": service.error,
            }
            for service in self._services
            if service.group == group
        ]

    def problems(self) -> list[Problem]:
        """Return a problem for each service that accepts no connections."""
        if self._stopping or not self._beat_at:
            return []
        if self._is_blocked():
            return [Problem("service_down", "a service blocks the event loop of all services")]
        down = (service for service in self._services if service.error is not None and not service.is_running)
        return [Problem("service_down", f"service {service.shown} is restarting: {service.error}") for service in down]

    def _is_blocked(self) -> bool:
        return time.monotonic() - self._beat_at > _BLOCKED_S

    # ------------------------------------------------- in the services' thread

    def _run(self) -> None:
        """The body of the services' thread: wait for `start`, then run the asyncio loop until `stop`."""
        threads.here.is_own = True
        self._may_run.wait()
        if self._loop is None:
            return
        with contextlib.closing(self._loop) as loop:
            loop.set_exception_handler(_log_unhandled)
            main = loop.create_task(self._serve())
            while not main.done():
                try:
                    loop.run_until_complete(main)
                # A SystemExit in any task stops the loop.  Log it and resume, so that other services continue.
                except BaseException as error:
                    _logger.error("node %s: a task of a service raised %s", self._node.id, described(error))

    async def _serve(self) -> None:
        """Keep the services running until `stop`, then cancel every task of the loop."""
        this = asyncio.current_task()
        with collecting(self._reporters):
            for service in self._services:
                service.task = asyncio.create_task(self._supervise(service))
        while not self._stopping:
            self._beat_at = time.monotonic()
            with contextlib.suppress(TimeoutError, asyncio.CancelledError):
                await asyncio.wait_for(self._stop.wait(), _BEAT_S)

        cancelled: set[asyncio.Task[Any]] = set()
        while left := asyncio.all_tasks() - {this}:  # A task that cleans up may start others.
            for task in left - cancelled:  # Only once: a second cancellation would interrupt its cleanup.
                task.cancel()
            cancelled |= left
            await asyncio.wait(left)
        await asyncio.get_running_loop().shutdown_asyncgens()

    async def _supervise(self, service: _Service) -> None:
        """Run a service until the node stops, restarting it with exponential backoff whenever it ends."""
        pause_s = _FIRST_PAUSE_S
        logged = ""  # A service that keeps failing with the same error is logged once.
        while not self._stopping:
            began = time.monotonic()
            service.is_running = True
            trace = ""
            try:
                await service.serve(self._node, service.group, service.url)
                text = "it returned"
            except BaseException as error:  # Also SystemExit, and a CancelledError that is not from `stop`.
                while isinstance(error, BaseExceptionGroup):  # Report a TaskGroup's first error as the reason.
                    error = error.exceptions[0]
                text = service.without_secrets(described(error))
                trace = service.without_secrets(trace_of(error))
            service.is_running = False
            if self._stopping:
                return
            if time.monotonic() - began > _MAX_PAUSE_S:
                pause_s = _FIRST_PAUSE_S
                logged = ""
            service.error = text
            if text != logged:
                logged = text
                _logger.error("service %s is restarting: %s", service.shown, text)
                if trace:
                    _logger.debug("%s", trace)
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)
            service.restarts += 1


def _log_unhandled(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an unhandled exception, except cancellations, which Python 3.11 reports for each cancelled connection."""
    if not isinstance(context.get("exception"), asyncio.CancelledError):
        loop.default_exception_handler(context)
