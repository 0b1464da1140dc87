"""What a worker's stack tells about its job.  A worker outlives its jobs, so its identity alone does not tell.

A *worker* is a thread or a task, and its *own function* is the one that it was started with.  A *standing* worker takes
one job after another, instead of being started for a single acquisition.
"""

from __future__ import annotations

import dis
import gc
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import Final

from raftplug_primitives.callers import Owner, is_thread, suspended_frames

Stack = list[FrameType]  # The worker's own function comes first.
Place = list[tuple[CodeType, int, int]]  # Functions, lines and instructions.  Frames would keep variables alive.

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


@contextmanager
def _collector_paused() -> Iterator[None]:
    """Read the frames of other threads within this: a collection meanwhile can deadlock or crash Python 3.11."""
    is_needed = sys.version_info < (3, 12) and gc.isenabled()
    try:
        if is_needed:
            gc.disable()
        yield
    finally:
        if is_needed:
            gc.enable()


def own_stack(caller: Owner) -> Stack:
    """The stack of the calling thread or task, without the function that asks: a frame in its own list would leak."""
    stack = _thread_stack(sys._getframe(2))
    first = None if is_thread(caller) else getattr(caller.get_coro(), "cr_frame", None)
    return stack[stack.index(first) :] if first in stack else stack


@_collector_paused()
def stacks_of(workers: Iterable[Owner]) -> dict[Owner, Stack]:
    """The stacks of other threads and tasks.  That of a greenlet is empty."""
    tops = sys._current_frames()
    tops.pop(threading.get_ident(), None)
    return {
        each: _thread_stack(tops.get(each.ident or 0)) if is_thread(each) else suspended_frames(each)
        for each in workers
    }


def _pool_call(stack: Stack) -> FrameType | None:
    """The frame in which an executor runs a submitted call."""
    return stack[1] if list(map(_function_of, stack[:2])) == [_POOL_LOOP, _POOL_JOB] else None


@_collector_paused()
def job_of(worker: Owner, stack: Stack) -> object:
    """What stands for a worker's job: in an executor the submitted call, and otherwise the worker itself."""
    call = _pool_call(stack)
    return (call and call.f_locals.get("self")) or worker


def own_job(caller: Owner) -> object:
    """As `job_of`, for the caller."""
    call = _pool_call(own_stack(caller)) if is_thread(caller) else None
    if call is None:
        return caller
    variables = call.f_locals
    job = variables.get("self")
    if sys.version_info < (3, 13):
        variables.clear()  # It is a copy, which would keep the arguments of a failed call alive.
    return job or caller


def place_of(stack: Stack) -> Place:
    """Where a worker stands."""
    return [(frame.f_code, frame.f_lineno or 0, frame.f_lasti) for frame in stack]


def lines_of(stack: Stack) -> list[tuple[CodeType, int]]:
    """A place without its instructions, which differ between the rounds of a loop."""
    return [each[:2] for each in place_of(stack)]


def common_function(stack: Stack, earlier: Place) -> CodeType | None:
    """The innermost function of a place that a worker still runs.  Its own does not count: that outlasts its jobs."""
    running = [frame.f_code for frame in stack[1:]]
    common = [function for function, *_ in earlier if function in running]
    return common[-1] if common else None


@_collector_paused()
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


@_collector_paused()
def waits_for_signal(stack: Stack) -> bool:
    """Whether a worker waits for an event, a condition or a semaphore.  With a timeout, that may be a mere pause."""
    waits = [frame for frame in stack if _function_of(frame) in _SIGNAL_WAITS]
    return bool(waits) and waits[0].f_locals.get("timeout") is None


def has_looped_back(stack: Stack, earlier: Place) -> bool:
    """Whether a worker stands above an earlier place, in the outermost function in which it has moved."""
    for now, before in zip(place_of(stack), earlier, strict=False):
        if now != before:
            return now[0] is before[0] and now[1:] < before[1:]
    return False
