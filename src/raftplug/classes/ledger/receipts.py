"""`Receipts`: the outcomes of calls with idempotency keys, each until its time is over."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from inspect import Signature
from typing import Any, Final

from raftplug import codec
from raftplug._machine.apply_context import ApplyContext
from raftplug._machine.failures import FIELDS, stops
from raftplug._util.foreign import short, text_of, type_name
from raftplug.classes.store import Store, Table
from raftplug.errors import IdempotencyConflict, RaftplugError

_RESULT, _ERROR = 0, 1
_DIGEST_BYTES: Final = 16
_ROW_BYTES: Final = 64
_TEXT_BYTES: Final = 256  # What the text of an error counts for: replicas may differ in it.
_GRACE_US: Final = 10_000_000  # Expired rows stay for up to so long, so that one tick removes many.
_AT_ONCE: Final = 1_000


class Receipts:
    """The receipts of one group.

    Args:
        store: holds them.
        count: adds a change to the group's checksum.

    Attributes:
        size: the bytes that they count for.
        due: when `expire` has work.
    """

    def __init__(self, store: Store, count: Callable[[bytes], None], size: int = 0, due: int | None = None) -> None:
        self._table, self._count = Table(store, "receipts"), count
        self.size, self.due = size, due

    def once(self, owner: str, key: str, digest: bytes, ttl: float, at: ApplyContext, call: Callable[[], Any]) -> Any:
        """Return or raise what the first call with this key did for this object; without one, make `call`.

        raftplug's own refusals, such as a full quota, are not kept.

        Raises:
            IdempotencyConflict: the first call had another digest.
        """
        name = f"{len(owner)} {owner}{key}"
        row = self._table.get(name)
        if row is not None and (row.due or 0) > at.time_us:
            if not row.body.startswith(digest):
                raise IdempotencyConflict(f"the idempotency key {short(key)} was used for another method or arguments")
            outcome = codec.decode(row.body[_DIGEST_BYTES:])
            if row.tag == _ERROR:
                raise _again(*outcome)
            return outcome

        def keep(tag: int, data: bytes, size: int) -> None:
            end_us, size = at.time_us + round(ttl * 1e6), size + len(name) + _ROW_BYTES
            self._table.put(name, end_us, tag, size, digest + data)
            self.size += size - (row.size if row else 0)
            self.due = min(self.due or end_us + _GRACE_US, end_us + _GRACE_US)
            self._count(digest + (data if tag == _RESULT else b""))

        try:
            result = call()
        except Exception as raised:
            if not (isinstance(raised, RaftplugError) or stops(raised)):
                fields = vars(raised).get(FIELDS)
                data = codec.encode([type_name(raised), text_of(raised), fields])
                keep(_ERROR, data, _TEXT_BYTES + len(codec.encode(fields)))
            raise
        keep(_RESULT, data := codec.encode(result), len(data))
        return result

    def expire(self, at: ApplyContext) -> None:
        """Remove some of those whose time is over."""
        if self.due is None or self.due > at.time_us:
            return
        for name in self._table.due(at.time_us, _AT_ONCE):
            self.size -= row.size if (row := self._table.get(name)) else 0
            self._table.delete(name)
        first = self._table.first_due()
        self.due = None if first is None else first + _GRACE_US


def digest_of(name: str, signature: Signature, args: list[Any], kwargs: dict[str, Any]) -> bytes:
    """Identify a call by its plain arguments, however they were passed, and in whatever order their dicts are."""
    given = signature.bind(*args, **kwargs).arguments
    values = [
        [position if each.kind is not each.KEYWORD_ONLY else key, _sorted(given[key])]
        for position, (key, each) in enumerate(signature.parameters.items())
        if key in given and not (type(given[key]) is type(each.default) and given[key] == each.default)
    ]
    return blake2b(codec.encode([name, values], codec.SNAPSHOT_DEPTH), digest_size=_DIGEST_BYTES).digest()


def _sorted(plain: Any) -> Any:
    if type(plain) is dict:
        return {key: _sorted(plain[key]) for key in sorted(plain, key=codec.encode)}
    return [*map(_sorted, plain)] if type(plain) in (list, tuple) else plain


def _again(kind: str, message: str, fields: Any) -> Exception:
    """An exception that reaches the caller like the one that was kept."""
    raised: Exception = type(kind, (Exception,), {})(message)
    vars(raised)[FIELDS] = fields
    return raised
