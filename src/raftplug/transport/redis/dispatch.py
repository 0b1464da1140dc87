"""Reads replies from Redis, and passes each one to the transport component that sent the command.

The server answers in order, so a reply belongs to the oldest command in `Link.expected`.  Frames from the inbox go to
the transport's message list.  Expected errors, such as a redirect or a missing stream, are handled silently.  Any other
error is reported as a problem until the same command on the same key succeeds.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

import hiredis

from raftplug.base.constants import COMMAND_BYTES, SMALL_BYTES
from raftplug.core import RedisFastPath, take_sent
from raftplug.transport.redis.command_kinds import FOR_QUEUED_READS, SENDS_FRAME, UNAWAITED, Command
from raftplug.transport.redis.compaction import OVERTAKEN
from raftplug.transport.redis.connections import SETTLE_S, Connections
from raftplug.transport.redis.directory import Directory
from raftplug.transport.redis.errors import NO_REDIS, Lost, at_server, reply_text
from raftplug.transport.redis.frames import FRAME_FIELD, Frame
from raftplug.transport.redis.inbox import Inbox, State
from raftplug.transport.redis.link import FIRST_BACKOFF_S, Link
from raftplug.transport.redis.problem_list import ProblemList
from raftplug.transport.redis.reads import Reads
from raftplug.transport.redis.reply_budget import ReplyBudget
from raftplug.transport.redis.routes import Route
from raftplug.transport.redis.send_queue import SendQueue
from raftplug.transport.redis.stream_ids import entries_of

_ENTRY_ID: Final = re.compile(rb"\d{1,20}-\d{1,20}")
_CLIENT_INBOX: Final = b"{~"  # Appears in the key of every client inbox, since client ids begin with "~".

# Prefixes of error replies.  For `_NEEDS_RECONNECT`, a new connection may reach a usable server or log in again.
_NEEDS_RECONNECT: Final = ("READONLY", "ERR READONLY", "UNBLOCKED", "MASTERDOWN", "NOAUTH", "CLUSTERDOWN The cluster")
_REDIRECTS: Final = ("MOVED ", "ASK ")
# Substrings of error replies.
_NO_STREAM: Final = "no such key"
_IDS_EXHAUSTED: Final = "exhausted the last possible ID"

# If one of these succeeds, the server is usable, so the backoff of its link is reset.
_PROVES_HEALTH: Final = SENDS_FRAME | {Command.CREATE_INBOX, Command.READ_INBOX, Command.ANNOUNCE}
_READ_INBOX: Final = Command.READ_INBOX  # Cached: an enum member lookup takes 0.3 µs on Python 3.11.


class Dispatcher:
    """Handles the replies on all connections of one transport.

    Args:
        transport: received frames are appended to its `messages`.
        schedule_housekeeping: makes the transport's periodic work run at the given time, or earlier.
    """

    def __init__(
        self,
        transport: RedisFastPath,
        *,
        route: Route,
        connections: Connections,
        inbox: Inbox,
        reads: Reads,
        directory: Directory,
        send_queue: SendQueue,
        reply_budget: ReplyBudget,
        problems: ProblemList,
        clock: Callable[[], float],
        schedule_housekeeping: Callable[[float], None],
    ) -> None:
        self._transport = transport
        self._route = route
        self._connections = connections
        self._inbox = inbox
        self._reads = reads
        self._directory = directory
        self._send_queue = send_queue
        self._reply_budget = reply_budget
        self._problems = problems
        self._clock = clock
        self._schedule_housekeeping = schedule_housekeeping

    def read(self, link: Link, now: float) -> None:
        """Handle the replies that have arrived on a link.  It does not block."""
        if link.wire is None:
            return
        try:
            replies = link.wire.read()
        except Lost as error:
            self._connections.lose(link, str(error), now)
            return
        if link.wire.has_progressed:
            link.wire.has_progressed = False
            link.silent_since = now
        if link.large_frames:
            self._count_large_frames(link, replies, now)
        if not (link.sent_frames or self._problems.causes):
            # Most replies only confirm a frame.  Skip them in bulk if no frame can be redirected and there is no
            # reported problem for a success to clear.
            count, size = take_sent(replies, link.expected, UNAWAITED)
            if count:
                link.unanswered_bytes -= size
                link.backoff_s = FIRST_BACKOFF_S
                replies = replies[count:]
        redirected: list[Frame] = []
        for reply in replies:
            is_error = isinstance(reply, hiredis.ReplyError)
            if not link.expected:  # After an unsolicited reply, later replies cannot be matched to their commands.
                self._connections.lose(link, reply_text(str(reply)) if is_error else NO_REDIS, now)
                break
            kind, key, size = link.expected.popleft()
            link.unanswered_bytes -= size
            is_awaited = kind not in UNAWAITED
            if is_awaited:
                link.count_awaited_reply(self._clock())
            if link.sent_frames and kind in SENDS_FRAME:
                frame = link.sent_frames.popleft()
                frame.target.unanswered_frames -= 1
                if is_error and str(reply).startswith(_REDIRECTS):
                    redirected.append(frame)
            if is_error:
                self._handle_error(link, kind, key, str(reply), now)
                if link.wire is None:  # The error has ended the connection.
                    break
                continue
            if kind in _PROVES_HEALTH:
                link.backoff_s = FIRST_BACKOFF_S
            if self._problems.causes:
                self._problems.solved(kind, key)
            if is_awaited:
                try:
                    self._handle_result(link, kind, key, reply, now)
                except (TypeError, ValueError, IndexError, KeyError, AttributeError):
                    self._connections.lose(link, "unexpected reply format from the server", now)
                    break
        if redirected:
            self._send_queue.requeue(redirected)

    def _count_large_frames(self, link: Link, replies: list[Any], now: float) -> None:
        """Update the link's count of pending large frames, and charge those sent to clients to the reply budget."""
        largest_small = SMALL_BYTES + COMMAND_BYTES
        for reply, (_, key, size) in zip(replies, link.expected, strict=False):
            if size > largest_small:
                link.large_frames -= 1
                if _CLIENT_INBOX in key and type(reply) is bytes and _ENTRY_ID.fullmatch(reply):
                    self._reply_budget.add(key, reply, size, now)

    def _handle_result(self, link: Link, kind: Command, key: bytes, reply: Any, now: float) -> None:
        """Pass a successful reply to the component that is waiting for it."""
        # Housekeeping sends any follow-up commands, and returns to the fast path if it can.
        self._schedule_housekeeping(0.0)
        if kind is _READ_INBOX:
            self._reads.answered(kind, reply, link, now)
            entries = entries_of(reply)
            frames = [fields[1] for _, fields in entries if fields[0] == FRAME_FIELD]
            self._transport.messages += frames
            self._inbox.untrimmed_bytes += sum(map(len, frames))
            writer = self._connections.writer(key)
            self._inbox.advance(entries, writer, now, may_have_marks=len(frames) < len(entries))
        elif kind in FOR_QUEUED_READS:
            self._reads.answered(kind, reply, link, now)
        elif kind is Command.SEND_AND_LOCATE:
            self._route.confirm(key, link.address)
        elif key == self._inbox.key:
            self._inbox.answered(kind, reply, link, now)
        else:
            self._directory.answered(kind, reply, link, now)

    def _handle_error(self, link: Link, kind: Command, key: bytes, text: str, now: float) -> None:
        """Handle an error reply: recover if it is an expected error, otherwise report a problem and arrange a retry."""
        self._schedule_housekeeping(0.0)
        if kind is Command.ASKING:
            self._route.supports_asking = False
        if self._recover(link, kind, key, text, now):
            return
        reason = reply_text(text, key)
        self._problems.add(kind, key, at_server(link.address, reason))
        # A former primary behind a proxy may say NOREPLICAS.  But so may the right server, so reconnect only rarely.
        # Not with Redis Cluster, which redirects by itself, and where the reader may be on a healthy server.
        is_fenced = text.startswith("NOREPLICAS") and not self._route.clustered and now - link.opened_at > SETTLE_S
        if is_fenced or text.startswith(_NEEDS_RECONNECT):
            self._route.failed(link.address)
            self._connections.lose(link, reason, now)
            self._connections.lose(self._connections.reader, reason, now)
            self._inbox.state = State.UNKNOWN
        elif key == self._inbox.key:
            self._inbox.refused(kind, link, now)
        # Do this even after CLUSTERDOWN: the next server may already be connected, so no reconnect would reset it.
        if kind is Command.READ_DIRECTORY:
            self._directory.read_failed()

    def _recover(self, link: Link, kind: Command, key: bytes, text: str, now: float) -> bool:
        """Recover from an error that is expected in normal operation.  Returns False for any other error."""
        if kind is Command.PAD:
            return True  # The reply to the frame before this padding already reports the error.
        if self._reads.refused(kind, text, link, self._connections.writer(self._inbox.key), now):
            return True
        if kind is Command.COPY_RECORD and OVERTAKEN in text:
            return True  # Another process wrote first; a later compaction tries again.
        if kind is Command.INBOX_INFO and _NO_STREAM in text:
            self._inbox.gone(link, now)
            self._directory.announce_again()  # The server may have lost all its keys.
            return True
        if kind is Command.DIRECTORY_INFO and _NO_STREAM in text:
            self._directory.gone()
            return True
        if text.startswith(_REDIRECTS) and self._route.redirect(key, text):
            self._connections.follow_key(key, now)
            return True
        if kind is Command.ANNOUNCE and _IDS_EXHAUSTED in text:
            self._directory.recreate(link, now)
            return True
        if kind is Command.CREATE_INBOX and _IDS_EXHAUSTED in text:
            return self._inbox.exhausted(link, now)
        return False
