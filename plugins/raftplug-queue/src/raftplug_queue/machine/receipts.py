"""The outcomes of each sender's last batch, so that a batch that is sent again is executed once.

A client's session does the same, but expires while the client is cut off from the group.  A receipt does not expire
with time.  One per sender is enough, since a sender numbers its batches and has only one in flight.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Iterator
from typing import Any, Final
from zlib import crc32

MAX_BYTES: Final = 16 << 20
"""Beyond it the oldest receipts go.  They are outside the quota, which those of dead senders would otherwise fill."""
_RECEIPT_BYTES: Final = 200  # Beside its text.


class Receipts:
    """All receipts, oldest first.  Each is the JSON text of a batch's number and outcomes."""

    def __init__(self) -> None:
        self.checksum = 0  # Follows each change, so a digest of the state visits no receipt.
        self._size = 0
        self._of_sender: OrderedDict[int, str] = OrderedDict()

    def __len__(self) -> int:
        return len(self._of_sender)

    def outcomes(self, sender: int, number: int) -> list[list[Any]] | None:
        """Return the outcomes of a batch, or None if it is new.  Raise ValueError if a later one has overtaken it."""
        if sender not in self._of_sender:
            return None
        last_number, outcomes = json.loads(self._of_sender[sender])
        if number < last_number:
            raise ValueError(f"batch {number} has arrived after batch {last_number} of its sender")
        return outcomes if number == last_number else None

    def record(self, sender: int, number: int, outcomes: list[list[Any]]) -> None:
        """Replace the receipt of a sender."""
        if sender in self._of_sender:
            self._remove(sender)
        self.load(sender, json.dumps([number, outcomes]))
        while self._size > MAX_BYTES:
            self._remove(next(iter(self._of_sender)))

    def _remove(self, sender: int) -> None:
        self._count(sender, self._of_sender.pop(sender), -1)

    def _count(self, sender: int, text: str, sign: int) -> None:
        """Add a receipt to the size and the checksum, or with a `sign` of -1 subtract it."""
        self._size += sign * (_RECEIPT_BYTES + len(text))
        self.checksum += sign * crc32(f"{sender}{text}".encode())

    def capture(self) -> Iterator[tuple[int, str]]:
        """Return the present receipts for a snapshot.  Later changes do not affect them."""
        return zip(list(self._of_sender), list(self._of_sender.values()), strict=True)

    def load(self, sender: int, text: str) -> None:
        """Add a receipt as the newest, such as one from a snapshot."""
        self._of_sender[sender] = text
        self._count(sender, text, 1)
