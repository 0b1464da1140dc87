"""`Receipts`: the outcomes of calls with idempotency keys, each until its time is over."""

from __future__ import annotations

from collections.abc import Callable
from itertools import starmap
from typing import Any, Final

from raftplug import codec, core
from raftplug._compat.digests import DIGEST_BYTES
from raftplug._machine.apply_context import ApplyContext
from raftplug._machine.failures import FIELDS
from raftplug._util.foreign import short, text_of, type_name
from raftplug.classes.ledger.alarms import BEYOND
from raftplug.classes.ledger.history import FieldHistory
from raftplug.classes.ledger.marks import are_alike
from raftplug.classes.ledger.once import Once
from raftplug.classes.store import Row, Store, Table
from raftplug.errors import IdempotencyConflict

_RESULT, _ERROR, _MARKED = 0, 1, 2  # The bits of a row's tag.
_ROW_BYTES: Final = 64
_TEXT_BYTES: Final = 256  # What the text of an error counts for: replicas may differ in it.
_GRACE_US: Final = 10_000_000  # Expired rows stay for up to so long, so that one tick removes many.
_AT_ONCE: Final = 1_000


class Receipts:
    """The receipts of one group.

    Args:
        store: holds them.
        count: adds a change to the group's checksum.
        history: completes the outcomes that are older than an edit.

    Attributes:
        size: the bytes that they count for.
        due: when `expire` has work.
    """

    def __init__(
        self, store: Store, count: Callable[[bytes], None], history: FieldHistory, size: int = 0, due: int | None = None
    ) -> None:
        self._table, self._count = Table(store, "receipts"), count
        self._history = history
        self.size, self.due = size, due

    def once(self, owner: str, once: Once, at: ApplyContext, call: Callable[[], Any]) -> Any:
        """Return or raise what the first call with this key did for this object; without one, make `call`.

        Raises:
            IdempotencyConflict: the first call was another one.
        """
        name = _name(owner, once.key)
        row = self._table.get(name)
        if row is not None and (row.due or 0) > at.time_us:
            return _repeat(row, once, self._history)
        once.check()
        marks = once.kept_marks()
        digest = next(once.digests()) if once.marks is None else b""
        date = [at.serial] if once.is_dated else []

        def keep(tag: int, data: bytes, size: int) -> None:
            end_us, size = at.time_us + round(once.ttl * 1e6), size + len(name) + _ROW_BYTES + once.size
            body = digest + data if digest else core.encode([marks, data, *date])
            self._table.put(name, end_us, tag if digest else tag | _MARKED, size, body)
            self.size += size - (row.size if row else 0)
            self.due = min(self.due or end_us + _GRACE_US, end_us + _GRACE_US)
            self._count((digest or name.encode()) + (data if tag == _RESULT else b""))

        try:
            result = call()
        except Exception as raised:
            if once.keeps(raised):
                fields = vars(raised).get(FIELDS)
                data = codec.encode([type_name(raised), text_of(raised), fields])
                keep(_ERROR, data, _TEXT_BYTES + len(codec.encode(fields)))
            raise
        keep(_RESULT, data := core.encode(result), len(data))
        return result

    def prefetch(self, wanted: list[tuple[str, str]]) -> None:
        """Calls follow with these owners and idempotency keys."""
        self._table.prefetch([*starmap(_name, wanted)])

    def expire(self, at: ApplyContext) -> None:
        """Remove some of those whose time is over."""
        if self.due is None or self.due > at.time_us:
            return
        for name in self._table.due(at.time_us, _AT_ONCE):
            self.size -= row.size if (row := self._table.get(name)) else 0
            self._table.delete(name)
        first = self._table.first_due()
        self.due = None if first is None or first >= BEYOND else first + _GRACE_US


def _name(owner: str, key: str) -> str:
    return f"{len(owner)} {owner}{key}"


def _repeat(row: Row, once: Once, history: FieldHistory) -> Any:
    serial = 0  # A receipt without one is older than every edit in the history.
    if row.tag & _MARKED:
        marks, data, *date = codec.decode(row.body)
        serial = date[0] if date else 0
        again = once.marks or []
        is_alike = len(marks) == len(again) and all(map(are_alike, marks, again))
    else:
        is_alike, data = row.body[:DIGEST_BYTES] in once.digests(), row.body[DIGEST_BYTES:]
    if not is_alike:
        raise IdempotencyConflict(f"the idempotency key {short(once.key)} was used for another method or arguments")
    if row.tag & _ERROR:
        kind, message, fields = codec.decode(data)
        raise _again(kind, message, history.exception_fields(kind, fields, serial))
    return history.result(data, serial)


def _again(kind: str, message: str, fields: Any) -> Exception:
    """An exception that reaches the caller like the one that was kept."""
    raised: Exception = type(kind, (Exception,), {})(message)
    vars(raised)[FIELDS] = fields
    return raised
