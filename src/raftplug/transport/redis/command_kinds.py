"""The kinds of commands that the transport sends to a Redis.

Commands are pipelined, and a reply does not say what it answers.  So each connection remembers the kinds of its
unanswered commands in order (`Link.expected`), and the kind decides who handles the reply (dispatch.py).
"""

from __future__ import annotations

from enum import IntEnum, auto
from typing import Final


class Command(IntEnum):
    """What a command is for.  An IntEnum, because that is hashed in C, and a kind is looked up for every frame."""

    # About the inbox of another process.
    SEND_FRAME = auto()
    """XADD of a frame."""
    SEND_AND_LOCATE = auto()
    """XADD of a frame in a Redis Cluster, while it is unknown which server holds the key."""
    PAD = auto()
    """XADD of an empty entry behind a large frame."""

    # About any stream.
    ASKING = auto()
    """ASKING, which a Redis Cluster requires before a command about a key whose slot is migrating."""
    TRIM = auto()
    """XTRIM."""
    UPKEEP = auto()
    """EXPIRE, which renews or deletes the stream; or a repeated XADD of the mark of the inbox's owner."""

    # About the own inbox.
    CREATE_INBOX = auto()
    """XADD of the owner's mark, which creates the stream if it is missing."""
    INBOX_INFO = auto()
    """XINFO STREAM."""
    READ_INBOX = auto()
    """XREAD BLOCK or XREADGROUP."""

    # About the directory.
    ANNOUNCE = auto()
    """XADD of the own record."""
    READ_DIRECTORY = auto()
    """XREAD of the new records."""
    DIRECTORY_INFO = auto()
    """XINFO STREAM."""
    SCAN_DIRECTORY = auto()
    """XREAD of the whole stream, to compact it."""
    COPY_RECORD = auto()
    """XADD of a copy of an old entry, to compact the stream."""

    # For queued reads, which only a distant server gets: see reads.py.
    PING = auto()
    """PING, to measure the round trip."""
    CREATE_GROUP = auto()
    """XGROUP CREATE."""
    LIST_GROUPS = auto()
    """XINFO GROUPS."""
    DESTROY_GROUP = auto()
    """XGROUP DESTROY."""


UNAWAITED: Final = frozenset((Command.SEND_FRAME, Command.PAD, Command.ASKING, Command.TRIM, Command.UPKEEP))
"""Their replies matter only if they are errors.  So these replies end no poll, and are read later, in batches."""

SENDS_FRAME: Final = frozenset((Command.SEND_FRAME, Command.SEND_AND_LOCATE))

FOR_QUEUED_READS: Final = frozenset((Command.PING, Command.CREATE_GROUP, Command.LIST_GROUPS, Command.DESTROY_GROUP))
"""The transport works without these, so a refusal is not reported as a problem."""
