"""Moves outgoing frames into the connections' send buffers, and holds the frames that cannot be sent yet.

Sending never blocks, and memory use is bounded: a frame that would exceed a limit is dropped, and Raft or the client
resends it.

Nothing waits for the server's reply to a frame's XADD, and waking up for each reply would cost a system call.  So
`pack` only schedules the transport's housekeeping, which reads those replies in batches.

With Redis Cluster, a server may redirect a frame to the server that holds the key.  The frame is then queued again, and
later frames for the same inbox wait for it, so that they arrive in order.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable
from typing import Final

from raftplug.base.constants import COMMAND_BYTES, LARGEST_MESSAGE, SMALL_BYTES
from raftplug.base.ids import Id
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
"""The delay before XADD replies are read when they are needed soon: after a large frame, and with Redis Cluster."""

_MAX_BACKLOG_BYTES: Final = 16 << 20  # Limits this queue, and also each connection's unanswered commands.
_MAX_HELD_BYTES: Final = 256 << 10  # The limit while disconnected: enough for a request, but not for a backlog.
_MAX_REDIRECTS: Final = 5

_SEND_FRAME: Final = Command.SEND_FRAME  # Cached: an enum member lookup takes 0.3 µs on Python 3.11.


class SendQueue:
    """The outgoing frames of one transport.  The size of a frame includes `COMMAND_BYTES` for its command.

    Args:
        schedule_housekeeping: makes the transport's periodic work run at the given time, or earlier.

    Attributes:
        frames: the frames that are not yet in any connection's send buffer, oldest first.
        reply_delay_s: how long the replies to small frames may stay unread.  The transport's housekeeping sets this.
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
        """Queue a frame for `pack_queued`.  If it is too large or the queue is full, drop it and report a problem."""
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
            self._schedule_housekeeping(0.0)  # Housekeeping reads pending replies, making room on the connection.

    def requeue(self, redirected: list[Frame]) -> None:
        """Requeue frames that a Redis Cluster server has redirected because another server holds the key.

        The first frame to a process goes to any known server, so without this it would often be lost.  The queue may
        already hold both older and newer frames, so it is sorted again.
        """
        again = [each._replace(redirects=each.redirects + 1) for each in redirected if each.redirects < _MAX_REDIRECTS]
        self.frames = deque(sorted([*again, *self.frames]))
        self._queued_bytes += sum(len(frame.message) + COMMAND_BYTES for frame in again)

    def pack_queued(self) -> None:
        """Move the queued frames into their connections' send buffers.

        Frames that cannot be sent yet stay queued.  If they exceed `_MAX_HELD_BYTES`, the oldest are dropped.
        """
        is_clustered = self._route.clustered
        if not is_clustered and self._connections.single_writer is None:
            # Return without scanning the frames.  With redundant servers, this runs in every event loop iteration
            # for as long as one server is down.
            self._drop_oldest()
            return
        # Hold frames until this process's inbox exists, or responses to them would be lost.  This matters only with
        # Redis Cluster, where the inbox may be created over a different connection.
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
        """Append the XADD for one frame to the send buffer of `wire`, the open connection of `link`."""
        if not link.expected:  # This is the link's first pending reply, so schedule reading it.
            now = self._clock()
            link.silent_since = now
            # The next connection check reads replies anyway, so share its wakeup unless it is imminent.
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
        """Call `pack`, and keep the frame until the server replies, since the reply may be a redirect."""
        target = frame.target
        link.queue_asking_if_needed(target.key, self._clock())
        position = len(link.expected)
        self.pack(link, wire, target, frame.message, size)
        target.last_address = link.address
        target.unanswered_frames += 1
        link.sent_frames.append(frame)
        if not self._route.knows(target.key):  # A redirect is likely, so the reply must interrupt the poll.
            link.expected[position] = (Command.SEND_AND_LOCATE, target.key, size)
            link.awaited += 1

    def _drop_oldest(self) -> None:
        while self._queued_bytes > _MAX_HELD_BYTES:
            self._queued_bytes -= len(self.frames.popleft().message) + COMMAND_BYTES

    def _report_full(self) -> None:
        text = "messages are dropped: the server does not take them fast enough"
        self._problems.add(Fault.QUEUE_FULL, None, at_server(self._connections.reader.address, text))
