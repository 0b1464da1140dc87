"""The two functions that run for every frame: one encodes its command, and one matches the server's reply.

These are the versions of the Python core.  channel.pxi has the compiled ones, which must behave alike.
"""

from __future__ import annotations

from collections import deque
from typing import Any


def pack_command(out: bytearray, head: bytes, last: bytes) -> None:
    """Append a command to `out`: `head`, which is encoded already, and then `last` as a string of the Redis protocol.

    Only the last word, the frame, differs between two commands for one inbox, so the rest is encoded once.
    """
    out += b"%b$%d\r\n%b\r\n" % (head, len(last), last)


def take_sent(
    replies: list[Any], expected: deque[tuple[Any, bytes, int]], unawaited: frozenset[int]
) -> tuple[int, int]:
    """Match the leading replies that need no handling with their commands, which are removed from `expected`.

    Such a reply is an entry id or a count, so no error, and answers a command whose result nobody needs.

    Args:
        replies: in the order of arrival, which is that of the commands.
        expected: the kind, key and size of each unanswered command, oldest first.
        unawaited: the kinds of commands whose result nobody needs.

    Returns: the number of those replies, and the total size of their commands.
    """
    count = 0
    total_size = 0
    while count < len(replies) and type(replies[count]) in (bytes, int) and expected and expected[0][0] in unawaited:
        _, _, size = expected.popleft()
        total_size += size
        count += 1
    return count, total_size
