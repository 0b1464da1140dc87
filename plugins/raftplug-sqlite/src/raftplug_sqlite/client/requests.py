"""The lowest part of the SQL client: sends requests through a `Client` or a `Node`, and limits the waits for them.

A method that returns `Steps` is a generator that yields the futures it waits for.  `raftplug.facade` runs such a
generator, either blocking or in asyncio.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable
from itertools import count
from typing import Any, Final

from raftplug import Client, Consistency, Future, Node, arguments
from raftplug.errors import TransitionFailed, Unavailable
from raftplug.facade import Steps, wait_done
from raftplug_sqlite.client.leases import LEASE_S
from raftplug_sqlite.results import Result

_UPGRADE_POLL_S: Final = 0.5
_NOT_UPGRADED: Final = (
    "the group still runs an earlier version of the sqlite machine, which rises once all its members run the current "
    "release: start or upgrade the members that `raftplug status` names, or remove them"
)
# How the state machine refuses an operation or a field that belongs to a later revision than the group runs.
_TOO_NEW: Final = re.compile(r'\w+: unknown field |a dict like \{"op": …\} is wanted, with one of execute, begin, ')


class Requests:
    """Sends requests to one group.  Deadlines are `time.monotonic` values.

    Attributes:
        target: the client or node that carries the requests.
        client: the target if it is a `Client`, and None if it is a node.
        group: the name of the group.
        timeout: the time limit in seconds for each request.
    """

    def __init__(self, target: Client | Node, group: str | None, timeout: float, is_async: bool = False) -> None:
        self.target = target
        self.client = target if isinstance(target, Client) else None
        self.group = target.group if isinstance(target, Client) else group
        self.timeout = timeout
        self._is_async = is_async  # Whether the methods run in an asyncio event loop.

    def propose(self, transition: Result) -> Any:
        """Propose a transition, and return its future."""
        if isinstance(self.target, Client):
            return self.target.propose_async(transition, self.timeout)
        return self.target.propose(transition, timeout=self.timeout, group=self.group)

    def read(self, query: Result, consistency: Consistency, at: Any = None, timeout: float | None = None) -> Any:
        """Start a read, and return its future.  `at` names the node that must answer."""
        timeout = timeout or self.timeout
        if isinstance(self.target, Client):
            return self.target.read_async(query, timeout, consistency=consistency, at=at)
        return self.target.read_async(query, timeout=timeout, group=self.group, consistency=consistency)

    def wait(self, query: Result, timeout: float) -> Any:
        """Start waiting until `query` has a true result, and return the future."""
        if isinstance(self.target, Client):
            return self.target.wait_async(query, timeout)
        return self.target.wait_async(query, timeout=timeout, group=self.group)

    def once_supported(self, send: Callable[..., Steps[Any]], *arguments: Any) -> Steps[Any]:
        """Call `send`, which proposes a transition, and repeat it while the group's revision is too old for that.

        A group that an earlier release has stored reaches the current revision once all its members are upgraded.
        Raise Unavailable if that takes longer than the timeout.
        """
        deadline = self.deadline()
        while True:
            try:
                return (yield from send(*arguments))
            except TransitionFailed as error:
                if not _TOO_NEW.match(error.message):
                    raise
            if (left := deadline - time.monotonic()) <= 0:
                raise Unavailable(_NOT_UPGRADED)
            yield from self.ends_within(Future(), min(left, _UPGRADE_POLL_S))  # Sleeps: the future never completes.

    # -- timers --------------------------------------------------------------------------------------------------------

    def _timeout_s(self) -> float:
        seconds = arguments.seconds(self.timeout)
        return math.inf if seconds is None else seconds

    def deadline(self, seconds: float = math.inf) -> float:
        """Return the deadline of a wait that begins now, and is limited by both `seconds` and `self.timeout`."""
        return time.monotonic() + min(seconds, self._timeout_s())

    def is_in_time(self, future: Any, deadline: float) -> Steps[bool]:
        """Wait for a request that has just been sent.  Return False if there is no response soon after `deadline`.

        Usually the request's own timeout is about as early.  Then return True immediately, which saves a timer.
        """
        seconds = max(deadline - time.monotonic(), 0) + LEASE_S / 10
        return seconds >= self._timeout_s() or (yield from self.ends_within(future, seconds))

    def ends_within(self, future: Any, seconds: float) -> Steps[bool]:
        """Wait for `future` for at most `seconds`, and return whether it is done.  Do not raise its error.

        A node offers no timer.  To avoid a thread for each wait, use the caller's own thread or event loop then.
        """
        seconds = max(seconds, 0)
        if isinstance(self.target, Client):
            woken, wake = _woken_by(future)
            self.target.sleep_async(seconds, then=wake)
            yield woken
        elif self._is_async:
            import asyncio  # Blocking programs need not load it.

            woken, wake = _woken_by(future)
            timer = asyncio.get_running_loop().call_later(seconds, wake)
            try:
                yield woken
            finally:
                timer.cancel()
        else:
            wait_done(future, seconds)
        return bool(future.done())


def _woken_by(future: Any) -> tuple[Future[None], Callable[..., None]]:
    """Return a future that completes when `future` does, and a thread-safe function that completes it earlier."""
    woken: Future[None] = Future()
    calls = count()

    def wake(_: object = None) -> None:
        if not next(calls):
            woken.set_result(None)

    future.when_done(wake)
    return woken, wake
