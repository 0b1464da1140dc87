"""Exactly once: a replicated table of which (session, sequence) was executed, and with what result.

A client that got no answer asks again, perhaps another leader.  Every replica applies the same log to this table, so a
transition that is already in it is answered from it and not executed again (Ongaro 2014 §6.3).  The table keeps the
*set* of executed sequences from the client's watermark on, never a maximum: a client has many transitions on their way,
and a retried lower one must not be swallowed by a higher one that came first.
A gap holds the watermark of a named session back; `trimmed.py` says how such a session stays bounded.

The table is a pure function of the log.  It has no clock: its time is the highest that an entry has carried.  The
limits are part of the replicated state, too: replicas that disagree on them diverge.  So those of one session are
constants of this version.  The bounds of the whole table are settings, and travel in the log: the leader writes its own
into each opening of a session, and every replica uses those that were applied last.

**Batches.**  Several transitions may be admitted before the result of the first is recorded.  How many differs from
replica to replica, and must not matter.  Whether a result is kept depends on the bytes that the table holds; so bytes
that a later admission frees count until the results of all earlier admissions are recorded (`_later`).

Like the rules this is written in Cython's pure-Python mode, and both cores have it.
"""

import struct
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftplug import codec
from raftplug._base.constants import (
    ALREADY,
    FAILED,
    LIMIT,
    MAX_RESULT_BYTES,
    MAX_RESULTS,
    MAX_SESSION_BYTES,
    MAX_SESSIONS,
    NAMED_SESSION_TIMEOUT_US,
    OK,
    REFUSED_OVERLOADED,
    SESSION_EXPIRED,
    SESSION_TIMEOUT_US,
    UNDELIVERABLE,
    UNDER_WAY,
    UNKNOWN,
)
from raftplug._base.protocol import FIRST, Protocol, StateLimits
from raftplug._machine.apply_context import NO_TICK, Tick
from raftplug._util.foreign import type_name
from raftplug.core import _cy as cython
from raftplug.core import error_texts as refusals
from raftplug.core.trimmed import Trim, Trimmed
from raftplug.errors import InvalidArgument, InvariantViolated, MalformedMessage

_SEQUENCE_BYTES: Final = 100
"""The cost of an executed sequence besides its result; the bound on the bytes of results holds for these costs, too."""
MAX_NAME_BYTES: Final = 256

_CODES: Final = (OK, FAILED, UNKNOWN, UNDELIVERABLE)
_EVICTED: Final = 1_000  # Sessions dropped to make room that are remembered, for the error's text.

Bounds = tuple[int, int]
"""Sessions of each kind, and bytes of results of all of them."""

_TIME = struct.Struct("<q")
_BOUNDS = struct.Struct("<BQQ")
_MARK: Final = 0xFF  # No byte of a name: UTF-8 has none like it.
_LARGEST_BOUND: Final = 1 << 40
_HEAD = struct.Struct("<qQQQ")


def encode_open(time_us: int, name: object = None, bounds: Bounds | None = None) -> bytes:
    """The payload of a SESSION_OPEN entry.

    Args:
        time_us: logged time, µs.
        name: the session's; None or empty is none.
        bounds: of the table from here on; None leaves them as they are.

    Raises:
        InvalidArgument: the name is longer than 256 bytes or no text; the time is not in [0, 2^63).
    """
    payload = _TIME.pack(_checked(time_us)) + check_name(name)
    return payload if bounds is None else payload + _BOUNDS.pack(_MARK, *bounds)


def decode_open(payload: bytes) -> tuple[int, str]:
    """(time in µs, name or "") of a SESSION_OPEN entry.

    Raises:
        MalformedMessage: it is not such a payload.
    """
    payload, _ = _split(payload)
    if not _TIME.size <= len(payload) <= _TIME.size + MAX_NAME_BYTES:
        raise MalformedMessage("the opening of a session has a wrong length")
    (time_us,) = _TIME.unpack_from(payload)
    try:
        name = payload[_TIME.size :].decode()
    except UnicodeDecodeError:
        raise MalformedMessage("the opening of a session has a name that is not text") from None
    if time_us < 0:
        raise MalformedMessage("the opening of a session has a time out of range")
    return time_us, name


def decode_bounds(payload: bytes) -> Bounds | None:
    """The bounds in the payload of a SESSION_OPEN entry; None if it has none.

    Raises:
        MalformedMessage: it has some that no table can have.
    """
    return _split(payload)[1]


def _split(payload: bytes) -> tuple[bytes, Bounds | None]:
    """The payload of an opening without its bounds, and these."""
    start = len(payload) - _BOUNDS.size
    if start < _TIME.size or payload[start] != _MARK:
        return payload, None
    _, sessions, kept = _BOUNDS.unpack_from(payload, start)
    if not (0 < sessions <= _LARGEST_BOUND and 0 < kept <= _LARGEST_BOUND):
        raise MalformedMessage("the opening of a session has bounds out of range")
    return payload[:start], (sessions, kept)


def encode_transition(time_us: int, session: int, sequence: int, below: int, transition: bytes) -> bytes:
    """The payload of a SESSION_TRANSITION entry.

    Args:
        time_us: logged time, µs.
        session, sequence: which transition of which session.
        below: the client never asks again for a lower sequence than this; at most `sequence`.
        transition: the transition itself, encoded.

    Raises:
        InvalidArgument: a number is not in [0, 2^63), or below > sequence.
    """
    if below > sequence:
        raise InvalidArgument(f"the watermark {below} is above the sequence {sequence}")
    return _HEAD.pack(_checked(time_us), _checked(session), _checked(sequence), _checked(below)) + transition


def decode_transition(payload: bytes) -> tuple[int, int, int, int, bytes]:
    """(time in µs, session, sequence, below, transition) of a SESSION_TRANSITION entry.

    Raises:
        MalformedMessage: it is not such a payload.
    """
    if len(payload) < _HEAD.size:
        raise MalformedMessage("a transition of a session is too short")
    time_us, session, sequence, below = _HEAD.unpack_from(payload)
    if time_us < 0 or session >= LIMIT or sequence >= LIMIT or below > sequence:
        raise MalformedMessage("a transition of a session has a number out of range")
    return time_us, session, sequence, below, payload[_HEAD.size :]


def check_name(name: object) -> bytes:
    """The bytes of a session's name.

    Raises:
        InvalidArgument: it is no valid name.
    """
    if name is not None and not isinstance(name, str):
        raise InvalidArgument(f"a session's name must be text, not {type_name(name)}")
    try:
        data = (name or "").encode()
    except UnicodeEncodeError:
        raise InvalidArgument("a session's name must be text that UTF-8 can express") from None
    if len(data) > MAX_NAME_BYTES:
        raise InvalidArgument(f"a session's name must be at most {MAX_NAME_BYTES} bytes long, not {len(data)}")
    return data


def _checked(value: int) -> int:
    if not 0 <= value < LIMIT:
        raise InvalidArgument(f"{value} is not in [0, 2^63)")
    return value


@cython.final
@cython.cclass
class _Session:
    name: str = cython.declare(str, visibility="public")
    used_us: int = cython.declare(cython.longlong, visibility="public")
    watermark: int = cython.declare(cython.longlong, visibility="public")
    results: dict[int, tuple[int, bytes | None]] = cython.declare(dict, visibility="public")
    size: int = cython.declare(cython.longlong, visibility="public")
    trimmed: Any = cython.declare(object, visibility="public")

    def __init__(self, name: str, used_us: cython.longlong) -> None:
        self.name = name
        self.used_us = used_us
        self.watermark = 0  # Every sequence below it is finished for the client; watermark <= every key of results.
        self.results = {}
        self.size = 0  # The summed length of the results, and of those that count yet: see `Sessions._later`.
        self.trimmed = None  # A `Trimmed`, from the first trim on.

    def ranges(self) -> int:
        """How many ranges of trimmed sequences it keeps."""
        return len(self.trimmed or ())

    def weight(self) -> int:
        """The bytes that it adds to `Sessions.size`."""
        return self.size + (len(self.results) + self.ranges()) * _SEQUENCE_BYTES

    @cython.cfunc
    def raise_watermark(self, below: cython.longlong) -> list[tuple[int, tuple[int, bytes | None]]]:
        """Finish every sequence below; returns those that were kept, and their results."""
        results = self.results
        if below - self.watermark <= len(results):
            finished = range(self.watermark, below)
            dropped = [(sequence, results.pop(sequence)) for sequence in finished if sequence in results]
        else:  # A leap: walk the table, not the numbers.
            dropped = [(sequence, result) for sequence, result in results.items() if sequence < below]
            self.results = {sequence: result for sequence, result in results.items() if sequence >= below}
        self.watermark = below
        return dropped


@cython.final
@cython.cclass
class Sessions:
    """The table.  `open`, `admit` and `record` are called for each entry, in log order, on every replica.

    Attributes:
        now_us: logged time: the highest that any entry carried.
        tick: of the last TICK entry; its time is never below that of an earlier one.
        protocol: the group's protocol version and epoch.
        state_limits: the last logged ones.
        evicted_names: of the named sessions that the last `open` has dropped before their time.
    """

    now_us: int = cython.declare(cython.longlong, visibility="readonly")
    tick: Tick = cython.declare(object, visibility="public")
    protocol: Protocol = cython.declare(object, visibility="public")
    state_limits: StateLimits = cython.declare(object, visibility="public")
    evicted_names: list[str] = cython.declare(list, visibility="readonly")
    _max_sessions: cython.longlong
    _max_results: cython.longlong
    _bounds: Any
    _bytes: cython.longlong
    _sequences: cython.longlong
    _admitted: cython.longlong
    _recorded: cython.longlong
    _later: Any
    _doomed: dict[Any, Any]
    _evicted: Any
    _restored: cython.bint
    _anonymous: Any
    _named: Any
    _names: dict[str, int]

    def __init__(self, *, max_sessions: int | None = None, max_results: int = MAX_RESULTS) -> None:
        self.now_us = 0
        self.tick = NO_TICK
        self.protocol = FIRST
        self.state_limits = StateLimits()
        self.evicted_names = []
        self._max_sessions = MAX_SESSIONS if max_sessions is None else max_sessions
        self._max_results = max_results
        self._bounds = None  # Of the last opening.
        self._bytes = 0  # Of all results, as `_Session.size`.
        self._sequences = 0  # Always the number of results of all sessions, those under way too, and of their ranges.
        self._admitted = 0  # How many transitions were let through …
        self._recorded = 0  # … and have their result.
        # Number of admissions, session and freed bytes, in this order: these count until the admissions are recorded.
        self._later = deque()
        # By session and sequence, transitions under way whose result is not needed any more: the number of admissions
        # until then, and the session.
        self._doomed = {}
        self._evicted = OrderedDict()  # Why, by session; no part of the replicated state.
        self._restored = False
        # Both in the order of their last use, the least recent first: expiry looks at the front only.
        self._anonymous = OrderedDict()
        self._named = OrderedDict()
        self._names = {}  # The ids of the named ones: exactly the keys of _named.

    def __reduce__(self) -> Any:
        raise refusals.copied(self)

    def __len__(self) -> int:
        return len(self._anonymous) + len(self._named)

    def __contains__(self, session: int) -> bool:
        """True while the session is in the table; it may be there and be too old to be used."""
        return session in self._anonymous or session in self._named

    def open(self, index: int, time_us: int, name: str = "", bounds: Bounds | None = None) -> int:
        """Apply the SESSION_OPEN entry at `index`; returns the session's id: `index`, or the one that `name` has.

        Sessions that were idle for too long are dropped first, then, while there are too many, the least recently used
        of its kind, and while they keep too much, the least recently used of all.  Nothing may be under way.

        Args:
            index, time_us, name, bounds: of the entry; see `encode_open`.
        """
        self._advance(time_us)
        self._expire()
        self.evicted_names = []
        if bounds is not None:
            self._bounds = bounds
        if name and name in self._names:
            session = self._names[name]
            self._named[session].used_us = self.now_us
            self._named.move_to_end(session)
            return session
        if index in self:
            raise InvariantViolated(f"the log opens session {index} twice")
        table = self._named if name else self._anonymous
        most, kept = self._limits()
        while len(table) >= most:
            kind = "with" if name else "without"
            self._evict(next(iter(table)), f"more than {most} sessions {kind} a name were used since")
        while 4 * max(self._bytes, self._sequences * _SEQUENCE_BYTES) > 3 * kept and len(self):
            oldest = min(self._oldest(), key=lambda each: (each[0], each[1]))[1]
            self._evict(oldest, f"the results of all sessions had more than {kept} bytes, and others were used since")
        table[index] = _Session(name, self.now_us)
        if name:
            self._names[name] = index
        return index

    def close(self, session: int) -> None:
        """Apply a SESSION_CLOSE entry: a session with a name stays.  Nothing may be under way."""
        if session in self._anonymous:
            self._drop(session)

    def trim(self, trim: Trim) -> None:
        """Apply a `Trim` entry.  Nothing may be under way."""
        found: _Session = self._named.get(trim.session)
        if found is None:
            return
        lowest = sorted(found.results)[: max(0, len(found.results) - trim.results)]
        self._free(trim.session, found, [(sequence, found.results.pop(sequence)) for sequence in lowest])
        earlier = Trimmed() if found.trimmed is None else found.trimmed
        found.trimmed = earlier.extended(lowest, trim.ranges)
        self._sequences += len(found.trimmed) - len(earlier)

    @cython.ccall
    def is_crowded(self, session: object) -> cython.bint:
        """Whether a trim may be needed before this session's next transition.

        The leader calls this and `plan_trim` while another thread may apply entries.  A stale answer is harmless.
        """
        return bool(self._names) and (self._is_nearly_full(session) or 2 * self.size() > self._limits()[1])

    def plan_trim(self, session: int) -> Trim | None:
        """Return the trim that halves this session if it is nearly full, or else the largest named one.

        None if even that is within its share of the table.
        """
        found = self._named.get(session)
        if found is not None and self._is_nearly_full(session):
            return Trim(session, len(found.results) // 2, self._max_results)
        share = self._limits()[1] // (4 * max(1, len(self)))
        heaviest = max(share, 2 * _SEQUENCE_BYTES)
        trim = None
        for other in list(self._names.values()):
            found = self._named.get(other)
            if found is not None and found.weight() > heaviest:
                heaviest = found.weight()
                ranges = max(1, found.ranges() // 2, share // _SEQUENCE_BYTES)
                trim = Trim(other, len(found.results) // 2, min(ranges, self._max_results))
        return trim

    def execute(
        self,
        payload: bytes,
        machine: Callable[..., Any],
        takes_client: cython.bint,
        decode: Callable[[bytes], Any],
        encoded: Callable[[Any], tuple[Any, ...]],
        failed: Callable[[Exception], tuple[Any, ...]],
    ) -> tuple[int, Any]:
        """Execute the transition of a SESSION_TRANSITION entry, unless it was; nothing is under way.

        Args:
            payload: of the entry.
            machine: executes a transition; with `takes_client`, it is given the session, too.
            decode: makes a transition from its bytes.
            encoded, failed: make a result as it is kept: from a returned value, and from an exception, or raise that.

        Returns: a reply code and its value: of OK, the encoded result.

        Raises:
            MalformedMessage: the entry has no such payload.
        """
        result: Any
        time_us, session, sequence, below, transition = decode_transition(payload)
        known = self.admit(session, sequence, below, time_us)
        if known is not None:
            return self.reply(session, known)
        try:
            value = decode(transition)
            value = machine(value, session) if takes_client else machine(value)
        except Exception as raised:
            result = failed(raised)
        else:
            result = encoded(value)
        self.record(session, sequence, result[0], result[1])
        return as_reply(result) if result[0] == FAILED else result

    def reply(self, session: int, known: tuple[int, bytes | None]) -> tuple[int, Any]:
        """The reply to a transition that `admit` did not let through, from its answer."""
        return (SESSION_EXPIRED, self.why_gone(session)) if known[0] == SESSION_EXPIRED else as_reply(known)

    @cython.ccall
    def admit(
        self, session: cython.longlong, sequence: cython.longlong, below: cython.longlong, time_us: cython.longlong
    ) -> tuple[int, bytes | None] | None:
        """Decide on one SESSION_TRANSITION entry.

        Several may be admitted before their results are recorded; the decision on the next one is the same.

        Returns: None if the transition is new: execute it and `record` its result.  `UNDER_WAY` itself if one that was
            admitted has no result yet: record that first, and ask again.  Else it must not be executed, and this is
            the answer: (OK or FAILED, the result it had), (UNKNOWN, b"") if that was not kept or the sequence is
            forgotten, (ALREADY, None) if it is below the watermark, (ALREADY, b"") if its result was trimmed,
            (SESSION_EXPIRED, None), or (REFUSED_OVERLOADED, None) if the session keeps too many results.
        """
        timeout_us: cython.longlong = SESSION_TIMEOUT_US
        table: Any = self._anonymous
        found: _Session = table.get(session)
        self._advance(time_us)
        if found is None:
            table = self._named
            timeout_us = NAMED_SESSION_TIMEOUT_US
            found = table.get(session)
            if found is None:
                return SESSION_EXPIRED, None
        if self.now_us - found.used_us > timeout_us:
            self._drop(session)
            return SESSION_EXPIRED, None
        found.used_us = self.now_us
        table.move_to_end(session)
        if below > found.watermark:
            self._free(session, found, found.raise_watermark(below))
        if sequence < found.watermark:
            return ALREADY, None
        result: tuple[int, bytes | None] | None = found.results.get(sequence)
        if result is not None:
            return result
        if found.trimmed is not None:
            if sequence in found.trimmed:
                return ALREADY, b""
            if sequence < found.trimmed.horizon:
                return UNKNOWN, b""
        if len(found.results) >= self._max_results or self._sequences * _SEQUENCE_BYTES >= self._limits()[1]:
            return REFUSED_OVERLOADED, None
        found.results[sequence] = UNDER_WAY
        self._sequences += 1
        self._admitted += 1
        return None

    @cython.ccall
    def record(self, session: cython.longlong, sequence: cython.longlong, code: cython.longlong, value: bytes) -> None:
        """Keep the result of a transition that `admit` admitted.

        OK or FAILED goes with its encoded value, UNDELIVERABLE with its size, and UNKNOWN with nothing.

        Nothing is kept if its session has ended since, or if the client needs it no more.

        Raises:
            InvariantViolated: `admit` did not.
        """
        after: Any = None
        found: _Session | None = None
        if self._later:
            self._settle()
        if self._doomed:
            after, found = self._doomed.get((session, sequence), (None, None))
        if found is None:
            found = self._anonymous.get(session) or self._named.get(session)
            if found is None or sequence < found.watermark:
                return
            if found.results.get(sequence) is not UNDER_WAY or code not in _CODES:
                raise InvariantViolated(f"session {session}: a result for sequence {sequence} that was not admitted")
        kept = self._limits()[1]
        if found.size + len(value) > min(MAX_RESULT_BYTES, kept // 4) or self._bytes + len(value) > kept:
            code, value = UNKNOWN, b""
        found.size += len(value)
        self._bytes += len(value)
        self._recorded += 1
        if after is None:
            found.results[sequence] = (code, value)
        else:
            del self._doomed[session, sequence]
            # In the order of `after`: bytes that earlier admissions freed are settled, or stand before these.
            at = sum([each[0] <= after for each in self._later])
            self._later.insert(at, (after, found, len(value)))
        if self._later:
            self._settle()

    def take_tick(self, tick: Tick) -> Tick:
        """Apply a TICK entry: logged time passes.  Returns it, with the time that counts."""
        self._advance(tick.time_us)
        time_us, version = max(tick.time_us, self.tick.time_us), max(tick.version, self.tick.version)
        if time_us != tick.time_us or version != tick.version:
            tick = tick._replace(time_us=time_us, version=version)
        self.tick = tick
        return self.tick

    def size(self) -> int:
        """Bytes of the cached results, with their overhead."""
        return int(self._bytes + self._sequences * _SEQUENCE_BYTES)

    def why_gone(self, session: int) -> str:
        """Why a session is not in the table any more; for people."""
        why: str | None = self._evicted.get(session)
        if why is not None:
            return why
        idle = "it was idle for too long"
        return f"{idle}, or others needed the room" if self._restored or len(self._evicted) == _EVICTED else idle

    def snapshot(self, *, with_results: bool = True) -> list[Any]:
        """The whole table as plain data: equal tables give equal data, however they came about.

        Without results it holds the executed sequences only.
        """
        table: list[Any] = [
            self.now_us,
            *(
                [
                    [
                        session,
                        found.name,
                        found.used_us,
                        found.watermark,
                        [
                            [sequence, *found.results[sequence]] if with_results else sequence
                            for sequence in sorted(found.results)
                        ],
                        *([] if found.trimmed is None else [found.trimmed.plain()]),
                    ]
                    for session, found in table.items()
                ]
                for table in (self._anonymous, self._named)
            ),
        ]
        if self.protocol != FIRST:
            tick = [] if self.tick is NO_TICK else list(self.tick)
            limits = self.state_limits if any(self.state_limits) else ()
            return [*table, list(self._bounds or ()), tick, [*self.protocol, *limits]]
        if self.tick is not NO_TICK:
            return [*table, list(self._bounds or ()), list(self.tick)]
        return table if self._bounds is None else [*table, list(self._bounds)]

    @classmethod
    def restore(cls, data: object, *, max_sessions: int | None = None, max_results: int = MAX_RESULTS) -> "Sessions":
        """The table that `snapshot` described.

        Raises:
            MalformedMessage: it does not describe one.
        """
        sessions = cls(max_sessions=max_sessions, max_results=max_results)
        try:
            sessions._load(data)
        except (TypeError, ValueError):
            raise MalformedMessage("a snapshot's table of sessions cannot be read") from None
        return sessions

    # -- inside ----------------------------------------------------------------------------------------------------

    def _load(self, data: Any) -> None:
        bounds: Any
        tick: Any
        now_us, anonymous, named, *more = data
        bounds, tick = (*more, [], [])[:2]
        if len(more) > 2:
            ((number, epoch, restoring, *limits),) = more[2:]
            self.state_limits = StateLimits(*map(_number, limits))
            self.protocol = Protocol(_number(number), _number(epoch), bool(restoring))
        self.now_us = _number(now_us)
        self._restored = True
        if bounds:
            sessions, kept = bounds
            if not (0 < _number(sessions) <= _LARGEST_BOUND and 0 < _number(kept) <= _LARGEST_BOUND):
                raise ValueError
            self._bounds = sessions, kept
        if tick:
            time_us, wall_us, seed, version = tick
            if _number(time_us) > now_us or type(seed) is not bytes or len(seed) != len(NO_TICK.seed):
                raise ValueError
            self.tick = Tick(time_us, _number(wall_us), seed, _number(version))
        for table, rows in ((self._anonymous, anonymous), (self._named, named)):
            last_us = 0
            for session, name, used_us, watermark, results, *trimmed in rows:
                if not isinstance(name, str) or bool(name) is not (table is self._named) or name in self._names:
                    raise ValueError
                if session in self or not last_us <= _number(used_us) <= self.now_us:
                    raise ValueError
                last_us = used_us
                loaded = _Session(name, used_us)
                loaded.watermark = _number(watermark)
                for sequence, code, value in results:
                    if _number(sequence) < watermark or code not in _CODES or type(value) is not bytes:
                        raise ValueError
                    loaded.results[sequence] = (code, value)
                    loaded.size += len(value)
                if trimmed:
                    loaded.trimmed = Trimmed.from_plain(*trimmed)
                    self._sequences += loaded.ranges()
                self._bytes += loaded.size
                self._sequences += len(loaded.results)
                table[_number(session)] = loaded
                if name:
                    self._names[name] = session

    @cython.cfunc
    def _advance(self, time_us: cython.longlong) -> None:
        if time_us > self.now_us:
            self.now_us = time_us

    def _expire(self) -> None:
        for table, timeout_us in ((self._anonymous, SESSION_TIMEOUT_US), (self._named, NAMED_SESSION_TIMEOUT_US)):
            while table:
                session, oldest = next(iter(table.items()))
                if self.now_us - oldest.used_us <= timeout_us:
                    break
                self._drop(session)

    def _drop(self, session: int) -> None:
        dropped = self._anonymous.pop(session, None) or self._named.pop(session)
        if dropped.name:
            del self._names[dropped.name]
        self._sequences -= dropped.ranges()
        self._free(session, dropped, list(dropped.results.items()))

    def _evict(self, session: int, why: str) -> None:
        """Drop a session that could have been used on, to make room."""
        if session in self._named:
            self.evicted_names.append(self._named[session].name)
        self._evicted[session] = why
        if len(self._evicted) > _EVICTED:
            self._evicted.popitem(last=False)
        self._drop(session)

    def _oldest(self) -> Iterator[tuple[int, int]]:
        """The least recently used session of each kind: when it was used, and its id."""
        for table in (self._anonymous, self._named):
            for session, found in table.items():
                yield found.used_us, session
                break

    @cython.cfunc
    def _is_nearly_full(self, session: object) -> cython.bint:
        """Whether a named session is near one of its own bounds.  The margin is for the transitions on their way."""
        found: _Session = self._named.get(session)
        if found is None:
            return False
        most_bytes: cython.longlong = min(MAX_RESULT_BYTES, self._limits()[1] // 4)
        return 20 * len(found.results) >= 19 * self._max_results or 4 * found.size > 3 * most_bytes

    def _limits(self) -> Bounds:
        return self._bounds or (self._max_sessions, MAX_SESSION_BYTES)

    @cython.cfunc
    def _free(
        self, session: cython.longlong, found: _Session, dropped: list[tuple[int, tuple[int, bytes | None]]]
    ) -> None:
        """Results are not needed any more: their bytes are free once all present admissions are recorded."""
        freed: cython.longlong = 0
        for sequence, result in dropped:
            self._sequences -= 1
            if result is UNDER_WAY:
                self._doomed[session, sequence] = self._admitted, found
            else:
                freed += len(result[1] or b"")
        if freed:
            self._later.append((self._admitted, found, freed))
            self._settle()

    @cython.cfunc
    def _settle(self) -> None:
        found: _Session
        while self._later and self._later[0][0] <= self._recorded:
            _, found, freed = self._later.popleft()
            found.size -= freed
            self._bytes -= freed


def as_reply(result: tuple[Any, ...]) -> tuple[int, Any]:
    """The reply with a result that is kept; a failure may be followed by its place."""
    if result[0] == FAILED and result[1] is not None:
        return FAILED, codec.decode(result[1]) if len(result) == 2 else [*codec.decode(result[1]), result[2]]
    return result


def _number(value: object) -> int:
    if type(value) is not int or not 0 <= value < LIMIT:
        raise ValueError
    return value
