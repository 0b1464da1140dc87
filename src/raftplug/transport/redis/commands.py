"""The bytes of the command that sends a frame, and its replies.  `channel.pxi` has the same functions compiled."""

from __future__ import annotations

from collections import deque
from typing import Any


def pack_command(out: bytearray, head: bytes, last: bytes) -> None:
    """Append a command for a Redis to `out`: its beginning, and its last word, which is not packed."""
    out += b"%b$%d\r\n%b\r\n" % (head, len(last), last)


def take_sent(replies: list[Any], expected: deque[tuple[int, bytes, int]], sent: int) -> tuple[int, int]:
    """Match the first replies, as far as they answer commands of kinds up to `sent`, and are no errors.

    Args:
        replies: in their order.
        expected: kind, key and size of the command for each reply that is owed; the answered ones are removed.
        sent: the kind of a command that sends a frame.

    Returns: how many they are, and the sum of the sizes.
    """
    count = size = 0
    while count < len(replies) and type(replies[count]) in (bytes, int) and expected and expected[0][0] <= sent:
        size += expected.popleft()[2]
        count += 1
    return count, size
