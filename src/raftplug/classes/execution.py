"""`Executor`: the part of a `ReplicatedMachine` that every call, read and timer passes.  Both cores run it."""

import logging
from collections.abc import Callable, Iterable, Iterator, MappingView
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftplug import core
from raftplug._base.constants import LARGEST_RESULT
from raftplug._compat.class_rules import needs_alarms
from raftplug._machine.apply_context import ApplyContext
from raftplug._machine.failures import stops
from raftplug._machine.state_machine import Wait
from raftplug._util.foreign import log_raised, type_name
from raftplug.classes import calls
from raftplug.classes.ambient import fresh
from raftplug.classes.calls import CALL, TYPED, call_in
from raftplug.classes.evolution import provisional
from raftplug.classes.ledger.ledger import OTHER, Ledger
from raftplug.classes.ledger.once import Once
from raftplug.classes.tracking.current import Entry, here
from raftplug.classes.tracking.nested import timer_name
from raftplug.core import _cy as cython
from raftplug.errors import InvalidTransition, QuotaExceeded, TooLarge, UpgradePending
from raftplug.typed.exceptions import attach_fields
from raftplug.typed.types import ATOMS, Undeclared

if not cython.compiled:
    from raftplug.classes.atomic import Atomic
    from raftplug.classes.tracking.sizes import UNLIMITED

    if TYPE_CHECKING:
        from raftplug._compat.bare_state import BareState
        from raftplug.classes.evolving import EvolvingState

ALL: Final = "state"
"""The topic of all reads that wait."""
_logger = logging.getLogger("raftplug.machine")
_FORMS: Final = (CALL, TYPED)
_POSTPONED_US: Final = 10_000_000
_SCALARS: Final = frozenset({*ATOMS, int})
_LAZY: Final = (MappingView, Iterator)
_MOST_ITEMS: Final = 1_000_000
_SMALL: Final = (type(None), bool, int, float)


@cython.cclass
class Executor:
    """Executes the requests for one object.  `ReplicatedMachine` sets the attributes, and has the rare cases."""

    subject: Any = cython.declare(object, visibility="public")
    state: "EvolvingState" = cython.declare(Atomic, visibility="public")
    ledger: Ledger = cython.declare(object, visibility="public")
    is_attached: bool = cython.declare(cython.bint, visibility="public")
    # It takes the requests until the base class is in effect.
    _bare: "BareState | None" = cython.declare(object, visibility="public")
    # That of the present object.
    _topic: str = cython.declare(object, visibility="public")
    # That of the present call; 0 if no limit applies, as to raftplug's own changes.
    _quota: int = cython.declare(object, visibility="public")
    # Whether the present call is one of several, whose messages are published together.
    _holds_messages: bool = cython.declare(cython.bint, visibility="public")
    _has_serial: cython.bint  # Whether the present call has asked for its serial number.

    def apply_at(self, transition: Any, at: ApplyContext) -> Any:
        rules = self.state.rules
        if type(transition) is dict and len(transition) == 1 and (rules.has_ledger or self.ledger.backlog.limit):
            if calls.HANDLING in transition and rules.has_reserve:
                id, request = transition[calls.HANDLING]
                with self.ledger.backlog.handling(calls.checked_key(id, "a message's id"), at):
                    return self._route(request, at)
            result = self.ledger.apply(transition, at)
            if result is not OTHER:
                return result
            if (calls.RETRY_TIMERS in transition or calls.DISCARD_TIMERS in transition) and rules.keeps_failed_timers:
                return self._resolve_failed_timers(transition, at)
        return self._route(transition, at)

    @cython.cfunc
    def _route(self, transition: Any, at: ApplyContext) -> Any:
        result = self._call(transition, at)
        if self.state.timers.suspects:
            self._forget_removed_timers()
        return result

    def _forget_removed_timers(self) -> None:
        """Update the index of failed timers, after the present object may have cancelled some."""
        self.ledger.failed_timers.forget(here.key or "", self.state.timers.take_removed())

    def _call(self, transition: Any, at: ApplyContext) -> Any:
        """Execute a request for one object."""
        rules, once = self.state.rules, transition.get(calls.ONCE) if type(transition) is dict else None
        if isinstance(once, (list, tuple)) and rules.has_ledger and not self._bare:  # noqa: SIM102
            if len(once) == 3 or (len(once) == 4 and once[3] is False and rules.has_marks):
                return self._once(transition, partial(self._apply, once[2]), at)
        return self._apply(transition, at)

    @cython.ccall
    def _once(self, transition: Any, work: Callable[..., Any], at: ApplyContext) -> Any:
        """Call `work(at)`, unless the present object, or else the group, has a receipt for this idempotency key."""
        once = Once(transition, self.state.definition, self.state.rules)
        first = partial(self._first_call, work, at)
        if not (self.ledger.backlog.messages and self.state.rules.has_reserve):
            return self.ledger.receipts.once(here.key or "", once, at, first)
        with self.ledger.backlog.handling(once.key, at):
            return self.ledger.receipts.once(here.key or "", once, at, first)

    def _first_call(self, work: Callable[..., Any], at: ApplyContext) -> Any:
        if self._is_full(at.max_state_bytes):
            raise QuotaExceeded("the quota is reached: delete data without an idempotency key, or raise it")
        return work(at)

    @cython.ccall
    def _used(self) -> Any:
        """The bytes that count against the quota."""
        size = self.state.size
        return self.ledger.receipts.size + self.ledger.failed_timers.size + (0 if size is None else size.total)

    @cython.cfunc
    def _is_full(self, quota: int) -> cython.bint:
        size = self.state.measured()
        if 0 < quota <= self._used():
            size.settle()
        return bool(0 < quota <= self._used())

    def _admit(self, log: list[Entry], copies: dict[int, tuple[Any, Any]]) -> None:
        """At the end of a call: count its changes, or refuse them."""
        size, quota = self.state.size, self._quota
        room = quota - self.ledger.receipts.size - self.ledger.failed_timers.size if quota else UNLIMITED
        if size is not None and not size.admit(log, copies, room):
            raise QuotaExceeded(
                f"the state would exceed its quota of {quota:,} bytes: delete data, or raise max_state_bytes"
            )

    @cython.cfunc
    def _emitting(
        self, at: ApplyContext, work: Callable[..., Any], arguments: tuple[Any, ...], is_behind: cython.bint
    ) -> Any:
        """Make a call, and publish its messages if it succeeds; `is_behind` if the class has a later version."""
        backlog, self.state.emit = self.ledger.backlog, self._emit
        self._quota = self.state.rules.has_quota and (at.max_state_bytes or UNLIMITED)
        self.state.serial, self._has_serial = self._serial, False
        if self.state.size is None:
            self.state.measured()
        try:
            result = self.state.before_upgrade(work, *arguments) if is_behind else self.state.run(work, arguments)
            if self._has_serial:
                self.ledger.spend_serial(at)
            if backlog.emitted and not self._holds_messages:
                backlog.publish(at)
            return result
        except BaseException:
            self.state.is_deleted = False
            raise
        finally:
            self.state.emit, self.state.serial, self._quota = None, None, 0
            if backlog.emitted and not self._holds_messages:
                backlog.emitted.clear()

    def _serial(self) -> int:
        assert self.state.at is not None
        self._has_serial = self.state.rules.has_serials
        return self.ledger.next_serial(self.state.at)

    def _emit(self, message: Any) -> str:
        assert self.state.at is not None
        plain = self.state.rules.accepted(self.state.types).encode(message)
        return self.ledger.backlog.emit(here.key or "", plain, self.state.at)

    @cython.ccall
    def _apply(self, transition: Any, at: ApplyContext) -> Any:
        state = self.state
        # No leader has logged a time, so none had the base class.
        if not (at.wall_us or at.has_tick) and not self._bare and here.key is None:
            self._leave_untracked()
        if self._bare:
            return self._bare.call(transition, state.definition.writes, self._pending)
        state.at, state.random, before = at, None, state.chain
        if state.version < state.definition.version and state.rules.keeps_early:
            state.keep_early()
        if state.rules.has_origins:
            state.commit.enter(at.index)
        try:
            name, args, kwargs = self._call_in(transition, "writes")
            result = self._emitting(at, self._execute, (name, args, kwargs), state.version < state.definition.version)
        except Exception as raised:
            attach_fields(raised, state.rules.accepted(state.types))
            raise
        if state.chain != before:
            at.touch(self._topic)
        return result

    @cython.cfunc
    def _call_in(self, request: Any, role: str) -> tuple[str, list[Any], dict[str, Any]]:
        """The call in a request, unless a replica whose class has the state's version would refuse it."""
        state = self.state
        methods = state.definition.writes if role == "writes" else state.definition.reads
        name, args, kwargs = call_in(request, methods, _FORMS)
        is_behind = state.version < state.definition.version
        if is_behind:
            if self._awaits_migration():
                raise self._pending(name)
            parameters = state.interface[role].get(name)
            if parameters is None or not methods[name].bind_partial(*args, **kwargs).arguments.keys() <= {*parameters}:
                raise self._pending(name)
        if not kwargs and _are_scalars(args):
            return name, args, kwargs
        types = state.rules.accepted(state.types) if role == "writes" else state.types
        decode, known = types.decode, state.interface["classes"]
        try:
            return name, decode(args, known), {key: decode(each, known) for key, each in kwargs.items()}
        except Undeclared:
            if is_behind:
                raise self._pending(name) from None
            raise

    def _pending(self, name: str) -> UpgradePending:
        return UpgradePending(
            f"this call of {name} needs version {self.state.definition.version} of {type_name(self.subject)}, which "
            "is in effect once every member runs it"
        )

    def _execute(self, name: str, args: list[Any], kwargs: dict[str, Any]) -> Any:
        """Call a method, and return its result as plain data that can be delivered."""
        result = self.state.definition.functions[name](self.subject, *args, **kwargs)
        if result is None or (type(result) is int and abs(result) >> 63 == 0):
            return result
        try:
            plain = self.state.rules.accepted(self.state.types).encode(result)
            size = 0 if type(plain) in _SMALL else len(core.encode(plain))
        except InvalidTransition as error:
            raise InvalidTransition(f"the result: {error}") from None
        if size > LARGEST_RESULT:
            raise TooLarge(f"the result has {size} bytes, more than can be delivered: nothing was changed")
        return plain

    def query(self, request: Any) -> Any:
        if type(request) is dict and len(request) == 1:
            if calls.SEALED in request:
                return self.state.rules.has_ledger or Wait(ALL, answer=False)
            if calls.SHAPED in request:
                return self.state.rules.has_shapes  # No entry of the machine ends a wait for it.
            if calls.TIMER_FAILURES in request:
                return self._timer_failures(request[calls.TIMER_FAILURES])
            if (answer := self.ledger.query(request)) is not OTHER:
                return answer
        return fresh().run(self._read, request)

    def _read(self, request: Any) -> Any:
        return self._ask(request)

    @cython.ccall
    def _ask(self, request: Any) -> Any:
        """Answer a query of one object."""
        state = self.state
        if isinstance(request, dict) and (answer := self._wait(request)) is not OTHER:
            return answer
        if self._bare:
            return self._bare.call(request, state.definition.reads, self._pending)
        if state.commit.hidden_attributes and state.has_shape():
            return provisional.answer(self.subject, state.commit.hidden_attributes, partial(self._answer, request))
        return self._answer(request)

    def _answer(self, request: Any) -> Any:
        state = self.state
        try:
            name, args, kwargs = self._call_in(request, "reads")
            if name in state.definition.properties:
                answer = getattr(type(self.subject), name).fget(self.subject, *args, **kwargs)
            else:
                answer = bound_method(self.subject, name)(*args, **kwargs)
            is_lazy = (
                type(answer) not in _SCALARS
                and isinstance(answer, _LAZY)
                and not self.state.types.name_of(type(answer))
            )
            return self.state.types.encode(_listed(answer) if is_lazy else answer)
        except Exception as raised:
            attach_fields(raised, state.types)
            raise

    @cython.ccall
    def _run_timers(self, at: ApplyContext, most: int, random: Any) -> int:
        """Call the timers that are due, and return their number.  One that raises is postponed or kept as failed."""
        state = self.state
        state.at, state.random = at, random
        if state.rules.keeps_early and not self._bare and state.version < state.definition.version:
            state.keep_early()
        state.commit.enter(at.index * state.rules.has_origins)
        is_early = self._awaits_migration()
        for count in range(most):
            id = state.timers.ready(at.time_us, at.wall_us if state.rules.has_alarms else -1)
            if id is None or state.is_deleted:
                return count
            _, name, args, kwargs, *wall = timer = state.timers.table[id]
            size, spent = state.measured(), [id, timer]
            size.hold(spent)  # The call may use the timer's room, as to set it again.
            state.run(state.timers.cancel, (id,))
            size.spent = spent
            try:
                if is_early:
                    raise self._pending(name)
                self._emitting(at, self._ring, (name, args, kwargs), False)
            except Exception as raised:
                if stops(raised) or not self.is_attached:
                    raise
                lacks_room = type(raised) is QuotaExceeded and (state.rules.has_ledger or self.ledger.backlog.limit)
                if lacks_room or needs_alarms(raised) or is_early:
                    later = [at.wall_us + _POSTPONED_US for _ in wall]
                    state.atomically(state.timers.set, id, (at.time_us + _POSTPONED_US, name, args, kwargs, *later))
                    continue
                self._timer_failed(id, timer, raised, at)
            finally:
                size.release(size.spent)
                size.spent = []
            at.touch(self._topic)
        return most

    def _timer_failed(self, id: int, timer: Any, raised: Exception, at: ApplyContext) -> None:
        """Keep and report a timer that has raised.  The rules of earlier releases drop it."""
        state = self.state
        name = timer_name(timer)
        log_raised(_logger, raised, "the timer %s.%s failed, and changed nothing", type_name(self), name)
        if state.rules.keeps_failed_timers:
            state.atomically(state.timers.keep_failed, id, timer)
            self.ledger.timer_failed(here.key or "", id, name, raised, at)
        elif state.rules.has_ledger:
            self.ledger.timer_failed(here.key or "", None, name, raised, at)

    def _ring(self, name: Any, args: Any, kwargs: Any) -> Any:
        return bound_method(self.subject, name)(*args, **dict(kwargs))

    @cython.cfunc
    def _awaits_migration(self) -> cython.bint:
        """Whether no method may run yet, since it would miss the values that `migrate` is going to move."""
        state = self.state
        return state.version < state.definition.version and state.shaper.needs_migrated_state()

    def take_changes(self) -> int:
        """The checksum of the changes since the last call.  It tells more of them apart than `take_effects`."""
        changes, self.state.changes = self.state.changes, 0
        return changes

    def _leave_untracked(self) -> None:
        """Set `_bare`."""
        raise NotImplementedError

    def _timer_failures(self, page: Any) -> list[Any]:
        """Answer the query for a page of failed timers."""
        raise NotImplementedError

    def _resolve_failed_timers(self, request: Any, at: ApplyContext) -> Any:
        """Execute a request to retry or to discard failed timers."""
        raise NotImplementedError

    def _wait(self, request: Any) -> Any:
        """Answer a query of one object that may wait; for any other, return OTHER."""
        raise NotImplementedError


@cython.cfunc
def _are_scalars(values: list[Any]) -> cython.bint:
    for each in values:  # noqa: SIM110
        if type(each) not in _SCALARS:
            return False
    return True


def _listed(items: Iterable[Any]) -> list[Any]:
    """The items of a dict's view or of an iterator, which may have no end."""
    if len(found := list(islice(items, _MOST_ITEMS + 1))) > _MOST_ITEMS:
        raise TooLarge(f"the result has more than {_MOST_ITEMS:,} items: return them in pages")
    return found


@cython.ccall
def bound_method(subject: Any, name: Any) -> Any:
    """A method, also if an attribute has the same name."""
    return getattr(type(subject), name).__get__(subject) if name in subject.__dict__ else getattr(subject, name)


if not cython.compiled:
    core.use_compiled(globals())
