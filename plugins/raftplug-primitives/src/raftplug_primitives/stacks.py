"""What a worker's stack tells about its job.  A worker outlives its jobs, so its identity alone does not tell."""

from __future__ import annotations

import dis
import sys
import threading
from collections.abc import Iterable
from types import CoroutineType, FrameType
from typing import Final

from raftplug_primitives.callers import Owner, is_thread

Stack = list[FrameType]  # The worker's own function comes first.

_POOL_LOOP: Final = ("concurrent.futures.thread", "_worker")
_POOL_JOB: Final = ("concurrent.futures.thread", "run")
_QUEUE_WAITS: Final = {(module, "get") for module in ("queue", "asyncio.queues", "multiprocessing.queues")}
_SIGNAL_WAITS: Final = {
    (module, name) for module in ("threading", "asyncio.locks") for name in ("wait", "wait_for", "acquire")
}


def _function_of(frame: FrameType) -> tuple[str | None, str]:
    """The names of the module and the function that a frame runs."""
    return frame.f_globals.get("__name__"), frame.f_code.co_name


def _thread_stack(top: FrameType | None) -> Stack:
    stack = []
    while top is not None:
        stack.append(top)
        top = top.f_back
    while stack and _function_of(stack[-1])[0] == "threading":
        stack.pop()
    return stack[::-1]


def _task_stack(step: object) -> Stack:
    stack = []
    while isinstance(step, CoroutineType) and step.cr_frame is not None:
        stack.append(step.cr_frame)
        step = step.cr_await
    return stack


def own_stack(caller: Owner) -> Stack:
    """The stack of the calling thread or task, without the function that asks: a frame in its own list would leak."""
    return _thread_stack(sys._getframe(2)) if is_thread(caller) else _task_stack(caller.get_coro())


def stacks_of(workers: Iterable[Owner]) -> dict[Owner, Stack]:
    """The stacks of other threads and tasks.  That of a greenlet is empty."""
    tops = sys._current_frames()
    tops.pop(threading.get_ident(), None)
    return {
        each: _thread_stack(tops.get(each.ident or 0)) if is_thread(each) else _task_stack(each.get_coro())
        for each in workers
    }


def job_of(worker: Owner, stack: Stack) -> object:
    """What stands for a worker's job: in an executor the submitted call, and otherwise the worker itself."""
    if list(map(_function_of, stack[:2])) == [_POOL_LOOP, _POOL_JOB]:
        return stack[1].f_locals.get("self") or worker
    return worker


def lines_of(stack: Stack) -> list[tuple[object, int]]:
    """Where a worker stands, for a comparison with another."""
    return [(frame.f_code, frame.f_lineno) for frame in stack]


def idle_pool_threads() -> list[Owner]:
    """The threads of executors that wait for a job.  Their queues are empty, so they work under no acquisition."""
    places = {id: _function_of(top) for id, top in sys._current_frames().items()}
    return [thread for thread in threading.enumerate() if places.get(thread.ident or 0) == _POOL_LOOP]


def waits_at_queue(stack: Stack) -> bool:
    """Whether a worker waits in `get` of a queue of the standard library."""
    if not _QUEUE_WAITS.isdisjoint(map(_function_of, stack)):
        return True
    return bool(stack) and _calls_get(stack[-1])


def _calls_get(frame: FrameType) -> bool:
    """Whether a frame stands in a call of `get()`.  That of a `SimpleQueue` is written in C, and so has no frame."""
    done = [each for each in dis.get_instructions(frame.f_code) if each.offset <= frame.f_lasti]
    operands = [each for each in done if each.opname not in ("PRECALL", "CALL")]
    is_get = bool(operands) and operands[-1].opname in ("LOAD_METHOD", "LOAD_ATTR") and operands[-1].argval == "get"
    return is_get and done[-1] is not operands[-1]


def waits_above(stack: Stack, line: int) -> bool:
    """Whether a worker's own function has looped back from a line, and waits for an event, condition or semaphore."""
    return len(stack) > 1 and _function_of(stack[1]) in _SIGNAL_WAITS and (stack[0].f_lineno or line) < line
