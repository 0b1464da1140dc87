"""Puts together the calls that arrived together.

grpcio hands over waiting calls one by one, about as fast as the node answers them, so each would be a batch of its own.
It does not tell how many wait; the relay counts them on their way in.
"""

from __future__ import annotations

import asyncio
from typing import Final

_GAP_S: Final = 0.005
_MOST_CHECKS: Final = 5
_MOST_CALLS: Final = 48
_PREFACE_BYTES, _HEADER_BYTES, _HEADERS = 24, 9, 1  # Of HTTP/2.


class CallCounter:
    """Counts the HEADERS frames that a client sends on one connection.  Each begins a call."""

    def __init__(self) -> None:
        self._skip, self._rest = _PREFACE_BYTES, b""

    def count(self, data: bytes) -> int:
        """The number of calls in the next bytes, however they are cut."""
        data, at, calls = self._rest + data, self._skip, 0
        while at + _HEADER_BYTES <= len(data):
            calls += data[at + 3] == _HEADERS
            at += _HEADER_BYTES + int.from_bytes(data[at : at + 3])
        self._skip, self._rest = max(0, at - len(data)), data[at:]
        return calls


class Bursts:
    """Holds calls while further ones wait in grpcio.

    Attributes:
        expected: how many do.  An estimate: a refused or cancelled call never reaches its handler.
    """

    def __init__(self) -> None:
        self.expected = 0
        self._held: list[asyncio.Future[None]] = []

    def take(self) -> bool:
        """A call has reached its handler.  Returns whether its burst goes on."""
        self.expected = max(0, self.expected - 1)
        if self.expected and len(self._held) < _MOST_CALLS:
            return True
        self._release()
        return False

    def end(self) -> asyncio.Future[None]:
        """A future of the end of the current burst."""
        loop = asyncio.get_running_loop()
        if not self._held:
            loop.call_later(_GAP_S, self._check, self._held, 1, 1)
        self._held.append(loop.create_future())
        return self._held[-1]

    def _check(self, held: list[asyncio.Future[None]], before: int, checks: int) -> None:
        if held is not self._held:
            return
        if len(held) > before and checks < _MOST_CHECKS:
            asyncio.get_running_loop().call_later(_GAP_S, self._check, held, len(held), checks + 1)
            return
        if len(held) == before:
            self.expected //= 2  # Either it is too high, or this process was paused.
        self._release()

    def _release(self) -> None:
        held, self._held = self._held, []
        for each in held:
            if not each.done():
                each.set_result(None)
