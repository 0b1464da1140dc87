"""`Values`: the state machine's second key space, with text keys, plain data as values, and no revisions."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice, takewhile
from typing import Any, Final

from sortedcontainers import SortedList

from raftplug.kit.ops import Field, Ops, anything, short
from raftplug.kit.state import ItemSum, copied, size_of
from raftplug_kv.machine.quota import KEY_BYTES

CHANGES: Final = ("append", "cas", "delete", "put")
_MAX_APPENDED: Final = 6 << 20  # Size limit for appends.  Such a value still fits into a response after a full page.

Admit = Callable[[int], None]
"""A function that raises if the state may not grow by the given number of bytes."""


def _string(value: Any, what: str) -> None:
    if type(value) is not str:
        raise ValueError(f"{what} must be a string, not {kind(value)}")


_STRING: Final = Field(_string, str)
_OPS: Final = Ops(
    {
        "put": {"key": _STRING, "value": anything},
        "delete": {"key": _STRING},
        "append": {"key": _STRING, "value": _STRING},
        "cas": {"expect": anything, "key": _STRING, "value": anything},
        "get": {"key": _STRING},
    }
)


class Values:
    """A mapping of text keys to plain data.  A missing key reads as None.

    Stored values are replaced, never modified in place, so a snapshot does not need to copy them.  To ensure this,
    lists and dicts are copied when they are stored and when they are returned.
    """

    def __init__(self) -> None:
        self.restore({})

    def apply(self, transition: dict[str, Any], admit: Admit | None = None) -> Any:
        """Apply a put, delete, append or cas (compare and swap), and return its result; see docs/reference/kv.md.

        `admit` is called with the number of bytes by which the state would grow, and raises if that exceeds the quota.
        If it is None, no size limits apply.

        Raises:
            ValueError: a field is invalid, or conflicts with the stored value; nothing was changed.
        """
        op = transition["op"]
        key = _OPS.fields(op, transition)["key"]
        if op == "put":
            self.put(key, transition["value"], admit)
            return None
        if op == "delete":
            found = key in self._values
            if found:
                self.sum.note(key)
                self.size -= _size(key, self._values.pop(key))
                self._keys.remove(key)
            return found
        if op == "append":
            return self._append(key, transition["value"], admit)
        if not same(self._values.get(key), transition["expect"]):
            return False
        self.put(key, transition["value"], admit)
        return True

    def get(self, request: dict[str, Any]) -> Any:
        """Answer a "get" query with a copy of the key's value, or None if the key is missing.

        Raises:
            ValueError: a field is invalid.
        """
        key = _OPS.fields("get", request)["key"]
        return copied(self._values.get(key))

    def items(self, start: str, prefix: str, limit: int) -> Iterator[list[Any]]:
        """Return up to `limit` pairs `[key, value]` whose keys begin with `prefix`, sorted, starting at `start`."""
        keys = takewhile(lambda key: key.startswith(prefix), self._keys.irange(max(start, prefix)))
        return ([key, copied(self._values[key])] for key in islice(keys, max(0, limit)))

    def snapshot(self) -> dict[str, Any]:
        """Return a copy of all items, which is unaffected by later changes."""
        return dict(self._values)

    def restore(self, items: dict[str, Any]) -> None:
        """Replace all items.  Takes ownership of the dict `items`, so the caller must not use it afterwards."""
        self._values = items
        self._keys: SortedList[str] = SortedList(items)
        self.sum = ItemSum(items.get, items.keys)
        self.sum.reset()
        self.size = self.sum.size() + KEY_BYTES * len(items)

    def _append(self, key: str, addition: str, admit: Admit | None) -> str:
        value = self._values.get(key)
        if value is None:
            value = ""
        if type(value) is not str:
            raise ValueError(f"append: the value of {short(key)} is not a string but {kind(value)}")
        value += addition
        if admit is not None and not is_appendable(key, value):
            raise ValueError(f"append: the value of {short(key)} would exceed {_MAX_APPENDED >> 20} MiB")
        self.put(key, value, admit)
        return value

    def put(self, key: str, value: Any, admit: Admit | None) -> None:
        """Store a copy of a value.  `admit`, if given, gets any growth in bytes first, and may raise to refuse it."""
        value = copied(value)
        is_new = key not in self._values
        growth = _size(key, value) if is_new else size_of(value) - size_of(self._values[key])
        if growth > 0 and admit is not None:
            admit(growth)
        if is_new:
            self._keys.add(key)
        self.sum.note(key)
        self._values[key] = value
        self.size += growth


def is_appendable(key: str, value: Any) -> bool:
    """Return whether a value can be built by appends: it is a string within the size limit for appends."""
    return type(value) is str and _size(key, value) <= _MAX_APPENDED


def _size(key: str, value: Any) -> int:
    return size_of([key, value]) + KEY_BYTES


def same(a: Any, b: Any) -> bool:
    """Return whether two plain data values are equal and have the same types.  So True, 1 and 1.0 all differ.

    NaN equals NaN, and 0.0 equals -0.0.
    """
    if type(a) is not type(b):
        return False
    if type(a) is list:
        return len(a) == len(b) and all(map(same, a, b))
    if type(a) is dict:
        return len(a) == len(b) and all(key in b and same(value, b[key]) for key, value in a.items())
    return bool(a == b) or (a != a and b != b)


def kind(value: Any) -> str:
    """Return the name of a value's type, for an error message."""
    return "null" if value is None else type(value).__name__
