"""`KeyedExecutor`: the part of a `KeyedMachine` that every request for one object passes.  Both cores run it."""

import enum
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from struct import Struct
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from raftplug import core
from raftplug._machine.adapters import MigrationFailed
from raftplug._machine.apply_context import ApplyContext
from raftplug._machine.failures import stops
from raftplug._util.foreign import described, short
from raftplug.classes import calls
from raftplug.classes.store import Row, Store, Table
from raftplug.classes.tracking.containers import TRACKED
from raftplug.classes.tracking.current import Entry, here
from raftplug.core import _cy as cython
from raftplug.errors import LocalFailure, QuotaExceeded, TooLarge
from raftplug.typed.shapes import is_value_class, shape_of

if not cython.compiled:
    from raftplug.classes.atomic import FACTOR
    from raftplug.classes.execution import Executor
    from raftplug.classes.keyed.cache import Cache, Loaded
    from raftplug.classes.tracking.sizes import UNLIMITED

    if TYPE_CHECKING:
        from raftplug.classes.keyed.editions import Editions
        from raftplug.classes.keyed.machine import _Group
        from raftplug.classes.keyed.steps import Steps

LARGEST_OBJECT: Final = 1 << 20
PREFIX: Final = Struct("<Q")
"""Of a row's body: `chain`."""
_ROW_BYTES: Final = 32
_PRIME_61: Final = (1 << 61) - 1


@cython.cclass
class KeyedExecutor(Executor):
    """Puts the object of each request into the carrier, and executes the request as for a single instance."""

    store: Store = cython.declare(object, visibility="public")
    _cache: Cache = cython.declare(Cache, visibility="public")
    _table: Table = cython.declare(object, visibility="public")
    _group: "_Group" = cython.declare(object, visibility="public")
    _steps: "Steps" = cython.declare(object, visibility="public")
    _editions: "Editions" = cython.declare(object, visibility="public")
    _changes: int = cython.declare(object, visibility="public")
    # The key and the error of the last object that failed to load.  Reads set it too, so only `status` may use it.
    _last_failure: tuple[str, str] | None = cython.declare(object, visibility="public")
    _loaded: Loaded = cython.declare(Loaded, visibility="readonly")
    _is_changed: bool = cython.declare(cython.bint, visibility="public")

    def expect(self, requests: Iterable[Any]) -> None:
        """These transitions or queries are next: read their rows together.  While the cache suffices, none is taken."""
        lookups, self.store.lookups = self.store.lookups, 0
        if not lookups:
            return
        keys, receipts = [], []
        for request in requests:
            key = request.get("key") if type(request) is dict else None
            if type(key) is str:
                if not self._cache.has(key):
                    keys.append(key)
                once = call.get(calls.ONCE) if type(call := request.get("call")) is dict else None
                if type(once) is list and once and type(once[0]) is str:
                    receipts.append((key, once[0]))
        self._table.prefetch(keys)
        if receipts:
            self.ledger.receipts.prefetch(receipts)

    @cython.cfunc
    def _route(self, transition: Any, at: ApplyContext) -> Any:
        if type(transition) is dict and "key" in transition and "call" in transition:
            return self._changing(calls.checked_key(transition["key"]), at, self._call, transition["call"])
        return self._apply_to_group(transition, at)

    def _read(self, request: Any) -> Any:
        if type(request) is dict and "key" in request and "call" in request:
            try:
                self._enter(calls.checked_key(request["key"]), 0)
                return self._ask(request["call"])
            finally:
                here.key = None
        return self._ask_group(request)

    @cython.ccall
    def _count(self, change: bytes) -> None:
        self._changes = crc32(change, self._changes)
        self._group.chain = (self._group.chain * FACTOR + crc32(change) + 1) % _PRIME_61

    def take_changes(self) -> int:
        changes, self._changes = self._changes, 0
        return changes

    @cython.cfunc
    def _enter(self, key: str, time_us: Any) -> Loaded:
        """Put an object into the carrier; if it does not exist, one that was made at this time.

        Raises:
            MigrationFailed: it cannot be migrated, or does not fit this code.  Its row stays as it is.
        """
        here.key, self._topic = key, "/" + key
        loaded = self._cache.get(key)
        if loaded is None:
            row = self._table.get(key)
            try:
                loaded = self._load_checked(key, row, time_us)
            except MigrationFailed as error:
                self._last_failure = key, str(error)
                raise
            if row is not None:
                self._cache.add(key, loaded)
        self.state.resume(loaded.parts, loaded.chain)
        return loaded

    @cython.ccall
    def _load_checked(self, key: Any, row: Row | None, time_us: int) -> Loaded:
        """Load an object, and raise MigrationFailed if it does not fit this code.

        That failure is a result, so it must be the same whatever the cache holds.  It is: only objects that have passed
        here enter the cache, and a change of the code, the shape, the version or the rules empties it.
        """
        outside = sys.exception()
        try:
            loaded = self._load(key, row, time_us)
            if self.state.rules.checks_objects:
                self._editions.check_loaded()
        except MigrationFailed:
            raise
        except Exception as raised:
            if stops(raised, outside):
                raise LocalFailure(f"the object {short(key)} cannot be loaded: {described(raised)}") from raised
            if row is not None and not self._editions.has(row.tag):  # The row's checksum does not cover its edition.
                self.store.fail("a row is damaged")
            raise MigrationFailed(
                f"the stored object does not fit this code, and was not changed: {described(raised)}"
            ) from raised
        return loaded

    @cython.ccall
    def _load(self, key: Any, row: Row | None, time_us: int) -> Loaded:
        state, group = self.state, self._group
        due, edition, size, body = row or (None, group.initial[0], 0, group.initial[1])
        known = self._read_body(edition, body)
        if row is None:
            state.timers.delay(time_us)
        if not known:
            failed = state.timers.failed()
            self._convert_loaded(key, edition)
            state.timers.suspects += failed  # Reads load objects too, so the index waits for the next change.
        if state.version < state.definition.version:
            state.keep_early()
        return Loaded(state.parts(), known or self._editions.current(), state.chain, due, size)

    @cython.ccall
    def _read_body(self, edition: int, body: bytes) -> int | None:
        """As `Editions.load`.  An upgrade from before the first shape has the rules of its time."""
        group, by_shapes = self._group, self._steps.count > 0
        if by_shapes and group.upgrades:
            by_shapes = self._editions.header(edition)["version"] >= group.upgrades[-1][-1] - 1
        return self._editions.load(edition, PREFIX.unpack_from(body)[0], body[PREFIX.size :], by_shapes)

    @cython.ccall
    def _changing(self, key: str, at: ApplyContext, work: Callable[..., Any], argument: Any) -> Any:
        """Call `work(argument, at)` with an object in the carrier, and keep what it has changed."""
        state = self.state
        try:
            loaded = self._loaded = self._enter(key, at.time_us)
            size, due, state.size = loaded.size, loaded.due, loaded.measured
            measured = loaded.measured = state.measured()
            self._is_changed = state.is_deleted = False
            result = work(argument, at)
            if self._is_changed:
                loaded.size = _ROW_BYTES + len(key) + measured.settle()
                self._keep(key, loaded, size, due)
                if self._group.failure:
                    self._hasten_sweep(key, at)
            if state.is_deleted:
                self._delete(key, at)
            return result
        finally:
            here.key = state.size = None

    def _admit(self, log: list[Entry], copies: dict[int, tuple[Any, Any]]) -> None:
        if copies and any(map(_may_not_dump, copies.values())):
            self._editions.dump()  # Later, its failure could no longer be the call's.
        had = self._loaded.size
        room = min(self._quota - self._used() + had, LARGEST_OBJECT) if self._quota else UNLIMITED
        size, left = self.state.measured(), room - _ROW_BYTES - len(here.key or "")
        if not size.admit(log, copies, left) or (not had and size.settle() > left):
            if room < LARGEST_OBJECT:
                raise QuotaExceeded("the objects would exceed their quota: delete some, or raise max_state_bytes")
            raise TooLarge(
                f"the object would exceed the limit of {LARGEST_OBJECT:,} bytes: spread its data over several keys; "
                "nothing was changed"
            )
        self._is_changed = True

    @cython.cfunc
    def _keep(self, key: str, loaded: Loaded, size: cython.longlong, due: Any) -> None:
        """The carrier's object has changed; it had this size and this deadline."""
        state, group = self.state, self._group
        loaded.chain = state.chain
        self._count(f"{state.chain} {state.changes} {key}".encode())
        group.objects += not size
        group.size += loaded.size - size
        if state.timers.suspects:
            self._forget_removed_timers()
        if state.timers.table:
            timers = state.logged_timers()
            if (first := timers.first()) is not None:
                loaded.due = min(first[0], loaded.due or first[0])
                group.due = min(first[0], group.due or first[0])
            if (first := timers.first_alarm()) is not None:
                self.ledger.alarms.set(key, first[0])
        if size:
            self._cache.change(key, loaded, loaded.size - size)
            if loaded.due != due:
                self._cache.save(key)
        else:
            self._write(key, loaded)
            self._cache.add(key, loaded)

    def _write(self, key: str, loaded: Loaded) -> None:
        self.state.resume(loaded.parts, loaded.chain)
        try:
            body = self._editions.dump()
        except Exception as raised:
            raise LocalFailure(f"the object {short(key)} cannot be stored: {described(raised)}") from raised
        self._table.put(key, loaded.due, loaded.edition, loaded.size, PREFIX.pack(loaded.chain) + body)

    def _wake(self, allowed: tuple[int, Any], at: ApplyContext) -> int:
        self._loaded.due, self._is_changed = None, True
        return self._run_timers(at, allowed[0], allowed[1])

    @cython.ccall
    def _used(self) -> Any:
        return self._group.size + self.ledger.receipts.size + self.ledger.failed_timers.size

    # `KeyedMachine` has the rare cases.

    def _apply_to_group(self, transition: Any, at: ApplyContext) -> Any:
        raise NotImplementedError

    def _ask_group(self, request: Any) -> Any:
        raise NotImplementedError

    def _delete(self, key: str, at: ApplyContext) -> bool:
        raise NotImplementedError

    def _convert_loaded(self, key: str, edition: int) -> None:
        """Take the carrier's object through the upgrades and steps that its edition lacks."""
        raise NotImplementedError

    def _hasten_sweep(self, key: str, at: ApplyContext) -> None:
        raise NotImplementedError


def _may_not_dump(copied: tuple[Any, Any]) -> bool:
    """Whether a new value is of a kind that calls accept, and that snapshots check more strictly."""
    value = copied[0]
    kind: Any = type(value)
    if kind in TRACKED:
        return kind is defaultdict and not isinstance(value.default_factory, type)
    return is_value_class(kind) and not isinstance(value, enum.Enum) and not shape_of(kind).is_whole


if not cython.compiled:
    core.use_compiled(globals())
