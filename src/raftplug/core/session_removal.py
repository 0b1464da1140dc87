"""The log entry that removes named sessions.  The group keeps all others, so that their writes are never repeated."""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

from raftplug.errors import MalformedMessage

_HEAD: Final = Struct("<qqqx")  # The pad byte makes it longer than the other SESSION_CLOSE payloads.  The name follows.


class Removal(NamedTuple):
    """A log entry that removes the named sessions which meet all of its conditions.

    Attributes:
        time_us: the logged time, in µs.
        idle_us: how long a session must have been unused.
        opened_by: the last log index at which a session may have been opened.  A request can be logged twice, and must
            not remove a session that a client has opened under the same name in between.
        name: the session's name; empty for any name.
    """

    time_us: int
    idle_us: int
    opened_by: int
    name: str

    def encode(self) -> bytes:
        """Return the payload for this removal.  It is logged as a SESSION_CLOSE entry, recognized by its length."""
        return _HEAD.pack(self.time_us, self.idle_us, self.opened_by) + self.name.encode()

    @classmethod
    def in_close(cls, payload: bytes) -> Removal | None:
        """Return the removal in a SESSION_CLOSE entry's payload; None if the entry is of another form.

        Raises:
            MalformedMessage: the name is not UTF-8.
        """
        if len(payload) < _HEAD.size:
            return None
        time_us, idle_us, opened_by = _HEAD.unpack_from(payload)
        try:
            return cls(time_us, idle_us, opened_by, payload[_HEAD.size :].decode())
        except UnicodeDecodeError:
            raise MalformedMessage("the removal of a session has a name that is not text") from None
