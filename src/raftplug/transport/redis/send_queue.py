"""Moves outgoing frames into the buffers of the connections, and holds those that cannot be sent yet.

Sending never blocks, and memory is bounded: a frame beyond a bound is dropped, and Raft or the client sends it again.

Nobody waits for the server's reply to a frame, and waking up for each would cost a system call.  So `pack` only
schedules the transport's housekeeping, which reads such replies in batches.

In a Redis Cluster, a server may refuse a frame and name the server that holds the key.  The frame is then queued again,
and later frames for the same inbox wait for it, so that they arrive in order.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable
from typing import Final

from raftplug._base.constants import COMMAND_BYTES, LARGEST_MESSAGE, SMALL_BYTES
from raftplug._base.ids import Id
from raftplug.core import pack_command
from raftplug.transport.redis.command_kinds import Command
from raftplug.transport.redis.connections import Connections
from raftplug.transport.redis.errors import at_server
from raftplug.transport.redis.frames import Frame, Target, padding
from raftplug.transport.redis.inbox import Inbox
from raftplug.transport.redis.link import Link
from raftplug.transport.redis.problem_list import Fault, ProblemList
from raftplug.transport.redis.routes import Route
from raftplug.transport.redis.wire import Wire

SHORT_REPLY_DELAY_S: Final = 0.02
"""Replies to frames are read after this time if they matter soon: after a large frame, and in a Redis Cluster."""

_MAX_BACKLOG_BYTES: Final = 16 << 20  # In this queue, and also unanswered on each connection.
_MAX_HELD_BYTES: Final = 256 << 10  # Kept without a connection: enough for a request, too little for a backlog.
_MAX_REDIRECTS: Final = 5

_SEND_FRAME: Final = Command.SEND_FRAME  # On Python 3.11 each lookup of a member in its enum takes 0.3 µs.


class SendQueue:
    """The outgoing frames of one transport.  The size of a frame includes `COMMAND_BYTES` for its command.

    Args:
        schedule_housekeeping: makes the transport's housekeeping run at the given time, or earlier.

    Attributes:
        frames: those that are in no connection's buffer yet, oldest first.
        reply_delay_s: for how long the replies to small frames may stay unread.  Housekeeping sets it.
    """

    def __init__(
        self,
        route: Route,
        connections: Connections,
        inbox: Inbox,
        problems: ProblemList,
        *,
        clock: Callable[[], float],
        schedule_housekeeping: Callable[[float], None],
    ) -> None:
        self.frames: deque[Frame] = deque()
        self.reply_delay_s = SHORT_REPLY_DELAY_S
        self._route = route
        self._connections = connections
        self._inbox = inbox
        self._problems = problems
        self._clock = clock
        self._schedule_housekeeping = schedule_housekeeping
        self._queued_bytes = 0
        self._numbers = itertools.count()

    def add(self, to_id: Id, target: Target, message: bytes) -> None:
        """Queue a frame for `pack_queued`, or drop it and note the problem."""
        size = len(message) + COMMAND_BYTES
        if len(message) > LARGEST_MESSAGE:
            text = (
                f"a message of {len(message)} bytes for {to_id} was dropped: too large, "
                f"the limit is {LARGEST_MESSAGE} bytes"
            )
            self._problems.add(Fault.FRAME_TOO_LARGE, to_id, text)
        elif self._queued_bytes + size > _MAX_BACKLOG_BYTES:
            self._report_full()
        else:
            self.frames.append(Frame(next(self._numbers), target, message))
            self._queued_bytes += size
            self._schedule_housekeeping(0.0)  # It reads old replies, which makes room on the connection.

    def requeue(self, redirected: list[Frame]) -> None:
        """Queue frames again that a server of a Redis Cluster has refused because another one holds the key.

        Only such a refusal names the key's server, so without this the first frame to a process would often be lost.
        Older and newer frames may be queued already, so the queue is sorted again.
        """
        again = [each._replace(redirects=each.redirects + 1) for each in redirected if each.redirects < _MAX_REDIRECTS]
        self.frames = deque(sorted([*again, *self.frames]))
        self._queued_bytes += sum(len(frame.message) + COMMAND_BYTES for frame in again)

    def pack_queued(self) -> None:
        """Move the queued frames into the buffers of their connections.  Of those that must wait, keep the newest."""
        is_clustered = self._route.clustered
        if not is_clustered and self._connections.single_writer is None:
            # With several URLs, this runs in every turn while one server is down, so it must not visit each frame.
            self._drop_oldest()
            return
        # An answer needs the own inbox.  In a Redis Cluster another connection creates it, so wait for that.
        lacks_inbox = is_clustered and self._inbox.cursor.id is None
        held: deque[Frame] = deque()
        held_bytes = 0
        while self.frames:
            frame = self.frames.popleft()
            target = frame.target
            link = self._connections.writer(target.key)
            size = len(frame.message) + COMMAND_BYTES
            # Earlier frames that went to another server may be redirected to this one, and must arrive first.
            would_overtake = target.unanswered_frames and target.last_address != link.address
            if link.wire is None or lacks_inbox or would_overtake:
                held.append(frame)
                held_bytes += size
            elif link.unanswered_bytes + size > _MAX_BACKLOG_BYTES:
                self._report_full()
            elif is_clustered:
                self._pack_for_cluster(link, link.wire, frame, size)
            else:
                self.pack(link, link.wire, target, frame.message, size)
        self.frames = held
        self._queued_bytes = held_bytes
        self._drop_oldest()

    def pack(self, link: Link, wire: Wire, target: Target, message: bytes, size: int) -> None:
        """Append the command for one frame to the buffer of `wire`, which is the open connection of `link`."""
        if not link.expected:  # This is the first reply that the link owes, so schedule its reading.
            now = self._clock()
            link.silent_since = now
            # The next check of the connections reads replies anyway; use it, unless it is imminent.
            with_next_check = max(now + SHORT_REPLY_DELAY_S, self._connections.maintain_at)
            self._schedule_housekeeping(min(now + self.reply_delay_s, with_next_check))
        self._inbox.has_sent = True
        is_large = len(message) > SMALL_BYTES
        pack_command(wire.out, target.large_command if is_large else target.small_command, message)
        link.unanswered_bytes += size
        link.expected.append((_SEND_FRAME, target.key, size))
        if is_large:
            link.large_frames += 1
            self._schedule_housekeeping(link.silent_since + SHORT_REPLY_DELAY_S)
            for command in padding(target.key, len(message)):
                link.packed_command(Command.PAD, target.key, link.silent_since, command)

    def _pack_for_cluster(self, link: Link, wire: Wire, frame: Frame, size: int) -> None:
        """As `pack`, and remember the frame until it is answered, since the answer may be a redirect."""
        target = frame.target
        link.queue_asking_if_needed(target.key, self._clock())
        position = len(link.expected)
        self.pack(link, wire, target, frame.message, size)
        target.last_address = link.address
        target.unanswered_frames += 1
        link.sent_frames.append(frame)
        if not self._route.knows(target.key):  # A redirect is likely, so the reply must end the poll.
            link.expected[position] = (Command.SEND_AND_LOCATE, target.key, size)
            link.awaited += 1

    def _drop_oldest(self) -> None:
        while self._queued_bytes > _MAX_HELD_BYTES:
            self._queued_bytes -= len(self.frames.popleft().message) + COMMAND_BYTES

    def _report_full(self) -> None:
        text = "messages are dropped: the server does not take them fast enough"
        self._problems.add(Fault.QUEUE_FULL, None, at_server(self._connections.reader.address, text))
