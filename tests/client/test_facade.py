"""Tests for `raftplug.facade`, whose `sync` and `coroutine` turn a generator into a blocking and an async method."""

from __future__ import annotations

import asyncio
import inspect
import pydoc
import threading
from collections.abc import Callable, Generator
from typing import Any

import pytest

from raftplug.core import Future
from raftplug.errors import InvalidArgument, QueryFailed
from raftplug.facade import Steps, coroutine, sync
from raftplug.runtime import threads


class Compacted(Exception):
    pass


class _Calls:
    def __init__(self, *futures: Future) -> None:
        self.futures = futures
        self.seen: list[Any] = []

    def _sum(self, first: int, *, last: int = 0) -> Steps[int]:
        """Add the results of all futures."""
        for future in self.futures:
            try:
                first += yield future
            except QueryFailed as error:
                raise Compacted(error.message) from None
            except BaseException as error:
                self.seen.append(type(error))
                raise
        return first + last


class Calls(_Calls):
    sum = sync(_Calls._sum)


class AsyncCalls(_Calls):
    sum = coroutine(_Calls._sum)


def run_sync(futures: list[Future], *arguments: Any, **options: Any) -> Any:
    return Calls(*futures).sum(*arguments, **options)


def run_async(futures: list[Future], *arguments: Any, **options: Any) -> Any:
    return asyncio.run(AsyncCalls(*futures).sum(*arguments, **options))


def done(value: Any) -> Future:
    future = Future()
    (future.set_exception if isinstance(value, BaseException) else future.set_result)(value)
    return future


@pytest.mark.parametrize("run", [run_sync, run_async])
def test_wrapped_generator_receives_future_results_and_errors_at_its_yield(run: Callable[..., Any]) -> None:
    later = Future()
    thread = threading.Timer(0.05, later.set_result, [10])
    thread.start()
    assert run([done(1), later], 100, last=1000) == 1111
    thread.join()
    assert run([], 5) == 5
    with pytest.raises(Compacted, match="17"):
        run([done(1), done(QueryFailed("Compacted", "17"))], 0)
    with pytest.raises(TypeError, match="missing 1 required positional argument"):
        run([])


def test_cancelling_the_coroutine_raises_cancelled_error_inside_the_generator() -> None:
    calls = AsyncCalls(Future())

    async def cancel() -> None:
        task = asyncio.create_task(calls.sum(0))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(cancel())
    assert calls.seen == [asyncio.CancelledError]


def test_sync_wrapper_raises_before_starting_on_a_thread_that_must_not_block(monkeypatch: pytest.MonkeyPatch) -> None:
    def add() -> Steps[None]:
        raise AssertionError("it began")
        yield

    monkeypatch.setattr(threads.here, "may_wait", False)
    with pytest.raises(InvalidArgument, match="add waits, which a state machine"):
        sync(add)()


def test_sync_and_coroutine_wrappers_keep_the_signature_and_docstring() -> None:
    for form, prefix in ((Calls.sum, ""), (AsyncCalls.sum, "async ")):
        shown = pydoc.plain(pydoc.render_doc(form)).replace("'int'", "int")  # Python 3.14 omits the quotes.
        assert f"{prefix}sum(self, first: int, *, last: int = 0) -> int\n    Add the results" in shown
        assert str(inspect.signature(form.__get__(Calls()))) == "(first: 'int', *, last: 'int' = 0) -> 'int'"
        assert form.__annotations__ == {"first": "int", "last": "int", "return": "int"}
    assert inspect.iscoroutinefunction(AsyncCalls.sum)


def test_sync_wrapper_extracts_the_return_type_from_every_annotation_style() -> None:
    def steps() -> Any:
        yield

    for annotation, expected in [
        (Steps[int], int),
        (Generator[Future, Any, list[int]], list[int]),
        ("Steps[dict[str, int]]", "dict[str, int]"),
        ("Generator[Future, Any, int | None]", "int | None"),
        (Any, Any),
        ("Any", "Any"),
    ]:
        steps.__annotations__["return"] = annotation
        assert inspect.signature(sync(steps)).return_annotation == expected
