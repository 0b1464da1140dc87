"""The service contract: the behavior that a node relies on when it runs a plugin's service.

Each check starts three nodes and runs the service alongside one of them, in a separate event loop::

    @pytest.mark.parametrize("check", service.checks(serve, Locks, "locks://127.0.0.1:0"), ids=str)
    def test_the_server_of_locks_keeps_its_contract(check):
        check()
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final
from unittest import SkipTest
from urllib.parse import urlsplit

from raftplug.base.ids import Id
from raftplug.inspection.faults import located
from raftplug.node.node import Node
from raftplug.testing.kits import Check, CheckFailed
from raftplug.testing.nodes import ThreeNodes

__all__ = ["checks"]

Serve = Callable[[Node, str, str], Awaitable[object]]
_TIMEOUT_S: Final = 60.0
_END_S: Final = 5.0  # How long a service may take to stop after it is cancelled.
_BLOCKED_S: Final = 3.0  # The same threshold at which a node considers the event loop blocked.
_TURN_S: Final = 0.02


def checks(serve: Serve, machine: Callable[[], Any] | str, url: str) -> list[Check]:
    """Return the checks for a service.

    Args:
        serve: the plugin's async service function.
        machine: the factory for the group's state machine, or the name of an installed state machine.
        url: the address to serve.  With port 0, each check picks a free port.  Without a port, the checks do not try
            to connect.
    """
    return [
        Check(each.__name__.strip("_").replace("_", " "), partial(_run, serve, machine, url, each)) for each in _CHECKS
    ]


def _run(serve: Serve, machine: Any, url: str, check: Callable[[_Service], None]) -> None:
    with ThreeNodes(machine) as three, contextlib.closing(_Service(serve, three, _with_port(url))) as service:
        check(service)


def _with_port(url: str) -> str:
    parts = urlsplit(url)
    if parts.port != 0:
        return url
    with socket.create_server((parts.hostname or "", 0)) as free:
        port = free.getsockname()[1]
    return parts._replace(netloc=f"{parts.netloc.removesuffix(':0')}:{port}").geturl()


class _Service:
    """Runs the service under test alongside a follower.  Its event loop has a separate thread, in case it blocks."""

    def __init__(self, serve: Serve, three: ThreeNodes, url: str) -> None:
        self.three = three
        self.node = next(node for id, node in three.nodes.items() if id != self.leader())
        self._serve = serve
        self._url = url
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._running: Future[None] | None = None

    def leader(self, *others: Id) -> Id:
        """Wait for a leader that is not in `others`, and return its id."""
        end = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < end:
            for node in self.three.nodes.values():
                if (found := node.leader) is not None and found not in others:
                    return found
            time.sleep(_TURN_S)
        raise CheckFailed(f"the nodes elected no leader within {_TIMEOUT_S:.0f} s")

    def start(self) -> None:
        """Start the service, and wait until it listens."""
        self._running = asyncio.run_coroutine_threadsafe(self._serve_on(), self._loop)
        self.insist("the service did not start listening")

    async def _serve_on(self) -> None:
        await self._serve(self.node, "default", self._url)

    def insist(self, what: str) -> None:
        """Raise CheckFailed unless the service is running, accepts connections and does not block the event loop."""
        end = time.monotonic() + _TIMEOUT_S
        while True:
            self._beat()
            if self._running is None or self._running.done():
                error = self._running and not self._running.cancelled() and self._running.exception()
                raise CheckFailed(
                    f"the service exited on its own: {located(error) if error else 'it returned'}; "
                    "a service must run until it is cancelled"
                )
            if self.accepts():
                break
            if time.monotonic() > end:
                raise CheckFailed(f"{what} at {self._url} within {_TIMEOUT_S:.0f} s")
            time.sleep(_TURN_S)

    def accepts(self) -> bool:
        """Return whether the service accepts a connection; always True if the URL has no port."""
        parts = urlsplit(self._url)
        if not parts.port:
            return True
        with contextlib.suppress(OSError), socket.create_connection((parts.hostname, parts.port), _TIMEOUT_S):
            return True
        return False

    def _beat(self) -> None:
        try:
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0), self._loop).result(_BLOCKED_S)
        except TimeoutError:
            raise CheckFailed(f"it blocks the event loop for {_BLOCKED_S:.0f} s: await, or use a thread") from None

    def cancel(self) -> None:
        """Cancel the service and any tasks it left behind, as a node does.  Raise CheckFailed if they do not stop."""
        self._beat()
        try:
            asyncio.run_coroutine_threadsafe(self._cancel(), self._loop).result(_END_S)
        except TimeoutError:
            raise CheckFailed(
                f"the service still runs {_END_S:.0f} s after it was cancelled: let CancelledError propagate"
            ) from None
        if urlsplit(self._url).port and self.accepts():
            # Let the loop accept the test connection.  If the loop were closed first, asyncio would warn.
            self._beat()
            raise CheckFailed(
                "it still accepts connections after cancellation: close its listener in a `finally` block"
            )

    @staticmethod
    async def _cancel() -> None:
        cancelled: set[asyncio.Task[Any]] = set()
        while left := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in left - cancelled:
                task.cancel()
            cancelled |= left
            await asyncio.wait(left)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(_END_S)
        if not self._thread.is_alive():
            self._loop.close()


# --------------------------------------------------------------------------------------------------------------- checks


def _it_listens_until_it_is_cancelled(service: _Service) -> None:
    service.start()
    service.cancel()


def _it_starts_again_at_the_same_address(service: _Service) -> None:
    for _ in range(3):
        service.start()
        service.cancel()


def _it_survives_a_change_of_the_leader(service: _Service) -> None:
    service.start()
    leader = service.leader()
    if leader == service.node.id:
        raise SkipTest("the service's own node became the leader during the check")
    service.three.kill(leader)
    service.leader(leader)
    for _ in range(10):  # The service may notice the new leader later than its node does.
        service.insist("the service accepted no connection")
        time.sleep(0.1)
    service.cancel()


_CHECKS: Final[Sequence[Callable[[_Service], None]]] = (
    _it_listens_until_it_is_cancelled,
    _it_starts_again_at_the_same_address,
    _it_survives_a_change_of_the_leader,
)
