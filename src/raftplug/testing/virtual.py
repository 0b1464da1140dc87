"""`VirtualCluster`: three nodes and a client on a virtual clock."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import inspect
import selectors
from collections.abc import Callable, Coroutine, Generator, Mapping
from datetime import timedelta
from typing import Any, TypeVar, cast

from raftplug.arguments import LONGEST_S, seconds
from raftplug.base.ids import Id
from raftplug.base.settings import Settings, settings_of
from raftplug.core import Future
from raftplug.errors import InvalidArgument
from raftplug.runtime.threads import here
from raftplug.testing._descriptions import describe_condition, describe_loops, with_replicas
from raftplug.testing.clock import VirtualClock
from raftplug.testing.nodes import ThreeNodes

_T = TypeVar("_T")


class VirtualCluster(ThreeNodes):
    """Like `ThreeNodes`, but on a virtual clock that jumps to the next deadline whenever all threads are waiting.

    ::

        with VirtualCluster("primitives") as cluster:
            assert Lease(cluster.client, "cleanup", ttl=3600, holder="a").obtain()
            cluster.sleep(3601)
            assert Lease(cluster.client, "cleanup", ttl=3600, holder="b").obtain()

    Every `Node` and `Client` that connects to the cluster's `url` uses the virtual clock.  Their threads, the thread
    that entered the `with` block and the threads started by `spawn` run one at a time.  So the cluster makes progress
    only while the test waits for a future, a call or `sleep`.  Clusters that are open in the same thread share a clock.

    Write a regular test function, not an `async def` one, and pass coroutines to `run`.  Ids and election timeouts are
    random, so the leader differs between runs.  Nodes and clients on other URLs use real time.

    Args:
        machine: the state machine's class, another factory for it, or the name of an installed plugin.
        settings: the settings of the nodes and the client.
        options: passed to the state machine factory, if it requires an `options` argument.
        group: the name of the cluster's only group.
    """

    def __init__(
        self,
        machine: Callable[..., Any] | str,
        settings: Settings | None = None,
        *,
        options: Mapping[str, Any] | None = None,
        group: str = "default",
    ) -> None:
        super().__init__(machine, settings, options=options, group=group)
        self._clock = VirtualClock()
        self._failed: list[_Spawned] = []

    def __enter__(self) -> VirtualCluster:
        if self._is_open:
            raise InvalidArgument("the cluster is already open")
        if not isinstance(asyncio._get_running_loop(), _EventLoop | None):
            raise InvalidArgument(
                "a running event loop cannot follow the virtual clock: write a plain test, and use cluster.run(main())"
            )
        clock = self._clock = self._hub.clock = here.clock if isinstance(here.clock, VirtualClock) else VirtualClock()
        clock.settle_us = max(clock.settle_us, 3000 * settings_of(self._settings).election_timeout_ms)
        with contextlib.ExitStack() as ending:
            ending.enter_context(clock)
            self._is_open = True  # A state machine may sleep while it is created.
            ending.callback(setattr, self, "_is_open", False)
            super().__enter__()
            ending.push(self._ending)
            self._ending = ending.pop_all()
        return self

    def __exit__(self, *raised: object) -> None:
        # Take the list before closing, to ignore spawned functions that fail only because the cluster closes.
        failed, self._failed = self._failed, []
        super().__exit__(*raised)
        for future in failed:
            if not future.is_retrieved and not any(raised):
                future.result()

    async def __aenter__(self) -> VirtualCluster:
        raise InvalidArgument("use `with` in a plain test, and cluster.run(main()) for coroutines")

    async def __aexit__(self, *_: object) -> None:
        """Never called.  It must exist because Python looks it up before it calls `__aenter__`."""

    def leader(self) -> Id:
        """Run the cluster until all running nodes agree on a running leader, and return the leader's id."""

        def agreed() -> set[Id | None]:
            leaders = {node.leader for node in self.nodes.values()}
            return leaders if len(leaders) == 1 and leaders <= self.nodes.keys() else set()

        return cast(Id, self.wait_until(agreed).pop())

    def now(self) -> float:
        """Return the virtual monotonic time, in seconds."""
        return self._clock.monotonic()

    def sleep(self, delay: float | timedelta) -> None:
        """Run the cluster for `delay` virtual seconds.  Callbacks and state machines may call it, too.

        Raises:
            InvalidArgument: the delay is invalid, or the cluster is closed.  This exception ends a spawned thread
                that sleeps in a loop.
        """
        limit = seconds(delay.total_seconds() if isinstance(delay, timedelta) else delay, "delay")
        if limit is None:
            raise InvalidArgument(f"delay must be at most {LONGEST_S:,.0f} seconds, not {delay!r}")
        self._require_open()
        self._clock.wait(lambda: not self._is_open, limit)
        self._require_open()

    def wait_until(self, condition: Callable[[], _T], timeout: float = 60.0) -> _T:
        """Run the cluster until `condition` returns a true value, and return that value.

        Args:
            condition: called every 10 ms of virtual time, and less often as the wait grows long.
            timeout: the longest wait, in virtual seconds.

        Raises:
            TimeoutError: the condition was still false at the timeout.
        """
        _require_plain(condition)
        began = self.now()
        while not (result := condition()):
            waited = self.now() - began
            if waited >= timeout:
                text = f"the condition is still false after {timeout:g} virtual seconds"
                replicas = describe_loops((id, node._loop) for id, node in self.nodes.items())
                raise TimeoutError(with_replicas(f"{text}: {describe_condition(condition)}", replicas))
            self.sleep(min(max(0.01, waited / 10), timeout - waited))
        return result

    def spawn(self, function: Callable[..., _T], *args: Any, **kwargs: Any) -> Future[_T]:
        """Call a function in a new thread that runs on the virtual clock, and return a future of its result.

        If the function raises and nobody retrieves the future's result or exception, the exception is raised at the end
        of the cluster's `with` block.
        """
        self._require_open()
        _require_plain(function)
        future = _Spawned()

        def call() -> None:
            try:
                result = function(*args, **kwargs)
            except BaseException as error:
                self._failed.append(future)
                future.set_exception(error)
            else:
                future.set_result(result)

        self._clock.start("spawned", call)
        return future

    def run(self, main: Coroutine[Any, Any, _T]) -> _T:
        """Like `asyncio.run`, but on the virtual clock, which also drives `asyncio.sleep`, timeouts and `to_thread`."""
        with asyncio.Runner(loop_factory=lambda: _EventLoop(self)) as runner:
            return runner.run(main)


def _require_plain(function: Callable[..., object]) -> None:
    if inspect.iscoroutinefunction(function):
        raise InvalidArgument("expected a plain function, not an async one: use cluster.run for coroutines")


class _Spawned(Future):  # type: ignore[misc, type-arg, unused-ignore]
    """A future that records whether anyone has retrieved its result or exception."""

    is_retrieved = False

    def result(self, timeout: Any = None) -> Any:
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: Any = None) -> BaseException | None:
        error: BaseException | None = super().exception(timeout)
        self.is_retrieved = True
        return error

    def add_done_callback(self, fn: Callable[[Any], object]) -> None:
        self.is_retrieved = True
        super().add_done_callback(fn)

    def __await__(self) -> Generator[Any, None, Any]:
        self.is_retrieved = True
        return (yield from super().__await__())


class _Selector(selectors.DefaultSelector):  # type: ignore[misc, valid-type, unused-ignore]
    def __init__(self, clock: VirtualClock) -> None:
        super().__init__()
        self._clock = clock

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        poll = super().select
        self._clock.wait(lambda: poll(0), timeout)
        return poll(0)


class _EventLoop(asyncio.SelectorEventLoop):
    def __init__(self, cluster: VirtualCluster) -> None:
        self._cluster = cluster
        super().__init__(_Selector(cluster._clock))

    def time(self) -> float:
        return self._cluster.now()

    def run_in_executor(  # type: ignore[override]
        self, executor: concurrent.futures.Executor | None, func: Callable[..., _T], *args: Any
    ) -> asyncio.Future[_T]:
        if executor is not None:
            return super().run_in_executor(executor, func, *args)
        return asyncio.wrap_future(self._cluster.spawn(func, *args), loop=self)  # type: ignore[arg-type, unused-ignore]
