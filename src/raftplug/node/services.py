"""The services of a node: servers of plugins that run beside it, such as one for another system's protocol.

One thread runs one asyncio event loop for all services of a node.  No thread of the node waits for it, so a service
that raises, hangs or blocks the loop can hold up other services, and no group.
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

from raftplug import urls
from raftplug._base.ids import listed
from raftplug._util import forks, threads
from raftplug._util.foreign import described, trace_of
from raftplug._util.reporters import Reporter, collecting
from raftplug.errors import InvalidArgument
from raftplug.node.machines import Machines
from raftplug.plugins import Plugins, without_secrets
from raftplug.problems import Problem

if TYPE_CHECKING:
    from raftplug.node.node import Node

_logger = logging.getLogger("raftplug")
_BACKOFF_S: Final = (0.1, 30.0)  # Before the first restart, and the longest; a service that ran for longer is sound.
_BEAT_S: Final = 1.0
_BLOCKED_S: Final = 3.0  # Without a beat for so long the event loop is blocked.


class _Service:
    """One URL that a node serves.  The services' thread changes it, any thread reads it."""

    def __init__(self, url: str, groups: Machines, plugins: Plugins) -> None:
        parts = urls.parse(url, what="serve= URL")
        self.serve: Any = plugins.service(parts.scheme)
        self.url = url.strip()
        self.group = ",".join([value for name, value in parts.pairs if name == "group"] or [self._find(groups)])
        if self.group not in groups:
            raise InvalidArgument(
                f"{parts.scheme}://… names the group {self.group!r}, which this node does not host; it hosts: "
                f"{listed(groups)}"
            )
        self.shown = parts.options.get("advertise", urls.build(parts.scheme, parts.host, parts.port, parts.path))
        head, _, query = self.url.partition("?")
        self._secret = f"{head}?" + "&".join(pair for pair in query.split("&") if not pair.startswith("group="))
        self.is_running = False
        self.restarts = 0
        self.error: str | None = None
        self.task: asyncio.Task[None] | None = None  # A loop keeps no task alive.
        check = getattr(self.serve, "check", None)
        if check is not None:
            check(self.url)  # A service may refuse its URL, with InvalidArgument, before the node starts.

    def _find(self, groups: Machines) -> str:
        """The first group of the earliest entry in the service's `machines` that has one; `object` matches any."""
        wanted = getattr(self.serve, "machines", object)
        kinds = list(wanted) if isinstance(wanted, list | tuple) else [wanted]
        scheme = urls.scheme_of(self.url)
        if not all(isinstance(kind, str | type) for kind in kinds):
            raise InvalidArgument(f"service {scheme!r}: `machines` must be a tuple of names and classes")
        for kind in kinds:
            for group, machine in groups.items():
                if groups.names.get(group) == kind if isinstance(kind, str) else isinstance(machine, kind):
                    return group
        for group, machine in groups.items():
            if machine is None and group not in groups.names:
                return group  # The program's own factory has not been called yet.
        names = " or ".join(kind if isinstance(kind, str) else kind.__name__ for kind in kinds)
        raise InvalidArgument(
            f"{scheme}://… needs a group with the state machine {names}: add one, or choose among {listed(groups)} "
            "with ?group=NAME"
        )

    def without_secrets(self, text: str) -> str:
        return without_secrets(text.replace(self.url, self.shown), self._secret)


class Services:
    """The services of one node.  Any thread may call the methods.

    Args:
        node: each service gets it.
        urls: of the services, such as `beanstalkd://0.0.0.0:11300?group=jobs`; without `group=` for the first group
            that the service can serve.
        groups: the state machines that the node carries.
        plugins: have the services, by URL scheme.
        reporters: gets the listeners of the services while they listen.

    Raises:
        InvalidArgument: one of them is no URL, or stands twice, no plugin serves it, or the node lacks its group.
    """

    def __init__(
        self, node: Node, urls: Iterable[str], groups: Machines, plugins: Plugins, reporters: set[Reporter]
    ) -> None:
        if isinstance(urls, str):
            raise InvalidArgument("serve= must be a list of URLs")
        self._node, self._groups, self._plugins, self._reporters = node, groups, plugins, reporters
        self._standby: Services | None = None
        self._services = [_Service(url, groups, plugins) for url in urls]
        if len({each.url for each in self._services}) < len(self._services):
            raise InvalidArgument("serve= has a duplicate URL")
        self._may_run = threading.Event()
        self._stopping = False
        self._beat_at = 0.0
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop = asyncio.Event()

    def prepare(self) -> None:
        """Start the thread; it waits for `start`, or `stop`.

        Raises:
            Unavailable: this process can have no more threads.
            OSError: it can open no more files.
        """
        self.stop(_BLOCKED_S)
        self._stopping = False  # A failed start of the node may be repeated.
        self._may_run.clear()
        self._stop, self._loop = asyncio.Event(), None
        self._thread = threads.start(f"raftplug-services-{self._node.id}", self._run)
        self._selector = selectors.DefaultSelector()
        self._loop = asyncio.SelectorEventLoop(self._selector)
        forks.follow(self)

    def forked(self) -> None:
        """In a forked child: give up its copies of the sockets, so that their ports are free when the parent ends.

        The descriptors stay open, on another file, since the sockets' objects will close them.
        """
        null = os.open(os.devnull, os.O_RDWR)
        for key in (self._selector.get_map() or {}).values():
            os.dup2(null, key.fd, inheritable=False)
        os.close(null)

    @contextlib.contextmanager
    def standby(self, reason: Callable[[], str]) -> Iterator[None]:
        """Run the `standby` of the services that have one, until `start` or the end of the block."""
        able = [each.url for each in self._services if hasattr(each.serve, "standby") and not self._beat_at]
        standby = self._standby = Services(self._node, able, self._groups, self._plugins, set())
        for each in standby._services:
            each.serve = partial(each.serve.standby, reason=reason)
        try:
            if able:
                standby.prepare()
                standby.start()
            yield
        finally:
            standby.stop(_BLOCKED_S)

    def start(self) -> None:
        """Run the services: the node runs."""
        if self._standby is not None:
            self._standby.stop(_BLOCKED_S)  # It holds their ports.
        self._beat_at = time.monotonic()
        self._may_run.set()

    def stop(self, timeout_s: float = 0.0) -> None:
        """Cancel the services, and wait at most `timeout_s` seconds for their end, unless one of them calls this."""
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
        """The URLs of all services, as `status` shows them."""
        return [each.shown for each in self._services]

    def status(self, group: str) -> list[dict[str, Any]]:
        """A group's services, each as `{"url", "state", "restarts", "error"}`.

        The URL is the one that `advertise=` in it names, if that is there.
        The state is "running", "restarting", or "blocked": some service blocks the event loop of all.
        """
        is_blocked = time.monotonic() - self._beat_at > _BLOCKED_S
        return [
            {
                "url": each.shown,
                "state": "blocked" if is_blocked else "running" if each.is_running else "restarting",
                "restarts": each.restarts,
                "error": each.error,
            }
            for each in self._services
            if each.group == group
        ]

    def problems(self) -> list[Problem]:
        """The services that accept no connections."""
        if self._stopping or not self._beat_at:
            return []
        if time.monotonic() - self._beat_at > _BLOCKED_S:
            return [Problem("service_down", "a service blocks the event loop of all services")]
        down = (each for each in self._services if each.error is not None and not each.is_running)
        return [Problem("service_down", f"service {each.shown} is restarting: {each.error}") for each in down]

    # ------------------------------------------------- in the services' thread

    def _run(self) -> None:
        threads.here.is_own = True
        self._may_run.wait()
        if self._loop is None:
            return
        with contextlib.closing(self._loop) as loop:
            loop.set_exception_handler(_report)
            main = loop.create_task(self._serve())
            while not main.done():
                try:
                    loop.run_until_complete(main)
                except BaseException as error:  # SystemExit in a task ends a loop; the other services go on.
                    _logger.error("node %s: a task of a service raised %s", self._node.id, described(error))

    async def _serve(self) -> None:
        """Keep the services running until `stop`, then cancel every task of the loop."""
        this = asyncio.current_task()
        with collecting(self._reporters):
            for each in self._services:
                each.task = asyncio.create_task(self._keep(each))
        while not self._stopping:
            self._beat_at = time.monotonic()
            with contextlib.suppress(TimeoutError, asyncio.CancelledError):
                await asyncio.wait_for(self._stop.wait(), _BEAT_S)
        cancelled: set[asyncio.Task[Any]] = set()
        while left := asyncio.all_tasks() - {this}:
            for task in left - cancelled:  # Each once: a second time would interrupt its cleanup.
                task.cancel()
            cancelled |= left
            await asyncio.wait(left)
        await asyncio.get_running_loop().shutdown_asyncgens()

    async def _keep(self, service: _Service) -> None:
        """Run a service until the node stops.  When it ends it is started again, after a pause that doubles."""
        pause, logged = _BACKOFF_S[0], ""
        while not self._stopping:
            began, service.is_running = time.monotonic(), True
            trace = ""
            try:
                await service.serve(self._node, service.group, service.url)
                text = "it returned"
            except BaseException as error:  # Also SystemExit, and a CancelledError that is not from `stop`.
                while isinstance(error, BaseExceptionGroup):  # Of a TaskGroup: the first error is the reason.
                    error = error.exceptions[0]
                text, trace = service.without_secrets(described(error)), service.without_secrets(trace_of(error))
            service.is_running = False
            if self._stopping:
                return
            if time.monotonic() - began > _BACKOFF_S[1]:
                pause, logged = _BACKOFF_S[0], ""
            service.error = text
            if text != logged:
                logged = text
                _logger.error("service %s is restarting: %s", service.shown, text)
                if trace:
                    _logger.debug("%s", trace)
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(pause)
            pause = min(2 * pause, _BACKOFF_S[1])
            service.restarts += 1


def _report(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an exception that no task handles.  Python 3.11 also reports each connection whose task was cancelled."""
    if not isinstance(context.get("exception"), asyncio.CancelledError):
        loop.default_exception_handler(context)
