"""The own inbox: the stream that this process reads, and that no other process creates."""

from __future__ import annotations

import enum
import math
import os
from typing import Any, Final

from raftplug._base.ids import Id
from raftplug.problems import LASTS_S
from raftplug.transport.redis.link import LARGE_ENTRIES, TTL_S, Link, Problems, Reply
from raftplug.transport.redis.stream_ids import START, Cursor, FarFuture, after, last_id_of

TRIM_BYTES: Final = 64 << 10
"""A reader trims its inbox when it has read so much, and when it is idle."""
_REFRESH_S: Final = 60.0
_RETRY_S: Final = 0.25  # After an error reply, before the same command is sent again.
_MARK_S: Final = 3.0
_TWIN: Final = (
    "another live process uses the id {id} in this cluster, and each reads what is meant for the other: stop one of "
    "the two, or give it another id; or two URLs of one process name the same server"
)
_FAR: Final = "the inbox {key} was recreated: another process wrote an entry with an ID in the far future"


class State(enum.Enum):
    """The knowledge about the inbox since the last connect."""

    UNKNOWN = 0
    ASKED = 1
    READY = 2


class Inbox:
    """Creates the stream, marks it, trims it, renews its time to live, and creates it again when it is gone.

    Each method that takes a link queues commands there: it is the connection to the server that holds the key.

    Args:
        key: of the stream.
        id: of this process, for the text of a problem.
        far: judges entry ids.
        problems: where problems are noted.

    Attributes:
        cursor: up to where the stream was read; without an id until the stream was created once.
        refresh_at: when the time to live is due for renewal, seconds of the owner's clock.
        read_at: no XREAD before.
        untrimmed: bytes that were read since the last trim.
        has_sent: whether the owner has sent a frame since `look_for_answers`.
    """

    def __init__(self, key: bytes, id: Id, far: FarFuture, problems: Problems) -> None:
        self.key = key
        self.cursor = Cursor()
        self.state = State.UNKNOWN
        self.refresh_at = 0.0
        self.read_at = 0.0
        self.untrimmed = 0
        self.has_sent = False
        self._awaits_answer = False
        self._looked_at: bytes | None = None  # The cursor at the last `look_for_answers` …
        self._asked_at: bytes | None = None  # … and at the last XINFO.
        self._checked_at = 0.0
        self._id = id
        self._far = far
        self._problems = problems
        self._mark = os.urandom(8)
        self._marked_until = 0.0
        self._retry_at = 0.0
        self._is_recreated = False  # And its first entry id was not seen yet.

    def keep(self, link: Link, now: float) -> None:
        """Create the stream after a connect; trim it and renew its time to live when that is due."""
        if link.wire is None:
            return
        if self.untrimmed >= TRIM_BYTES and self.state is State.READY:
            self._trim(link, now)
        if self.state is State.UNKNOWN and now >= self._retry_at:
            self.state = State.ASKED
            if self.cursor.id is not None:
                # Before the mark is added: the mark's id would hide that the stream has fallen behind the cursor.
                self._ask_info(link, now)
            self._create(link, now)
        elif self.state is State.READY and now >= self.refresh_at:
            self.refresh_at = now + _REFRESH_S
            self._expire(link, now, TTL_S)

    def advance(self, entries: list[Any], has_marks: bool, link: Link, now: float) -> None:
        """Move the cursor behind the entries of an XREAD: pairs of id and fields; none after an idle time.

        Args:
            entries: those entries.
            has_marks: whether some of them are no frames.
            link: to the server that holds the key.
            now: seconds of the owner's clock.
        """
        if entries:
            self.cursor.id = entries[-1][0]
            if has_marks and any(f[0] == b"o" and f[1] not in (b"", self._mark) for _, f in entries):
                self._report_twin(link, now)
            self.check(link, now)
        elif link.wire is not None and not link.large:  # Reading would pause until a large frame has been sent.
            # No message for some time, or the stream is gone or has fallen behind the cursor.
            self.state = State.ASKED
            self._ask_info(link, now)

    def look_for_answers(self, link: Link, now: float) -> None:
        """Check the stream if frames were sent before the last call, and none has arrived since the call before it.

        For a client, whose XREAD blocks too long to reveal in time that the stream is gone.
        """
        is_silent = self.cursor.id == self._looked_at
        if is_silent and self._awaits_answer and self.state is State.READY and not link.large:
            self._ask_info(link, now)
        self._looked_at, self._awaits_answer, self.has_sent = self.cursor.id, self.has_sent and is_silent, False

    def is_idle(self) -> bool:
        """Return whether `look_for_answers` has nothing to do until a frame is sent."""
        is_silent = self.cursor.id == self._looked_at
        return is_silent and self.state is State.READY and not (self.has_sent or self._awaits_answer)

    def check_silence(self, reader: Link, link: Link, silence_s: float, now: float) -> float:
        """Check the stream whenever a read has waited for `silence_s` more.  Returns when to call this again.

        For a node, which must notice a flush well within an election timeout.  Shorter reads would double the commands.
        """
        if self.state is not State.READY or link.wire is None:
            return math.inf
        due = (max(reader.since, self._checked_at) if reader.expected else now) + silence_s
        if now < due:
            return due
        if not (link.large or link.expects(Reply.INBOX_INFO)):
            self._ask_info(link, now)
        return now + silence_s

    def check(self, link: Link, now: float) -> None:
        """Create the stream again if the cursor is at an entry of the far future."""
        if self.cursor.id is not None and self._far.holds(self.cursor.id) and link.wire is not None:
            self._recreate(link, now)

    def answered(self, kind: int, reply: Any, link: Link, now: float) -> None:
        """Handle the reply to a command about the stream, XREAD excepted."""
        if kind == Reply.CREATED:
            if self._is_recreated:
                self._is_recreated = False
                self._far.learn(reply)
            elif self._far.holds(reply) and self._recreate(link, now):
                return
            if self.cursor.id is None:
                self.cursor.id = bytes(reply)
            self.state = State.READY
            # Not earlier: a key that refuses an XADD belongs to another program and must keep its time to live.
            self._expire(link, now, TTL_S)
            link.trim(self.key, self.cursor.id, now)  # What a predecessor or a lost connection left.
        elif kind == Reply.INBOX_INFO:
            last = last_id_of(reply)
            if self._far.holds(last) and self._recreate(link, now):
                return
            if self.cursor.id == self._asked_at:  # Else the reply is older than the last read.
                self.cursor.compare(last)
            if self.untrimmed and self.state is State.ASKED:  # Not between the heartbeats of a rest.
                self._trim(link, now)
            if not link.expects(Reply.CREATED):
                self.state = State.READY

    def refused(self, kind: int, link: Link, now: float) -> None:
        """Handle an error reply: try again later."""
        if kind == Reply.READ:
            self.read_at = now + _RETRY_S
        elif kind == Reply.KEPT:
            self.refresh_at = now + LASTS_S / 2  # So its problem lasts as long as its cause, and no longer.
        elif kind == Reply.CREATED:
            if self.cursor.id is None:
                self.state = State.UNKNOWN
                self._retry_at = now + _RETRY_S
                # A predecessor's backlog may be what fills the server.
                link.command(Reply.TRIMMED, self.key, now, b"XTRIM", self.key, b"MAXLEN", b"0")
            else:
                self.state = State.READY
        elif kind == Reply.INBOX_INFO and not link.expects(Reply.CREATED):
            self.state = State.READY

    def gone(self, link: Link, now: float) -> None:
        """Handle that the stream does not exist any more: every entry of its successor is new."""
        self.cursor.id = START
        if not link.expects(Reply.CREATED):
            self._create(link, now)

    def exhausted(self, link: Link, now: float) -> bool:
        """Handle that the stream takes no more entries.  Returns whether it is created again now."""
        self._is_recreated = False
        return self._recreate(link, now)

    def delete(self, link: Link, now: float) -> None:
        """Delete the stream: by EXPIRE, since DEL is a right that the server's user need not have."""
        self._expire(link, now, 0)

    def _trim(self, link: Link, now: float) -> None:
        self.untrimmed = 0
        link.trim(self.key, after(self.cursor.id or START), now)

    def _create(self, link: Link, now: float) -> None:
        self.refresh_at = now + _REFRESH_S
        self._add_mark(Reply.CREATED, link, now)

    def _recreate(self, link: Link, now: float) -> bool:
        """Delete and create a stream that holds an id of the far future, at most once a second."""
        if not self._far.may_recreate(self.key, now):
            return False
        self._problems.add("far", self.key, _FAR.format(key=self.key.decode()))
        self.delete(link, now)
        self.cursor.id = START
        self.state = State.ASKED
        self._is_recreated = True
        self._create(link, now)
        return True

    def _add_mark(self, kind: Reply, link: Link, now: float) -> None:
        """Add the mark of this process, by which another process that reads the same inbox finds out."""
        words = (b"XADD", self.key, b"MAXLEN", b"~", b"%d" % LARGE_ENTRIES, b"*", b"o", self._mark)
        link.command(kind, self.key, now, *words)

    def _report_twin(self, link: Link, now: float) -> None:
        """Report another process that reads this inbox, and add the mark again so that it reports this one."""
        self._problems.add("twin", None, _TWIN.format(id=self._id))
        if now >= self._marked_until and link.wire is not None:
            self._marked_until = now + _MARK_S
            self._add_mark(Reply.KEPT, link, now)

    def _ask_info(self, link: Link, now: float) -> None:
        self._asked_at, self._checked_at = self.cursor.id, now
        link.command(Reply.INBOX_INFO, self.key, now, b"XINFO", b"STREAM", self.key)

    def _expire(self, link: Link, now: float, ttl_s: int) -> None:
        link.command(Reply.KEPT, self.key, now, b"EXPIRE", self.key, b"%d" % ttl_s)
