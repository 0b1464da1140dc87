"""The hot path around `Raft`: each transition is queued, dequeued, appended, executed and answered.

Like raft.py, this file is written in Cython's pure-Python mode, and is part of both cores.  It handles the common cases
inline, and leaves the rare ones to callbacks.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from raftplug.arguments import LONGEST_S, Seconds, seconds
from raftplug.base.constants import CONFIGURATION, ENTRY_HEADER_BYTES, FAILED, NEVER, OK, TRANSITION
from raftplug.base.metering import WEIGHT
from raftplug.core import _cy as cython
from raftplug.core import error_texts as refusals
from raftplug.inspection.foreign import is_interrupt

if not cython.compiled:
    from time import monotonic_ns

    from raftplug.core.future import Future
    from raftplug.core.raft import Raft


_DONE: Final = (OK, None)
_weight = cython.declare(object, WEIGHT.get)
# The queue serves all groups, so its byte limit is never lower than this.
_CALL_BYTES = cython.declare(cython.longlong, 64 << 20)
_MIN_INT64: Final = -(1 << 63)
_MAX_INT64: Final = (1 << 63) - 1


@cython.ccall
def now_us() -> cython.longlong:
    """Return the monotonic time, in microseconds."""
    now: cython.longlong = monotonic_ns()
    return now // 1000


@cython.ccall
def ends_at(now: cython.longlong, timeout: Any) -> cython.longlong:
    """Return the deadline `timeout` seconds after `now`, in microseconds; `NEVER` if there is no time limit.

    Raises:
        InvalidArgument: `timeout` is not a valid duration.  See `raftplug.arguments`.
    """
    limit: cython.double
    if (type(timeout) is not float and type(timeout) is not int) or not 0.0 <= timeout <= LONGEST_S:
        timeout = seconds(timeout)
        if timeout is None:
            return NEVER
    limit = timeout
    return now + int(limit * 1e6)


@cython.final
@cython.cclass
class Calls:
    """The FIFO queue through which any thread passes calls to an event loop.

    A call is a tuple.  A proposal is (driver, transition, future, deadline in microseconds).  Any other call consists
    of None, a function and its arguments.

    Args:
        clock: returns the monotonic time, in microseconds.
        wake: wakes the event loop.
        late: called whenever a call is added after the event loop has ended.

    Attributes:
        sleeping: whether adding a call must wake the event loop.
        closed: whether the event loop has ended.
    """

    sleeping: bool = cython.declare(cython.bint, visibility="public")
    closed: bool = cython.declare(cython.bint, visibility="public")
    # The bytes admitted since the loop last woke up.  Each iteration takes all the calls that were queued before it.
    _bytes: cython.longlong
    _queue: Any
    _add: Any
    _clock: Any
    _wake: Any
    _late: Any

    def __init__(self, clock: Callable[[], int], wake: Callable[[], None], late: Callable[[], None]) -> None:
        self._queue = deque()
        self._bytes = 0
        self._add = self._queue.append
        self._clock = clock
        self._wake = wake
        self._late = late
        self.sleeping = False
        self.closed = False

    def __len__(self) -> int:
        return len(self._queue)

    def __reduce__(self) -> Any:
        raise refusals.copied(self)

    @cython.ccall
    def add(self, call: tuple[Any, ...]) -> None:
        """Queue a call, and wake the event loop if it is sleeping."""
        self._add(call)
        if self.closed:
            self._late()
        elif self.sleeping:
            self._wake()

    def admit(self, size: cython.longlong, most: cython.longlong, most_bytes: cython.longlong) -> cython.bint:
        """Return whether another call of `size` bytes may be queued.  If so, add it to the byte count.

        `most` limits the number of queued calls.  `most_bytes` limits the bytes admitted since the event loop last
        woke up, but never to less than `_CALL_BYTES`.
        """
        if len(self._queue) >= most or (size and self._bytes > max(most_bytes, _CALL_BYTES)):
            return False
        self._bytes += size
        return True

    def propose(self, driver: Any, transition: bytes, timeout: Seconds) -> Future:
        """Queue a proposal, and return its future, which completes within `timeout` seconds (None for no limit).

        Raises:
            InvalidArgument: `timeout` is not a number of seconds.  Nothing was queued.
        """
        until: cython.longlong = ends_at(self._clock(), timeout)
        future: Future = Future()
        future.note_weight(_weight())
        self.add((driver, transition, future, until))
        return future

    @cython.ccall
    def begin_sleep(self) -> None:
        """Record that the event loop is about to sleep, so that adding a call wakes it."""
        self.sleeping = True

    @cython.ccall
    def end_sleep(self) -> None:
        """Record that the event loop is awake, and reset the byte count that `admit` limits."""
        self._bytes = 0
        self.sleeping = False

    @cython.ccall
    def take(self, most: cython.longlong, proposals: Any) -> Any:
        """Move up to `most` consecutive proposals for one group from the queue to the deque `proposals`.

        A proposal's first element is its group's driver.  For any other call, that element is None.

        Returns: the first call that is not a proposal for that group, which is also removed from the queue.  None if
            the queue ran empty, or `most` proposals were taken.
        """
        driver: Any = None
        call: tuple[Any, ...]
        first: Any = self._queue.popleft
        add: Any = proposals.append
        while most > 0:
            most -= 1
            try:
                call = first()
            except IndexError:
                return None
            if call[0] is None or (driver is not None and call[0] is not driver):
                return call
            driver = call[0]
            add(call)
        return None

    def put_back(self, calls: Any) -> None:
        """Put calls that were taken but not handled back at the front of the queue."""
        self._queue.extendleft(reversed(calls))


@cython.final
@cython.cclass
class Waker:
    """Lets any thread interrupt an event loop's poll by calling `wake`.  The other methods are for the polling thread.

    Args:
        nudge: interrupts the poll in progress, by writing to a socket.  Called at most once per poll.  An OSError is
            ignored: a full socket interrupts the poll anyway, and a closed socket is no longer being polled.

    Attributes:
        nudged: whether a nudge is still unread.  The polling thread resets this after reading the socket.
    """

    _called: cython.bint
    nudged: bool = cython.declare(cython.bint, visibility="public")
    _polling: cython.bint
    _nudge: Any

    def __init__(self, nudge: Callable[[], None]) -> None:
        self._nudge = nudge
        self._called = self.nudged = False
        self._polling = False

    def __reduce__(self) -> Any:
        raise refusals.copied(self)

    @cython.ccall
    def wake(self) -> None:
        """Interrupt the current poll, or the next one if none is in progress."""
        self._called = True
        if self._polling and not self.nudged:
            self.nudged = True
            try:
                self._nudge()
            except BaseException as error:
                self.nudged = False  # Otherwise no later call would interrupt a poll.
                if is_interrupt(error) or not isinstance(error, OSError):
                    raise

    @cython.ccall
    def begin(self) -> cython.bint:
        """Call before a poll.  Return whether the poll may block, which it must not if `wake` has been called."""
        self._polling = True  # Set before reading `_called`, so that a later `wake` interrupts the poll.
        return not self._called

    @cython.ccall
    def end(self) -> cython.bint:
        """Call after a poll.  Return whether `wake` was called, and reset that flag."""
        self._polling = False
        if not self._called:
            return False
        self._called = False
        return True


def append_proposals(
    raft: Raft,
    proposals: Any,
    pending: dict[int, Any],
    places: cython.longlong,
    room: cython.longlong,
    queued: Callable[[int, bytes], None] | None,
) -> cython.longlong:
    """Move proposals from a deque to the leader's log, until the deque is empty or a limit is reached.

    Args:
        raft: the leader's `Raft`.
        proposals: a deque of (driver, transition, future, deadline in microseconds).
        pending: receives (term, deadline, future) for each appended entry, keyed by index.
        places, room: how many more uncommitted entries and bytes, respectively, are allowed.
        queued: if not None, called with the index and transition of each appended entry.

    Returns: the earliest deadline among the appended proposals.
    """
    soonest: cython.longlong = 1 << 62
    until: cython.longlong
    index: cython.longlong
    transition: bytes
    future: Any
    own: Future
    first: Any = proposals.popleft
    term: Any = raft.term
    while places > 0 and room >= 0 and proposals:
        _, transition, future, deadline = first()
        index = raft.propose(TRANSITION, transition)
        places -= 1
        room -= len(transition) + ENTRY_HEADER_BYTES
        if type(future) is Future:
            own = future
            own.note_entry(raft.term, index)
        else:
            future.note_entry(term, index)
        pending[index] = (term, deadline, future)
        until = deadline
        if until < soonest:
            soonest = until
        if queued is not None:
            queued(index, transition)
    return soonest


def execute(
    index: cython.longlong,
    entries: list[Any],
    first: cython.longlong,
    end: cython.longlong,
    machine: Callable[[Any], Any],
    decode: Callable[[bytes], Any],
    kept: Callable[[Any], Any] | None,
    failed: Callable[[Exception], Any],
    otherwise: Callable[[int, int, bytes], Any],
    outcomes: list[Any],
    decoded: list[Any] | None = None,
) -> None:
    """Execute a range of entries on a state machine, and append each entry's (reply code, value) to `outcomes`.

    Args:
        index: the log index of `entries[0]`.
        entries: (kind, term, payload) for each entry.
        first, end: the positions in `entries` to execute; `end` is exclusive.
        machine: executes one transition.
        decode: decodes a payload into a transition.
        kept: converts a return value into an outcome.  It is skipped for None, bools and 64-bit ints.  Pass None to
            discard the return values, if no caller is waiting for them.
        failed: converts an exception from the state machine into the value of a FAILED outcome, or reraises it.
        otherwise: handles each entry that is not a TRANSITION.  Takes its index, kind and payload; returns its outcome.
        outcomes: the list to append to.  It already holds the outcomes of the entries before `first`.
        decoded: the result of the compiled core's `decode_run` for `entries`.  If None, `decode` is used instead.
    """
    at: cython.longlong
    kind: cython.longlong
    payload: Any
    value: Any
    for at in range(first, end):
        kind, _, payload = entries[at]
        if kind != TRANSITION:
            outcomes.append(otherwise(index + at, kind, payload))
            continue
        try:
            value = machine(decode(payload) if decoded is None else decoded[2 * at])
        except Exception as raised:
            outcomes.append((FAILED, failed(raised)))
        else:
            outcomes.append(result_of(value, kept))


@cython.cfunc
@cython.inline
def result_of(value: Any, kept: Any) -> Any:
    """Return (reply code, value) for a transition for which the state machine returned `value`.

    None, bools and 64-bit ints are used as they are.  Other values are converted by `kept`.  If `kept` is None, no
    caller is waiting, and the value is discarded.
    """
    if value is None or kept is None:
        return _DONE
    if type(value) is bool or (type(value) is int and _MIN_INT64 <= value <= _MAX_INT64):
        return OK, value
    return kept(value)


def answer(
    first: cython.longlong,
    entries: list[Any],
    outcomes: list[Any],
    pending: dict[int, Any],
    usual: cython.bint,
    otherwise: Callable[..., None],
) -> None:
    """Deliver the outcomes of applied entries to the callers that are waiting for them.

    The common case is handled here: a local `Future` is waiting, the transition succeeded, and the entry still has the
    term in which it was proposed.

    Args:
        first: the log index of `entries[0]`.
        entries: (kind, term, payload) for each entry.  Only those with an outcome have been applied.
        outcomes: (reply code, value) for each applied entry.
        pending: (term, deadline, caller) for each waiting caller, by index.  Answered callers are removed.
        usual: whether the common case may be handled here.  If False, every entry is passed to `otherwise`.
        otherwise: handles all other waiting callers, and configuration entries.  Called with the entry's index, kind
            and term, its item from `pending` or None, the reply code and the value.
    """
    at: cython.longlong
    proposed: cython.longlong
    kind: cython.longlong
    term: cython.longlong
    code: cython.longlong
    pended: Any
    future: Future
    for at in range(len(outcomes)):
        kind, term, _ = entries[at]
        code, value = outcomes[at]
        pended = pending.pop(first + at, None) if pending else None
        if usual and pended is not None and code == OK and type(pended[2]) is Future:
            proposed, _, future = pended
            if proposed == term:
                future.set_result(value)
                continue
        if pended is not None or kind == CONFIGURATION or not usual:
            otherwise(first + at, kind, term, pended, code, value)
