"""Reads of the state machine: linearizable, by a lease, or stale.

A linearizable read waits until a quorum confirms that this leader still leads, then until the entries that were
committed when it was asked are applied; then it looks at the state machine (ReadIndex, Ongaro 2014 §6.4).  A follower
asks its leader for that index.  With a lease the leader need not ask the quorum (§6.4.1).  A stale read only looks,
once a restarted replica has caught up with what it served before: see `replay`.

While a query of another process is slow, its caller gets progress reports instead of retrying, and answers each with
`Keep`.  So the query runs once, and lasts as long as its caller waits.
"""

from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from functools import partial
from typing import Any, Final

from raftplug._base.constants import FAILED, LEADER, LEASE, NEVER, OK, REFUSED_NOT_LEADER, REFUSED_TOO_LARGE, STALE
from raftplug._base.ids import Name
from raftplug._base.operations import ReadIndex
from raftplug._base.settings import Settings
from raftplug._base.statuses import Status
from raftplug.core import _cy as cython
from raftplug.errors import (
    InvalidArgument,
    InvariantViolated,
    NotLeader,
    Overloaded,
    QueryFailed,
    RaftplugError,
    Unavailable,
)

if not cython.compiled:
    from raftplug.core import Future, Raft, Requester
    from raftplug.core import Future as AnyFuture
    from raftplug.replica.apply.applier import Query
    from raftplug.replica.apply.replay import Replay
    from raftplug.replica.apply.results import Results
    from raftplug.replica.environment import Context
    from raftplug.replica.requests.concurrent_reads import ConcurrentReads
    from raftplug.replica.standing import Refusal, Standing
    from raftplug.wire.remote_caller import RemoteCaller

_REMOTE_TIMEOUTS: Final = 4  # Election timeouts after which another process has asked again.
_QUEUED_TIMEOUTS: Final = 8  # Behind a query that has run for so long, callers are left to try another node.
_LEADER_TIMEOUTS: Final = 8  # How long a stale read waits for a leader, if it needs one.
_NO_RECORD: Final = (
    "this replica has restarted, and cannot repeat alone what it had applied, so its state may be older than one that "
    "it has served: it needs a leader, or `raftplug members recover` if the other nodes are lost"
)
_MOST_LOOKS: Final = 256  # In one job: the state machine seldom has time for more.

Finish = Callable[[RaftplugError | None, Any], None]


@cython.final
@cython.cclass
class Read:
    """A read under way: it waits for its index, for the entries up to there, or for the state machine.

    Args:
        look: looks at the state machine; None if only the read index is wanted.
        finish: called once, with an error, or with None and what `look` returned.
        deadline: microseconds.

    Attributes:
        index: the entry that must be applied first; 0 while it is unknown, and for a stale read.
        is_plain: whether `look` only calls the machine's `query`.
        query: the encoded argument of that call, if another process asks; else empty.
    """

    look: Query | None = cython.declare(object, visibility="readonly")
    deadline: int = cython.declare(cython.longlong, visibility="public")
    index: int = cython.declare(cython.longlong, visibility="readonly")
    is_plain: bool = cython.declare(cython.bint, visibility="readonly")
    query: bytes = cython.declare(bytes, visibility="readonly")
    _finish: Any

    def __init__(self, look: Query | None, finish: Finish, deadline: int, is_plain: bool = False) -> None:
        self.look = look
        self.is_plain = is_plain
        self.deadline = deadline
        self.index, self.query = 0, b""
        self._finish = finish

    @cython.ccall
    def answer(self, error: Any, value: Any = None) -> None:
        """Answer; only the first answer counts."""
        finish, self._finish = self._finish, None
        self.look, self.query = None, b""  # The rules may hold the read for longer.
        if finish is not None:
            finish(error, value)

    def is_open(self) -> bool:
        """Whether it has no answer yet."""
        return self._finish is not None


@cython.final
@cython.cclass
class Reads:
    """The reads of one replica, each in one of five queues.  The loop's thread calls all of it.

    Args:
        context: see `Context`.
        requester: asks the leader.
        replay: brings a restarted replica to a state that it may show.
        concurrent: answers queries during a long job, if the state machine can.

    Attributes:
        confirming: the rules have them, for a quorum to confirm.
        waiting: until their index is applied; ascending.
        ready: for the state machine, in the order in which they became so.
        looking: the state machine answers them now.
        deferred: another thread of the state machine finishes them.
        expires_at: no read has an earlier deadline; µs.
    """

    confirming: dict[Read, None] = cython.declare(dict, visibility="readonly")
    waiting: deque[Read] = cython.declare(object, visibility="readonly")
    ready: deque[Read] = cython.declare(object, visibility="readonly")
    looking: list[Read] = cython.declare(list, visibility="readonly")
    deferred: dict[Read, futures.Future[Any]] = cython.declare(dict, visibility="readonly")
    expires_at: int = cython.declare(cython.longlong, visibility="readonly")
    concurrent: Any = cython.declare(object, visibility="readonly")
    _raft: Raft
    _standing: Standing
    _results: Results
    _settings: Settings
    _requester: Requester
    _replay: Replay
    _call: Callable[..., None]
    _election_us: cython.longlong
    _count: cython.longlong
    _bytes: cython.longlong
    _remote: dict[Any, Any]
    _finished: Any
    _report_at: cython.longlong
    _looked_at: cython.longlong

    def __init__(
        self, context: Context, requester: Requester, replay: Replay, concurrent: ConcurrentReads | None
    ) -> None:
        self._replay = replay
        self.concurrent = concurrent
        self.confirming = {}
        self.waiting = deque()
        self.ready = deque()
        self.looking = []
        self.deferred = {}
        self.expires_at = NEVER
        self._standing = context.standing
        self._raft = context.raft
        self._results = context.results
        self._settings = context.settings
        self._requester = requester
        self._call = context.environment.call
        self._election_us = 1000 * context.settings.election_timeout_ms
        self._count = self._bytes = 0  # Of the admitted reads that have no answer.
        self._remote = {}  # The read, its caller and the time of arrival.
        self._finished = deque()  # Any thread appends.
        self._report_at = NEVER
        self._looked_at = -NEVER  # When the state machine last began to look.

    # -- asking ------------------------------------------------------------------------------------------------------

    def read(self, query: Query, future: AnyFuture, deadline: int, consistency: Name, size: int = 0) -> None:
        """See `Driver.read`."""
        try:
            self._admit(self._attempt(query, future, deadline, consistency, size), consistency, size)
        except (InvalidArgument, Overloaded) as error:
            future.set_exception(error)

    def _attempt(self, query: Query, future: AnyFuture, deadline: int, consistency: Name, size: int) -> Read:
        """`finish` must not refer to itself: the cycle would keep each answer until the next garbage collection."""

        def finish(error: RaftplugError | None, value: Any) -> None:
            if isinstance(error, NotLeader) and self._raft.now < deadline and not self._standing.has(Status.CLOSED):
                self._begin(self._attempt(query, future, deadline, consistency, size), consistency)
                return
            self._release(size)
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(value)

        return Read(query, finish, deadline, size > 0)

    def answer_query(self, caller: RemoteCaller, query: bytes, consistency: Name) -> None:
        """Answer a query of another process, as plain data.

        Raises:
            InvalidArgument: there are no leases.
            Overloaded: too many reads wait.
        """
        key, now = caller.key(), self._raft.now

        def finish(error: RaftplugError | None, value: Any) -> None:
            self._release(len(query))
            self._remote.pop(key, None)
            if error is None:
                caller.reply(OK, value)
            elif isinstance(error, QueryFailed) and error.kind == "ResponseTooLarge":
                caller.reply(REFUSED_TOO_LARGE, error.message)
            elif isinstance(error, QueryFailed):
                caller.reply(FAILED, self._results.reply_of(error))
            else:
                caller.reply(REFUSED_NOT_LEADER, self._raft.leader)

        deadline = now + _REMOTE_TIMEOUTS * self._election_us
        read = Read(lambda machine: self._results.ask(machine, query), finish, deadline, True)
        read.query = query
        self._admit(read, consistency, len(query))
        if read.is_open():
            self._remote[key] = read, caller, now
            self._arm_report()

    def keep(self, caller: RemoteCaller) -> None:
        """The caller of a slow query still waits: extend the deadline."""
        if (found := self._remote.get(caller.key())) is not None:
            found[0].deadline = self._raft.now + _REMOTE_TIMEOUTS * self._election_us

    @cython.cfunc
    def _admit(self, read: Read, consistency: Name, size: cython.longlong) -> None:
        settings = self._settings
        if self._count >= settings.max_pending or self._bytes > settings.max_uncommitted_bytes:
            raise Overloaded(f"{self._count} reads of {self._bytes} bytes wait on this node already: try again later")
        self._begin(read, consistency)
        self._count += 1
        self._bytes += size

    @cython.cfunc
    def _release(self, size: cython.longlong) -> None:
        self._count -= 1
        self._bytes -= size

    def answer_index(self, caller: RemoteCaller, lease: bool) -> None:
        """Give a follower the read index; this replica leads."""

        def finish(error: RaftplugError | None, _: Any) -> None:
            if error is None:
                caller.reply(OK, read.index)
            else:
                caller.reply(REFUSED_NOT_LEADER, self._raft.leader)

        read = Read(None, finish, NEVER)
        self._raft.read(read, lease)

    def begin(self, look: Query, finish: Finish, deadline: int, consistency: Name) -> None:
        """Begin a read outside the bounds; `finish` gets NotLeader if it must be begun again.

        Raises:
            InvalidArgument: there are no leases.
        """
        self._begin(Read(look, finish, deadline), consistency)

    @cython.cfunc
    def _begin(self, read: Read, consistency: Name) -> None:
        lease = consistency == LEASE
        if lease and not self._settings.lease_ms:
            raise InvalidArgument(
                "lease reads are disabled: set lease_ms on every node; it assumes bounded clock drift"
            )
        if consistency == STALE:
            self.ready.append(read)
            self._arm_offer()
            if not self._standing.may_answer:
                self._replay.resume()
                if self._replay.needs_leader():
                    read.deadline = min(read.deadline, self._raft.now + _LEADER_TIMEOUTS * self._election_us)
        elif self._raft.role == LEADER:
            self._raft.read(read, lease)
            self.confirming[read] = None
        else:
            index = Future()
            index.when_done(partial(self._take_index, read))
            self._requester.ask(ReadIndex(lease), index, read.deadline)
            return
        self.expires_at = min(self.expires_at, read.deadline)

    def _take_index(self, read: Read, index: Future) -> None:
        """The leader gave the read index, or the requester an error."""
        error = index.exception(0)
        if error is not None:
            read.answer(error if isinstance(error, RaftplugError) else InvariantViolated(str(error)))
            return
        read.index = index.result(0)
        self._wait(read)

    @cython.cfunc
    def _wait(self, read: Read) -> None:
        self.waiting.append(read)
        self._arm_offer()
        self.expires_at = min(self.expires_at, read.deadline)

    # -- confirmed or failed -----------------------------------------------------------------------------------------

    @cython.ccall
    def confirm(self, confirmed: Sequence[tuple[Read, int]]) -> None:
        """A quorum confirmed reads, each at an index."""
        read: Read
        for read, index in confirmed:
            self.confirming.pop(read, None)
            read.index = index
            if read.look is None:
                read.answer(None)
            else:
                self._wait(read)

    def fail(self, reads: Sequence[Read]) -> None:
        """This replica ceased to lead before a quorum confirmed these."""
        for read in reads:
            self.confirming.pop(read, None)
            read.answer(NotLeader("this replica lost leadership before the read was confirmed"))

    # -- looking at the state machine --------------------------------------------------------------------------------

    @cython.ccall
    def may_look(self, applied: cython.longlong) -> cython.bint:
        """Whether the entries that the first read waits for are applied."""
        return bool(self.waiting) and self.waiting[0].index <= applied

    def refresh_term(self, applied: int) -> list[Query]:
        """The first queries that the state machine may answer now; `end_to_look` must follow."""
        read: Read
        self._looked_at = self._raft.now
        while self.may_look(applied):
            self.ready.append(self.waiting.popleft())
        while self.ready and len(self.looking) < _MOST_LOOKS:
            read = self.ready.popleft()
            if read.is_open():
                self.looking.append(read)
        return [read.look for read in self.looking if read.look is not None]

    def end_to_look(self, found: list[tuple[Any, BaseException | None]], refusal: Refusal | None) -> None:
        """Answer the first reads with what each found, or raised; the others had no time and wait on.

        Args:
            found: a value or an exception for each.
            refusal: makes the answers instead, where the state turned out to be wrong.
        """
        read: Read
        looking, self.looking = self.looking, []
        self.ready.extendleft(filter(Read.is_open, reversed(looking[len(found) :])))
        for read, (value, raised) in zip(looking, found, strict=False):
            if refusal is not None:
                read.answer(refusal())
            else:
                self._take_found(read, value, raised)

    @cython.cfunc
    def _take_found(self, read: Read, value: Any, raised: Any) -> None:
        if type(value) is not self._results.Deferred:
            _answer_read(read, value, raised, self._results)
        elif read.is_open() and read not in self.deferred:
            self.deferred[read] = value.future
            self._arm_report()
            value.future.add_done_callback(partial(self._finish_deferred, read, value.finish))
        else:
            value.future.cancel()

    # -- during a long job -------------------------------------------------------------------------------------------

    @cython.cfunc
    def _arm_offer(self) -> None:
        if self.concurrent is not None:
            self.expires_at = min(self.expires_at, self.concurrent.due())

    def _offer(self) -> None:
        """Have a busy state machine answer the queries that need not wait for its job."""
        queued = [read for read in (*self.looking, *self.ready, *self.waiting) if read not in self.deferred]
        for read, value in self.concurrent.answers(queued):
            self._take_found(read, value, None)
        self._drop_answered()
        if queued:
            self.expires_at = min(self.expires_at, self.concurrent.next_due())

    # -- slow queries ------------------------------------------------------------------------------------------------

    def _finish_deferred(self, read: Read, finish: Callable[..., Any], future: futures.Future[Any]) -> None:
        """Any thread: encode the answer, and hand it to the loop."""
        if not read.is_open():
            return
        try:
            self._finished.append((read, finish(future.result), None))
        except BaseException as raised:
            self._finished.append((read, None, raised))
        self._call(self._collect)

    def _collect(self) -> None:
        while self._finished and not self._standing.has(Status.CLOSED):
            read, value, raised = self._finished.popleft()
            self.deferred.pop(read, None)
            _answer_read(read, value, raised, self._results)

    @cython.cfunc
    def _arm_report(self) -> None:
        if self._report_at == NEVER:
            self._report_at = self._raft.now + self._election_us // 4
            self.expires_at = min(self.expires_at, self._report_at)

    def _report_progress(self, now: int) -> None:
        """Report the reads that run or wait for other reads; not those that wait for a leader or a stuck machine."""
        running = {*self.looking, *self.deferred}
        if now - self._looked_at < self._election_us * (_QUEUED_TIMEOUTS if self.looking else 1):
            running.update(self.ready, (read for read in self.waiting if read.index <= self._raft.commit))
        for read, caller, since in self._remote.values():
            if read in running and now - since >= self._election_us // 4:
                caller.report_progress()
        self._report_at = NEVER
        if self._remote or self.deferred:
            self._arm_report()

    # -- ending ------------------------------------------------------------------------------------------------------

    def refuse(self, refusal: Refusal, keeps_ready: bool = False) -> None:
        """Answer those that wait to look at the state machine: it is wrong, or there is none.

        With `keeps_ready`, only those that wait for entries.
        """
        for read in (*self.waiting,) if keeps_ready else (*self.ready, *self.waiting, *self.deferred):
            read.answer(refusal())
        self._drop_answered()

    def _drop_answered(self) -> None:
        self.confirming = dict.fromkeys(filter(Read.is_open, self.confirming))
        for queue in (self.waiting, self.ready):  # In place: `Execution` holds them.
            kept = [read for read in queue if read.is_open() and read not in self.deferred]
            queue.clear()
            queue.extend(kept)
        for read in [read for read in self.deferred if not read.is_open()]:
            self.deferred.pop(read).cancel()

    def expire(self, now: int) -> None:
        """Answer the reads past their deadline, and report the progress of slow ones; `now` is in µs."""
        self._collect()
        late = [read for read in (*self.confirming, *self.waiting, *self.looking) if read.deadline <= now]
        late += [read for read in (*self.ready, *self.deferred) if read.deadline <= now]
        lacks_leader = bool(late) and self._replay.needs_leader() and self._standing.may_lead
        for read in late:
            read.answer(Unavailable(_NO_RECORD) if lacks_leader else self._standing.refusal())
        if late:
            self._drop_answered()
        if now >= self._report_at:
            self._report_progress(now)
        reads = (*self.confirming, *self.waiting, *self.ready, *self.looking, *self.deferred)
        self.expires_at = min([self._report_at] + [read.deadline for read in reads if read.deadline > now])
        if self.concurrent is not None:
            self._offer()

    def close(self, failed: Sequence[Read], refusal: Refusal) -> None:
        """Answer all; `failed` are those that the rules had.

        An error that ended a turn may have lost what the rules gave then, but `confirming` has it.
        """
        for read in (*failed, *self.confirming, *self.waiting, *self.looking):
            read.answer(refusal())
        self.refuse(refusal)


@cython.cfunc
def _answer_read(read: Read, value: Any, raised: Any, results: Results) -> None:
    read.answer(None if raised is None else results.query_failure(raised), value)
