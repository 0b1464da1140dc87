"""Tests for each core's `Future`, used from threads and from asyncio."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
import weakref
from typing import Any

import pytest

from raftplug.core import Future
from raftplug.errors import InvariantViolated, OutcomeUnknown


@pytest.fixture(autouse=True)
def of_each_core(core: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules[__name__], "Future", core.Future)


def waiting(future: Any) -> list[Any]:
    """Return the lists that `future` refers to: only its waiter list, if that was ever allocated."""
    return [each for each in gc.get_referents(future) if type(each) is list]


def test_result_can_be_retrieved_repeatedly_and_cancel_has_no_effect() -> None:
    future = Future()
    assert not future.done() and future.running() and not future.cancel() and not future.cancelled()
    future.set_result([1])
    assert future.done() and not future.running()
    assert future.result() == [1] and future.result(0) == [1] and future.exception() is None


def test_set_result_none_completes_the_future() -> None:
    future = Future()
    future.set_result(None)
    assert future.done() and future.result(0) is None


def test_result_raises_the_stored_exception_on_every_call() -> None:
    future = Future()
    error = OutcomeUnknown("lost")
    future.set_exception(error)
    for _ in range(2):
        with pytest.raises(OutcomeUnknown, match="lost"):
            future.result()
    assert future.exception(0) is error


def test_timed_out_wait_raises_builtin_timeout_error_and_leaves_no_waiter() -> None:
    future = Future()
    for timeout in (0, 0.001, -1):
        with pytest.raises(TimeoutError):
            future.result(timeout)
        with pytest.raises(TimeoutError):
            future.exception(timeout)
    assert waiting(future) in ([], [[]])
    future.set_result(7)
    assert future.result() == 7


def test_future_without_waiters_allocates_no_waiter_list_or_dict() -> None:
    future = Future()
    future.set_result(1)
    assert not waiting(future) and not hasattr(future, "__dict__")


def test_completing_a_future_twice_raises_and_keeps_the_first_result() -> None:
    future = Future()
    future.set_result(1)
    with pytest.raises(InvariantViolated):
        future.set_result(2)
    with pytest.raises(InvariantViolated):
        future.set_exception(OSError())
    assert future.result() == 1


def test_done_callbacks_run_once_in_order_even_if_added_after_completion() -> None:
    future, seen = Future(), []
    for number in range(5):
        future.add_done_callback(lambda f, number=number: seen.append((number, f.result())))
    assert seen == []
    future.set_result("x")
    future.add_done_callback(lambda f: seen.append(("late", f.result())))
    assert seen == [*((number, "x") for number in range(5)), ("late", "x")]


def test_exception_in_a_done_callback_is_logged_and_later_callbacks_still_run(caplog: pytest.LogCaptureFixture) -> None:
    future, seen = Future(), []
    future.add_done_callback(lambda f: 1 // 0)
    future.add_done_callback(seen.append)
    future.set_result(1)
    future.add_done_callback(lambda f: 1 // 0)
    assert seen == [future]
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [ZeroDivisionError] * 2


def test_done_callback_can_add_another_callback_that_reads_the_result() -> None:
    future, seen = Future(), []
    future.add_done_callback(lambda f: f.add_done_callback(lambda g: seen.append(g.result(0))))
    future.set_result(3)
    assert seen == [3]


def test_set_result_wakes_all_waiting_threads() -> None:
    future, seen = Future(), []
    threads = [threading.Thread(target=lambda: seen.append(future.result())) for _ in range(20)]
    for thread in threads:
        thread.start()
    future.set_result(9)
    for thread in threads:
        thread.join()
    assert seen == [9] * 20


def test_each_callback_runs_exactly_once_when_registration_races_with_set_result() -> None:
    rounds = 3_000
    futures = [Future() for _ in range(rounds)]
    runs = [[0] * 3 for _ in range(rounds)]
    waited: list[list[int]] = [[], []]
    start = threading.Barrier(4)

    def register(which: int) -> None:
        start.wait()
        for number, future in enumerate(futures):

            def count(_: Future, number: int = number) -> None:
                runs[number][which] += 1

            future.add_done_callback(count)

    def wait(which: int) -> None:
        start.wait()
        for future in futures:
            waited[which].append(future.result(60))

    def resolve() -> None:
        start.wait()
        for number, future in enumerate(futures):
            future.set_result(number)

    threads = [
        threading.Thread(target=register, args=(0,)),
        threading.Thread(target=register, args=(1,)),
        threading.Thread(target=wait, args=(0,)),
        threading.Thread(target=resolve),
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert runs == [[1, 1, 0]] * rounds
    assert waited[0] == list(range(rounds))
    assert not any(each for future in futures for each in waiting(future))


def test_set_result_from_another_thread_wakes_all_awaiting_tasks() -> None:
    async def main() -> list[int]:
        future = Future()

        async def wait() -> int:
            return await future

        tasks = [asyncio.create_task(wait()) for _ in range(10)]
        await asyncio.sleep(0)
        thread = threading.Thread(target=future.set_result, args=(5,))
        thread.start()
        try:
            return [*await asyncio.gather(*tasks), await future]
        finally:
            thread.join()

    assert asyncio.run(main()) == [5] * 11


def test_await_raises_the_stored_exception() -> None:
    async def main() -> None:
        future = Future()
        asyncio.get_running_loop().call_soon(future.set_exception, OutcomeUnknown("gone"))
        with pytest.raises(OutcomeUnknown):
            await future

    asyncio.run(main())


def test_asyncio_timeout_removes_its_waiter_and_leaves_the_future_usable() -> None:
    async def main() -> int:
        future = Future()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(future, 0.001)
        assert waiting(future) in ([], [[]])
        future.set_result(1)
        return await asyncio.wait_for(future, 10)

    assert asyncio.run(main()) == 1


def test_set_result_logs_no_error_if_the_awaiting_event_loop_is_closed(caplog: pytest.LogCaptureFixture) -> None:
    future = Future()
    loop = asyncio.new_event_loop()

    async def wait() -> None:
        await future

    task = loop.create_task(wait())
    loop.call_soon(loop.stop)
    loop.run_forever()
    loop.close()
    future.set_result(1)
    assert not caplog.records
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # It is abandoned on purpose.


def test_raising_the_stored_exception_creates_no_reference_cycle() -> None:
    gc.disable()
    try:
        future = Future()
        future.set_exception(OutcomeUnknown("x"))
        try:
            future.result()
        except OutcomeUnknown:
            pass
        watch = weakref.ref(future)
        del future
        assert watch() is None
    finally:
        gc.enable()
