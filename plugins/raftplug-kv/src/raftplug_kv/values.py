"""`Values`: keys of text and values of plain data, without revisions.  A data structure of the state machine."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nsmallest
from typing import Any, Final

from raftplug.kit.ops import Field, Ops, anything, short
from raftplug.kit.state import ItemSum, copied

CHANGES: Final = ("append", "cas", "delete", "put")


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
    """An absent key reads as None.

    A stored value is never changed in place, only replaced: so a snapshot need not copy the values, and a list or dict
    is copied where it comes in and where it leaves.
    """

    def __init__(self) -> None:
        self._values: dict[str, Any] = {}
        self.sum = ItemSum(lambda key, default: self._values.get(key, default), lambda: self._values)

    def apply(self, transition: dict[str, Any]) -> Any:
        """Apply a put, delete, append or cas (see README.md).

        Raises:
            ValueError: a field is wrong, or does not fit what is stored; nothing was changed.
        """
        op = transition["op"]
        key = _OPS.fields(op, transition)["key"]
        if op == "put":
            self._store(key, copied(transition["value"]))
            return None
        if op == "delete":
            found = key in self._values
            if found:
                self.sum.note(key)
                del self._values[key]
            return found
        if op == "append":
            return self._append(key, transition["value"])
        if not same(self._values.get(key), transition["expect"]):
            return False
        self._store(key, copied(transition["value"]))
        return True

    def get(self, request: dict[str, Any]) -> Any:
        """Answer a get.

        Raises:
            ValueError: a field is wrong.
        """
        key = _OPS.fields("get", request)["key"]
        return copied(self._values.get(key))

    def items(self, start: str, prefix: str, limit: int) -> Iterator[list[Any]]:
        """The first `limit` items from the key `start` on whose keys have a prefix, sorted."""
        keys = nsmallest(limit, (key for key in self._values if key >= start and key.startswith(prefix)))
        return ([key, copied(self._values[key])] for key in keys)

    def snapshot(self) -> dict[str, Any]:
        """The items, which later changes do not alter."""
        return dict(self._values)

    def restore(self, items: Iterator[tuple[str, Any]]) -> None:
        """Replace all items."""
        self._values = dict(items)
        self.sum.reset()

    def _append(self, key: str, addition: str) -> str:
        value = self._values.get(key)
        if value is None:
            value = ""
        if type(value) is not str:
            raise ValueError(f"append: the value of {short(key)} is not a string but {kind(value)}")
        self._store(key, value + addition)
        return value + addition

    def _store(self, key: str, value: Any) -> None:
        self.sum.note(key)
        self._values[key] = value


def same(a: Any, b: Any) -> bool:
    """True if two pieces of plain data are the same: of the same types too, so that True is not 1, nor 1 1.0.

    NaN is the same as NaN, and 0.0 the same as -0.0.
    """
    if type(a) is not type(b):
        return False
    if type(a) is list:
        return len(a) == len(b) and all(map(same, a, b))
    if type(a) is dict:
        return len(a) == len(b) and all(key in b and same(value, b[key]) for key, value in a.items())
    return bool(a == b) or (a != a and b != b)


def kind(value: Any) -> str:
    """The type of a value in an error."""
    return "null" if value is None else type(value).__name__
