"""A future that allocates no lock until a thread waits for it.

It is written in Cython's pure-Python mode, as the rules are, and both cores have it: import it from `raftplug.core`.

`concurrent.futures.Future` makes a condition with a lock for every transition, though most callers do not wait for each
one.  This future makes a lock only inside `result` and `exception`, when there is no outcome yet.

No callback is lost or runs twice.  The setter first stores the outcome, then reads the waiting list; a waiter first
appends itself to the list, then reads the outcome.  The later of the two sees the other's store, so at least one of
them takes the entry out of the list, which only one of them can.  The list itself is made under one module-wide lock,
since two waiters may both find none.  The GIL orders the stores; a free-threaded interpreter does not guarantee that,
so there the setter takes the same lock (`_FENCE`).
"""

import logging
import sys
import threading
from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from types import FunctionType, GenericAlias
from typing import Any, Final

from raftplug._util import threads
from raftplug._util.foreign import is_interrupt, log_raised, short
from raftplug._util.forks import mark, notice, on_fork, refusal
from raftplug.arguments import Seconds, seconds
from raftplug.core import _cy as cython
from raftplug.core import error_texts as refusals
from raftplug.errors import InvalidArgument, InvariantViolated
from raftplug.outcomes import executed_as, set_executed

if not cython.compiled:
    from raftplug.core.meter import Meter

_logger = logging.getLogger("raftplug")
_registering = threading.RLock()  # Reentrant: a signal handler may wait while its thread registers.
_SIGNAL_S: Final = 0.25  # The longest delay of a signal handler while the main thread waits.
_FENCE: Final = not getattr(sys, "_is_gil_enabled", lambda: True)()


class _Pending:
    __slots__ = ()

    def __repr__(self) -> str:
        return "<pending>"


_PENDING: Final = _Pending()


def _refuse_to_wait(what: str, remedy: str) -> None:
    """Raise in a thread that must not wait.  Only the wait is refused: the request goes on."""
    with executed_as(None):
        threads.require_waiting(what, remedy)


def _seconds_to_wait(timeout: Any) -> Any:
    """Check the timeout of a wait.  If it is invalid, the request goes on."""
    try:
        return seconds(timeout, past=True)
    except InvalidArgument as error:
        set_executed(error, None)
        raise


_forks = cython.declare(cython.longlong, 0)  # The number of forks between the first process and this one.


def _forked() -> None:
    """In a forked child, no thread exists that could end an older future or release the lock."""
    global _forks, _registering
    _forks += 1
    _registering = threading.RLock()


on_fork(_forked)


@cython.final
@cython.cclass
class _Callback:
    """A registered callable.  It compares by identity, so that removing it runs no `__eq__` of a caller.

    Args:
        call: called with the future.
        is_own: it never waits and runs no code of the program, so the thread that sets the future may call it.
    """

    call: Any = cython.declare(object, visibility="readonly")
    is_own: bool = cython.declare(cython.bint, visibility="readonly")

    def __init__(self, call: Callable[[Any], object], is_own: cython.bint) -> None:
        self.call = call
        self.is_own = is_own


class _Released:
    """The tasks of an asyncio loop whose futures have ended: the loop is woken once for all of them.

    Args:
        loop: runs the tasks.
    """

    __slots__ = ("_is_woken", "_waiters", "loop")

    def __init__(self, loop: Any) -> None:
        self.loop = loop
        self._waiters: deque[Any] = deque()
        self._is_woken = False

    def add(self, waiter: Any) -> None:
        """Let the task that waits for `waiter` go on.  Any thread."""
        if sys.modules["asyncio"]._get_running_loop() is self.loop:
            if not waiter.done():
                waiter.set_result(None)
            return
        self._waiters.append(waiter)
        if not self._is_woken:
            self._is_woken = True
            try:
                self.loop.call_soon_threadsafe(self._release)
            except RuntimeError:
                pass  # The loop is closed: no task waits any more.

    def _release(self) -> None:
        self._is_woken = False  # First: a waiter that is added from here on wakes the loop again.
        while True:
            try:
                waiter = self._waiters.popleft()  # Its lock orders the two sides where there is no GIL.
            except IndexError:
                return
            if not waiter.done():  # A task that was cancelled meanwhile has cancelled it.
                waiter.set_result(None)


@cython.final
@cython.cclass
class _Task:
    """A task that awaits a future, by a future of its own loop."""

    released: Any = cython.declare(object, visibility="readonly")
    waiter: Any = cython.declare(object, visibility="readonly")

    def __init__(self, released: Any, waiter: Any) -> None:
        self.released = released
        self.waiter = waiter


def _end_loans() -> None:
    """This thread may block, so the threads of clients must read their replies."""
    for loan in threads.here.loans:
        loan.end()


_here = threading.local()  # `released`: of the asyncio loop that ran in this thread last.


@cython.trashcan(True)
@cython.cclass
class Future:
    """The outcome of a pending transition or read.  Any thread may call all methods but the setters.

    It has the interface of `concurrent.futures.Future` and can be awaited in any running asyncio loop, by any number of
    tasks.  It is never cancelled: a proposed transition may be executed in any case.
    `concurrent.futures.wait` and `as_completed` depend on the standard class's internals, and do not accept it;
    `asyncio.gather`, `asyncio.wait_for`, `asyncio.wrap_future` and `add_done_callback` do.

    In annotations, `Future[int]` has a result of type int, and plain `Future` means `Future[Any]`.

    Attributes:
        transition_id: the id of the transition, once it is known; else None.
    """

    __slots__ = (
        "__weakref__",
        "_error",
        "_forks",
        "_index",
        "_meter",
        "_since",
        "_term",
        "_value",
        "_waiting",
        "_weight",
    )

    __weakref__: object
    _value: Any
    _error: Any
    _waiting: Any
    _forks: cython.longlong
    _term: cython.longlong
    _index: cython.longlong
    _meter: Any
    _since: cython.longlong
    _weight: cython.longlong

    def __cinit__(self) -> None:
        self._value = _PENDING  # On the compiled core, also for a future made by `__new__` alone.

    def __init__(self) -> None:
        self._value = _PENDING
        self._error = None
        self._waiting = self._meter = None
        self._term = self._index = self._since = 0
        self._weight = 1
        if not mark[0]:
            notice()
        self._forks = _forks

    @classmethod
    def __class_getitem__(cls, result_type: Any) -> Any:
        return GenericAlias(cls, result_type)

    @property
    def transition_id(self) -> tuple[int, int] | None:
        return (self._term, self._index) if self._index else None

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The standard class, so that `isinstance` accepts a future where `asyncio.wrap_future` needs that."""
        from concurrent.futures import Future as Standard

        return Standard

    # -- for the waiting side --------------------------------------------------------------------------------------

    def done(self) -> bool:
        """True once there is a result or an error."""
        return self._value is not _PENDING

    def running(self) -> bool:
        """True until it is done."""
        return self._value is _PENDING

    def cancelled(self) -> bool:
        """Always False."""
        return False

    def cancel(self) -> bool:
        """Always False: a future is never cancelled."""
        return False

    def result(self, timeout: Seconds = None) -> Any:
        """Wait for the outcome and return it, or raise it.

        Args:
            timeout: seconds, see `raftplug.arguments`; None waits without limit, a negative number does not wait.

        Raises:
            TimeoutError: it is not done in time; the operation continues.
            InvalidArgument: `timeout` is not a number of seconds; or the future is not done and would never end while
                this thread waits (a state machine's thread, for example), or in this forked process.
            RaftplugError: the error with which it failed.
        """
        if timeout is not None:
            timeout = _seconds_to_wait(timeout)
        if self._value is _PENDING:
            self._wait(timeout)
        if self._error is not None:
            try:
                raise self._error
            finally:
                del self  # The error keeps this frame by its traceback: do not make it a cycle.
        return self._value

    def exception(self, timeout: Seconds = None) -> BaseException | None:
        """Wait for the outcome and return its error, or None.  `timeout` and the errors raised are as for `result`."""
        if timeout is not None:
            timeout = _seconds_to_wait(timeout)
        if self._value is _PENDING:
            self._wait(timeout)
        error: BaseException | None = self._error
        return error

    def add_done_callback(self, fn: Callable[[Any], object]) -> None:
        """Call `fn(self)` once it is done: at once here, or later in the callback thread of its node or client.

        The callback thread runs one callback at a time, in the order in which they were added; if one takes half a
        second, another thread runs the next.  So a callback may call any function, and wait, also for another callback.
        An exception of `fn` is logged.

        Raises:
            InvalidArgument: the future was pending when this process was forked, so it never ends here.
        """
        if self._value is _PENDING:
            self._require_setter()
            # The callback of `asyncio.wrap_future` never waits, and must not wait for one of the program.
            is_own = type(fn) is FunctionType and fn.__module__ == "asyncio.futures"
            self._register(_Callback(fn, is_own))
            if not is_own:
                _end_loans()
        else:
            self._call(fn)

    def when_done(self, fn: Callable[[Any], object]) -> None:
        """As `add_done_callback`, but the thread that sets the future calls `fn`, which must never wait."""
        if self._value is _PENDING:
            self._require_setter()
            self._register(_Callback(fn, True))
        else:
            self._call(fn)

    def _get_snapshot(self) -> tuple[bool, bool, Any, BaseException | None]:
        """For asyncio of Python 3.14: whether it is done, whether it was cancelled, its result, its error."""
        done = self._value is not _PENDING
        return done, False, self._value if done else None, self._error

    def __await__(self) -> Generator[Any, None, Any]:
        if self._value is _PENDING:
            self._require_setter()
            if not threads.here.may_wait:
                _refuse_to_wait("await of a future", "add_done_callback")
            # Only callers that await need asyncio, and they have loaded it.
            loop = (sys.modules.get("asyncio") or __import__("asyncio")).get_running_loop()
            waiter = loop.create_future()
            released = getattr(_here, "released", None)
            if released is None or released.loop is not loop:
                released = _here.released = _Released(loop)
            entry = _Task(released, waiter)
            self._register(entry)
            try:
                yield from waiter
            finally:
                if self._waiting:
                    self._forget(entry)
        return self.result()

    # -- for the setting side --------------------------------------------------------------------------------------

    @cython.ccall
    def note_entry(self, term: cython.longlong, index: cython.longlong) -> None:
        """The transition was appended to the log."""
        self._term, self._index = term, index

    @cython.ccall
    def note_weight(self, weight: cython.longlong) -> None:
        """It stands for so many requests: see `counted_as`."""
        self._weight = weight

    @cython.ccall
    def note_start(self, meter: Any, now: cython.longlong) -> None:
        """A node has taken the request at `now`, µs; `meter` gets the outcome."""
        self._meter, self._since = meter, now

    @cython.ccall
    def set_result(self, value: Any) -> None:
        """Complete the future with `value`.  Called once, by one thread.

        Raises:
            InvariantViolated: it is done already.
        """
        if self._value is not _PENDING:
            raise InvariantViolated("a future was set twice")
        if self._meter is not None:
            self._count(None)
        self._value = value
        if self._waiting is not None or _FENCE:
            self._drain()

    def set_exception(self, error: BaseException) -> None:
        """Fail the future with `error`.  Called once, by one thread.

        Raises:
            InvariantViolated: it is done already.
        """
        if self._value is not _PENDING:
            raise InvariantViolated("a future was set twice")
        if self._meter is not None:
            self._count(error)
        self._error = error
        self._value = None
        if self._waiting is not None or _FENCE:
            self._drain()

    # -- inside ----------------------------------------------------------------------------------------------------

    @cython.cfunc
    def _count(self, error: Any) -> None:
        if type(self._meter) is Meter:  # A node may run the other core.
            own: Meter = self._meter
            own.end(self._since, self._weight, error)
        else:
            self._meter.end(self._since, self._weight, error)

    @cython.cfunc
    def _require_setter(self) -> None:
        if not mark[0]:
            notice()
        if self._forks != _forks:
            raise set_executed(refusal("this future", "its outcome arrives only there"), None)

    def _wait(self, timeout: Seconds) -> None:
        self._require_setter()
        here = threads.here
        if not here.may_wait and (timeout is None or timeout > 0):
            _refuse_to_wait("the result of a future", "add_done_callback, or await it elsewhere")
        _end_loans()
        timeout = here.clock.wait_for_future(self.done, timeout)
        lock = threading.Lock()
        lock.acquire()
        self._register(lock)
        limit = threading.TIMEOUT_MAX if timeout is None else min(timeout, threading.TIMEOUT_MAX)
        released = False
        try:
            # A signal just before the main thread blocks does not end the acquire: its handler runs once that returns.
            while not released and limit > _SIGNAL_S and threading.current_thread() is threading.main_thread():
                self._require_setter()  # The handler may have forked.
                limit -= _SIGNAL_S
                released = lock.acquire(timeout=_SIGNAL_S)
            released = released or lock.acquire(timeout=limit)
        finally:
            if not released:  # Otherwise the releasing thread has removed it from the list.
                self._forget(lock)
        if not released and self._value is _PENDING:
            raise TimeoutError("no answer yet: the request is still pending, and can be waited for again")

    def _register(self, entry: Any) -> None:
        with _registering:
            if self._waiting is None:
                self._waiting = []
            self._waiting.append(entry)
        if self._value is not _PENDING and self._forget(entry):
            self._notify(entry)  # Only this one: a signal here must not cost another thread its wake-up.

    def _forget(self, entry: Any) -> bool:
        try:
            self._waiting.remove(entry)  # Only the registering thread removes its entry.
        except ValueError:
            return False  # It was called.
        return True

    def _drain(self) -> None:
        if _FENCE:
            with _registering:
                waiting = self._waiting
        else:
            waiting = self._waiting
        while waiting:
            try:
                entry = waiting.pop(0)
            except IndexError:
                return  # The other side took the last one.
            self._notify(entry)

    @cython.cfunc
    def _notify(self, entry: Any) -> None:
        if type(entry) is _Task:
            entry.released.add(entry.waiter)
        elif type(entry) is not _Callback:  # A thread's lock, whose class gevent may replace at any time.
            released: Any = threads.here.waiting
            if released is None:
                entry.release()
            else:
                released.append(entry)
        elif entry.is_own:
            self._call(entry.call)
        else:
            threads.run_callback(partial(self._call, entry.call))

    def _call(self, fn: Callable[[Any], object]) -> None:
        try:
            fn(self)
        except BaseException as raised:
            if is_interrupt(raised):
                raise
            log_raised(_logger, raised, "a callback of a future raised; the future's outcome stands")

    def __repr__(self) -> str:
        if self._value is _PENDING:
            return "<Future pending>"
        return (
            f"<Future error={short(self._error)}>"
            if self._error is not None
            else f"<Future result={short(self._value)}>"
        )

    def __reduce__(self) -> Any:
        raise refusals.copied(self)
