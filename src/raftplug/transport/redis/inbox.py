"""The own inbox: the stream that this process reads, and that no other process creates.

The server may lose the stream at any time, by a restart, a failover, an eviction or a flush.  Nothing reports that:
senders use NOMKSTREAM, so their frames vanish, and a blocking read just stays silent.  So whenever the inbox has been
silent for a while, this process asks XINFO STREAM whether it exists and has not fallen behind the cursor.

The stream is created by adding a *mark*, an entry with a random value.  A process that reads a mark other than its own
knows that another live process has the same id, and reports that.
"""

from __future__ import annotations

import enum
import math
import os
from typing import Any, Final

from raftplug._base.ids import Id
from raftplug.problems import LASTS_S
from raftplug.transport.redis.command_kinds import Command
from raftplug.transport.redis.frames import LARGE_MAXLEN
from raftplug.transport.redis.link import Link
from raftplug.transport.redis.problem_list import Fault, ProblemList
from raftplug.transport.redis.stream_ids import START, TTL_S, Cursor, FarFuture, after, last_id_of

TRIM_BYTES: Final = 64 << 10
"""A reader trims its inbox when it has read so much, and when it is idle."""
_RENEW_S: Final = 60.0  # Between two renewals of the time to live.
_RETRY_S: Final = 0.25  # After an error reply, before the same command is sent again.
_MARK_FIELD: Final = b"o"
_MARK_AGAIN_S: Final = 3.0  # Two processes with one id answer each other's marks, so the rate needs a limit.
_DUPLICATE_ID: Final = (
    "another live process uses the id {id} in this cluster, and each reads what is meant for the other: stop one of "
    "the two, or give it another id; or two URLs of one process name the same server"
)
_FAR_FUTURE: Final = "the inbox {key} was recreated: another process wrote an entry with an ID in the far future"


class State(enum.Enum):
    """What this process knows about its stream.  New reads are sent only in READY."""

    UNKNOWN = enum.auto()
    """The connection is new or lost, so the stream must be created or checked."""
    CHECKING = enum.auto()
    """The commands that create or check it are in flight."""
    READY = enum.auto()
    """It can be read from the cursor on."""


class Inbox:
    """Creates the stream, trims it, renews its time to live, and creates it again when it is gone.

    It does no I/O.  A method that takes a `link` queues commands on it: that is the writer of the server that holds the
    key.  The replies come back through `answered` and `refused`.  Times are seconds of the transport's clock.

    Args:
        key: of the stream.
        id: of this process, for the text of a problem.

    Attributes:
        cursor: up to where the stream was read; without an id until the stream was created once.
        renew_at: when the time to live is due for renewal.
        read_at: no read is sent before, since the last one was refused.
        untrimmed_bytes: how much was read since the last trim.
        has_sent: whether this process has sent a frame since the last `check_if_unanswered`.
    """

    def __init__(self, key: bytes, id: Id, far_future: FarFuture, problems: ProblemList) -> None:
        self.key = key
        self.cursor = Cursor()
        self.state = State.UNKNOWN
        self.renew_at = 0.0
        self.read_at = 0.0
        self.untrimmed_bytes = 0
        self.has_sent = False
        self._id = id
        self._far_future = far_future
        self._problems = problems
        self._create_at = 0.0  # No attempt to create the stream is made before.
        self._is_recreating = False  # After an id of the far future, until the new stream's first id is known.
        self._mark = os.urandom(8)
        self._mark_again_at = 0.0

        # As of the last XINFO.
        self._info_asked_at = 0.0
        self._cursor_at_info: bytes | None = None

        # As of the last `check_if_unanswered`.
        self._awaits_answer = False
        self._cursor_at_check: bytes | None = None

    def maintain(self, link: Link, now: float) -> None:
        """Create the stream after a connect; trim it and renew its time to live when that is due."""
        if link.wire is None:
            return
        if self.untrimmed_bytes >= TRIM_BYTES and self.state is State.READY:
            self._trim(link, now)
        if self.state is State.UNKNOWN and now >= self._create_at:
            self.state = State.CHECKING
            if self.cursor.id is not None:
                # Before the mark is added: the mark's id would hide that the stream has fallen behind the cursor.
                self._ask_info(link, now)
            self._create(link, now)
        elif self.state is State.READY and now >= self.renew_at:
            self.renew_at = now + _RENEW_S
            link.expire(self.key, TTL_S, now)

    def advance(self, entries: list[Any], link: Link, now: float, *, may_have_marks: bool) -> None:
        """Move the cursor past the entries of a read, which are pairs of id and fields.

        `may_have_marks` is False if all of them are frames; this saves a search.
        """
        if not entries:  # The read has timed out.
            self.check_stream(link, now)
            return
        self.cursor.id = entries[-1][0]
        if may_have_marks and any(self._is_foreign_mark(fields) for _, fields in entries):
            self._report_duplicate_id(link, now)
        self.check_cursor(link, now)

    def delete(self, link: Link, now: float) -> None:
        """Delete the stream."""
        link.expire(self.key, 0, now)

    # ------------------------------------------------------- noticing a lost stream

    def check_stream(self, link: Link, now: float) -> None:
        """Ask whether the stream exists and has not fallen behind the cursor.  Reads pause until the answer."""
        if link.wire is not None and not link.large_frames:  # Behind a large frame, the pause could be long.
            self.state = State.CHECKING
            self._ask_info(link, now)

    def check_silence(self, reader: Link, link: Link, silence_s: float, now: float) -> float:
        """For a node: check the stream whenever a read has waited for `silence_s` more.  Returns when to call again.

        A node must notice a lost inbox well within an election timeout.  Shorter reads would double the commands.
        """
        if self.state is not State.READY or link.wire is None:
            return math.inf
        silent_since = max(reader.silent_since, self._info_asked_at) if reader.expected else now
        if now < silent_since + silence_s:
            return silent_since + silence_s
        if not (link.large_frames or link.expects(Command.INBOX_INFO)):
            self._ask_info(link, now)
        return now + silence_s

    def check_if_unanswered(self, link: Link, now: float) -> None:
        """For a client, periodically: check the stream if frames were sent, and nothing has arrived for two periods.

        A client's read blocks for too long to reveal a lost inbox before its request is retried.
        """
        is_silent = self.cursor.id == self._cursor_at_check
        if is_silent and self._awaits_answer and self.state is State.READY and not link.large_frames:
            self._ask_info(link, now)
        self._cursor_at_check = self.cursor.id
        self._awaits_answer = self.has_sent and is_silent
        self.has_sent = False

    def is_idle(self) -> bool:
        """Return whether `check_if_unanswered` has nothing to do until a frame is sent."""
        is_silent = self.cursor.id == self._cursor_at_check
        return is_silent and self.state is State.READY and not (self.has_sent or self._awaits_answer)

    def check_cursor(self, link: Link, now: float) -> None:
        """Create the stream again if the last entry that was read has an id of the far future."""
        if self.cursor.id is not None and self._far_future.holds(self.cursor.id) and link.wire is not None:
            self._recreate(link, now)

    # --------------------------------------------------------------------- replies

    def answered(self, kind: Command, reply: Any, link: Link, now: float) -> None:
        """Handle the success of a command about the stream.  For a read, see `advance`."""
        if kind is Command.CREATE_INBOX:
            self._on_created(reply, link, now)
        elif kind is Command.INBOX_INFO:
            self._on_info(last_id_of(reply), link, now)

    def refused(self, kind: Command, link: Link, now: float) -> None:
        """Handle an error reply: arrange to try again later."""
        if kind is Command.READ_INBOX:
            self.read_at = now + _RETRY_S
        elif kind is Command.UPKEEP:
            self.renew_at = now + LASTS_S / 2  # Before the problem expires, so that it lasts as long as its cause.
        elif kind is Command.CREATE_INBOX and self.cursor.id is None:
            self.state = State.UNKNOWN
            self._create_at = now + _RETRY_S
            # The server may be full of the frames that an earlier process with this id has left.
            link.command(Command.TRIM, self.key, now, b"XTRIM", self.key, b"MAXLEN", b"0")
        elif kind is Command.CREATE_INBOX:
            self.state = State.READY  # The stream has existed, so reading may still work.
        elif kind is Command.INBOX_INFO and not link.expects(Command.CREATE_INBOX):
            self.state = State.READY

    def gone(self, link: Link, now: float) -> None:
        """Create the stream again, since it does not exist.  Every entry of the new one is unread."""
        self.cursor.id = START
        if not link.expects(Command.CREATE_INBOX):
            self._create(link, now)

    def exhausted(self, link: Link, now: float) -> bool:
        """Handle that the stream has used the last possible id.  Returns whether it is created again now."""
        self._is_recreating = False
        return self._recreate(link, now)

    def _on_created(self, mark_id: bytes, link: Link, now: float) -> None:
        if self._is_recreating:
            self._is_recreating = False
            self._far_future.check_clock(mark_id)
        elif self._far_future.holds(mark_id) and self._recreate(link, now):
            return
        if self.cursor.id is None:  # Entries before the first mark were meant for an earlier process.
            self.cursor.id = bytes(mark_id)
        self.state = State.READY
        # Not earlier: a key that refuses an XADD belongs to another program and must keep its time to live.
        link.expire(self.key, TTL_S, now)
        link.trim(self.key, self.cursor.id, now)  # What an earlier process or a lost connection has left.

    def _on_info(self, last_id: bytes, link: Link, now: float) -> None:
        if self._far_future.holds(last_id) and self._recreate(link, now):
            return
        if self.cursor.id == self._cursor_at_info:  # Else a read has overtaken this reply, and `last_id` is stale.
            self.cursor.compare(last_id)
        # Trim only after a read has timed out, not between two heartbeats of an idle group.
        if self.untrimmed_bytes and self.state is State.CHECKING:
            self._trim(link, now)
        if not link.expects(Command.CREATE_INBOX):
            self.state = State.READY

    # -------------------------------------------------------------------- commands

    def _create(self, link: Link, now: float) -> None:
        self.renew_at = now + _RENEW_S
        self._add_mark(Command.CREATE_INBOX, link, now)

    def _recreate(self, link: Link, now: float) -> bool:
        """Delete and create a stream that has an id of the far future.  Returns False if that was just done."""
        if not self._far_future.may_recreate(self.key, now):
            return False
        self._problems.add(Fault.FAR_FUTURE_ID, self.key, _FAR_FUTURE.format(key=self.key.decode()))
        self.delete(link, now)
        self.cursor.id = START
        self.state = State.CHECKING
        self._is_recreating = True
        self._create(link, now)
        return True

    def _trim(self, link: Link, now: float) -> None:
        self.untrimmed_bytes = 0
        link.trim(self.key, after(self.cursor.id or START), now)

    def _ask_info(self, link: Link, now: float) -> None:
        self._cursor_at_info = self.cursor.id
        self._info_asked_at = now
        link.command(Command.INBOX_INFO, self.key, now, b"XINFO", b"STREAM", self.key)

    # ----------------------------------------------------------------------- marks

    def _add_mark(self, kind: Command, link: Link, now: float) -> None:
        words = (b"XADD", self.key, b"MAXLEN", b"~", b"%d" % LARGE_MAXLEN, b"*", _MARK_FIELD, self._mark)
        link.command(kind, self.key, now, *words)

    def _is_foreign_mark(self, fields: list[bytes]) -> bool:
        return fields[0] == _MARK_FIELD and fields[1] not in (b"", self._mark)

    def _report_duplicate_id(self, link: Link, now: float) -> None:
        """Report the other process that reads this inbox, and add the mark again so that it reports this one."""
        self._problems.add(Fault.DUPLICATE_ID, None, _DUPLICATE_ID.format(id=self._id))
        if now >= self._mark_again_at and link.wire is not None:
            self._mark_again_at = now + _MARK_AGAIN_S
            self._add_mark(Command.UPKEEP, link, now)
