"""`Bursts`: puts together the calls that arrived together.

grpcio hands over waiting calls one by one, about as fast as the node answers them.  Each would be a batch of its own.
"""

from __future__ import annotations

import asyncio
from typing import Final

_GAP_S: Final = 0.001
_MOST_CHECKS: Final = 8


class Bursts:
    """Holds calls while further ones keep coming."""

    def __init__(self) -> None:
        self._held: list[asyncio.Future[None]] = []

    def end(self) -> asyncio.Future[None]:
        """A future of the end of the current burst."""
        loop = asyncio.get_running_loop()
        if not self._held:
            loop.call_later(_GAP_S, self._check, 1, 1)
        self._held.append(loop.create_future())
        return self._held[-1]

    def _check(self, before: int, checks: int) -> None:
        if len(self._held) > before and checks < _MOST_CHECKS:
            asyncio.get_running_loop().call_later(_GAP_S, self._check, len(self._held), checks + 1)
            return
        held, self._held = self._held, []
        for each in held:
            if not each.done():
                each.set_result(None)
