"""The invalid arguments that odd_calls.py passes to the cores.

Each kind aims at a mistake that compiled code can make and Python code cannot:

* numbers at the limits of C's integer types, which may overflow;
* objects of another type, or of a subclass, which may be cast without a check;
* objects that raise when they are converted or compared, whose error may be overlooked;
* *meddlers*, which change the called object from within the call, so that a pointer into it may dangle.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from raftplug.base.constants import LIMIT


class Odd(Exception):
    """The exception that an odd object raises when it is inspected."""


class Raises:
    """An object that raises whenever it is converted, compared, called or otherwise inspected."""

    def _raise(self, *_: Any) -> Any:
        raise Odd("do not look")

    __index__ = __int__ = __bool__ = __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __len__ = __iter__ = _raise
    __hash__ = __getitem__ = __contains__ = __call__ = __bytes__ = __float__ = __or__ = __getattr__ = _raise

    def __repr__(self) -> str:
        return "Raises()"


class RaisingInt(int):
    """An int with the value 1, whose every conversion raises."""

    def _raise(self, *_: Any) -> Any:
        raise Odd("do not look")

    __index__ = __int__ = __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __bool__ = __or__ = __add__ = _raise
    __radd__ = __sub__ = __rsub__ = __hash__ = __format__ = _raise

    def __repr__(self) -> str:
        return "RaisingInt()"


class Index:
    """An object that is not an int, but converts to one."""

    def __index__(self) -> int:
        return 1


class Meddler:
    """An object that changes the subject of the call each time that it is converted, compared or called.

    `meddle` makes the change.  It is set before each call, and serves the two classes below as well.
    """

    meddle: Callable[[], object] = staticmethod(lambda: None)

    def _one(self, *_: Any) -> Any:
        Meddler.meddle()
        return 1

    def _true(self, *_: Any) -> Any:
        Meddler.meddle()
        return True

    def _iterate(self) -> Iterator[Any]:
        Meddler.meddle()
        return iter(())

    __index__ = __int__ = __hash__ = __len__ = __call__ = _one
    __bool__ = __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __contains__ = _true
    __iter__ = _iterate


class MeddlingInt(int):
    """An int with the value 1, which changes the subject of the call whenever it is inspected."""

    def _one(self, *_: Any) -> Any:
        Meddler.meddle()
        return 1

    def _true(self, other: Any) -> Any:
        Meddler.meddle()
        return True

    __index__ = __int__ = __hash__ = _one
    __eq__ = __lt__ = __le__ = __gt__ = __ge__ = _true


class MeddlingStr(str):
    """An id, "a", that changes the subject of the call each time that it is compared."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        Meddler.meddle()
        return str.__eq__(self, other)

    def __hash__(self) -> int:
        Meddler.meddle()
        return str.__hash__(self)


class Bytes(bytes):
    """A subclass of bytes."""


# By the name that a record shows.  Each is a function, because a call may change its argument.
ODD: dict[str, Callable[[], Any]] = {
    "None": lambda: None,
    "True": lambda: True,
    "0": lambda: 0,
    "1": lambda: 1,
    "2": lambda: 2,
    "3": lambda: 3,
    "-1": lambda: -1,
    "-7": lambda: -7,
    "255": lambda: 255,
    "256": lambda: 256,
    "2^31": lambda: 1 << 31,
    "2^32-1": lambda: (1 << 32) - 1,
    "2^32": lambda: 1 << 32,
    "2^62": lambda: 1 << 62,
    "2^63-2": lambda: LIMIT - 2,
    "2^63-1": lambda: LIMIT - 1,
    "2^63": lambda: LIMIT,
    "2^64-1": lambda: (1 << 64) - 1,
    "2^70": lambda: 1 << 70,
    "-2^62": lambda: -(1 << 62),
    "-2^63": lambda: -LIMIT,
    "-2^63-1": lambda: -LIMIT - 1,
    "-2^70": lambda: -(1 << 70),
    "1.0": lambda: 1.0,
    "nan": lambda: float("nan"),
    "inf": lambda: float("inf"),
    "str": lambda: "x",
    "surrogate": lambda: "\ud800",
    "b''": lambda: b"",
    "bytes": lambda: b"\xff" * 100,
    "Bytes": lambda: Bytes(b"\x01" * 60),
    "bytearray": lambda: bytearray(b"x" * 60),
    "memoryview": lambda: memoryview(b"x" * 60),
    "[]": list,
    "[None]": lambda: [None],
    "[['a']]": lambda: [["a"]],
    "()": lambda: (),
    "(1, 2, 3)": lambda: (1, 2, 3),
    "{}": dict,
    "{'a': None}": lambda: {"a": None},
    "set": lambda: {"a"},
    "frozenset": lambda: frozenset({"a"}),
    "deque": deque,
    "object": object,
    "type": lambda: int,
    "lambda": lambda: lambda *_: None,
    "raising lambda": lambda: Raises()._raise,
    "Index": Index,
    "Raises": Raises,
    "RaisingInt": lambda: RaisingInt(1),
    "Meddler": Meddler,
    "MeddlingInt": lambda: MeddlingInt(1),
    "MeddlingStr": lambda: MeddlingStr("a"),
    "self": lambda: SELF[0],
}
SELF: list[Any] = [None]  # The subject of the call that is under way.
