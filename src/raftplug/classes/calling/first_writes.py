"""Holds a client's first writes until its class has been compared with the group's, and keeps their order.

Each of them asks the group, with its own timeout.  Their tasks resume in any order, and a later write need not ask at
all.  So the first task that knows the answer sends all held writes of its thread.  No task waits for another one, since
a blocking call in their thread would then never end.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextvars import copy_context
from typing import Any

from raftplug.core import Future
from raftplug.facade import Steps


class FirstWrites:
    """The held writes of all proxies with one client, group and class."""

    def __init__(self) -> None:
        self._has_passed = False
        self._held: dict[_HeldWrite, None] = {}  # In the order of the calls.

    def are_over(self) -> bool:
        """Return whether a write can be sent at once, without overtaking another."""
        return self._has_passed and not self._held

    def send(self, check: Steps[None], make_steps: Callable[[], Steps[Any]]) -> Steps[Any]:
        """Run the steps of a write as soon as its check, or that of another write, has passed."""
        write = _HeldWrite(make_steps)
        self._held[write] = None
        try:
            if not self._has_passed:
                yield from check
                self._has_passed = True
            for held in self._held.copy():
                if held.thread == _this_thread() or held is write:
                    del self._held[held]
                    held.start()
        except Exception:
            if write in self._held:  # Otherwise another task has sent it, and only that outcome is true.
                raise
        finally:
            self._held.pop(write, None)
        return (yield from write.finish())


class _HeldWrite:
    """A write whose first request another task may send.  Its own task then does the rest."""

    def __init__(self, make_steps: Callable[[], Steps[Any]]) -> None:
        self.thread = _this_thread()
        self._make_steps = make_steps
        self._context = copy_context()
        self._error: Exception | None = None

    def start(self) -> None:
        try:
            self._steps = self._make_steps()
            self._request: Future = self._context.run(next, self._steps)
        except Exception as error:
            self._error = error

    def finish(self) -> Steps[Any]:
        if self._error is not None:
            raise self._error
        try:
            while True:
                try:
                    result = yield self._request
                except BaseException as error:
                    self._request = self._steps.throw(error)
                else:
                    self._request = self._steps.send(result)
        except StopIteration as end:
            return end.value


def _this_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()  # A forked child must not send the writes of its parent.
