"""Flow control for bulk data between two processes, over any transport.

A transport delivers whole frames in order, so on a slow link a large frame looks like silence and delays every
heartbeat behind it.  Bulk data therefore waits at the sender, in a queue per target, and is sent in
fragments as the target's *receipts* (acknowledgements) make room in the `Window`.  Votes, Raft acknowledgements and
heartbeats bypass the queue.

A queue never retransmits.  An item arrives at most once, and if one of its fragments is lost, the whole item is lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from struct import Struct
from typing import Any, Final

from raftplug.base.constants import (
    APPEND,
    FRAGMENT,
    LARGEST_MESSAGE,
    NEVER,
    NO_GROUP,
    PIECE,
    RECEIPT,
    REPLY,
    REQUEST,
    SMALL_REPLY_BYTES,
)
from raftplug.base.ids import Id, is_client
from raftplug.core import Message
from raftplug.errors import MalformedMessage
from raftplug.wire.reply_line import ReplyLine
from raftplug.wire.window import LEAST_BYTES, Window

QUEUE_BYTES: Final = 32 << 20
"""The most bytes that may wait for one target.  Further items are dropped."""
TOTAL_BYTES: Final = 64 << 20
"""The most bytes that may wait for all targets before items for clients are dropped.

The same limit applies separately to incomplete received items.
"""
# Large responses wait in `ReplyLine` while one queue, or all queues together, hold more than these amounts.  So they
# never reach the limits above.
_REPLY_QUEUE_BYTES: Final = 4 << 20
_REPLY_TOTAL_BYTES: Final = 48 << 20
# Responses up to this size have their own `ReplyLine` and extra memory, so they can pass a backlog of large ones.
_MEDIUM_BYTES: Final = 64 << 10
_MEDIUM_TOTAL_BYTES: Final = 56 << 20
# After this many election timeouts of silence, a client loses its queue if others need the memory.
_CROWDED_TIMEOUTS: Final = 2
# Medium responses up to this total between two ticks are not paced, since receipts would slow down an ordinary load.
_UNPACED_BYTES: Final = 2 << 20
_WINDOW_BYTES: Final = 1 << 20
# How many full windows of responses may be in flight to all clients.  A heartbeat may have to wait behind them.
_MEDIUM_WINDOWS: Final = 4
_LARGE_WINDOWS: Final = 8
_OVERHEAD: Final = 100  # The memory overhead of an item or a fragment.
_FIELD_BYTES: Final = 2 << 10  # The share of MESSAGE_OVERHEAD that is left for the fields around an item's data.
_KEPT_TIMEOUTS: Final = 20  # Election timeouts of silence after which a queue, or an incomplete item, is dropped.
_HAS_FRAGMENTS: Final = 2  # The first protocol version that supports fragments.
_QUEUED_KINDS: Final = frozenset({APPEND, REQUEST, REPLY, PIECE})
_FRAGMENT: Final = Struct("<QIIB")  # Item number, offset, size and kind.  Size 0 asks for a receipt.
_RECEIPT: Final = Struct("<QQ")  # The nonce of the process that asked, and the number of its request.
_HEARTBEAT_BYTES: Final = len(Message(APPEND, 0).encode())

Item = tuple[int, int, bytes]


class _Queue:
    def __init__(self, window: Window, now: int) -> None:
        self.window = window
        self.items: deque[Item] = deque()
        self.waiting = 0  # Bytes of `items`.
        self.number = self.offset = 0  # The first item's number and send offset, once a fragment of it was sent.
        self.sent = self.confirmed = 0  # Bytes since the queue was opened.
        # For each awaited receipt: its number, `sent`, the bytes in flight, the time, and the groups with requests.
        self.bursts: deque[tuple[int, int, int, int, set[int]]] = deque()
        self.heard_us = now  # When the last receipt arrived, or the wait for one began.
        self.receipt_us = -NEVER

    def room(self) -> int:
        room = self.window.size - (self.sent - self.confirmed)
        return room if room >= min(LEAST_BYTES, self.window.size) else 0


class _Incomplete:
    def __init__(self) -> None:
        self.parts: dict[int, bytes] = {}  # By offset.
        self.size = 0
        self.heard_us = 0


class FlowControl:
    """Paces an outbox's bulk data with a queue per target, and reassembles received fragments.

    Event loop thread only.

    Args:
        outbox: calls `pace` for bulk data, and for every target in its `paced` set.
        nonce: this process's nonce.
        timeout_us: the election timeout.
        clock: returns the time of the current event loop iteration, µs.
        protocol_of: returns a process's protocol version.  A process with version 1 gets whole items, without pacing.
        on_progress: called with a peer, a group and an item kind while such items are in transit to or from that peer.
        message_room: how many bytes of an item fit into one transport message.
    """

    def __init__(
        self,
        outbox: Any,
        nonce: int,
        timeout_us: int,
        clock: Callable[[], int],
        protocol_of: Callable[[Id], int],
        on_progress: Callable[[Id, int, int], None],
        message_room: int = LARGEST_MESSAGE,
    ) -> None:
        self._message_room = message_room
        self._outbox = outbox
        self._nonce = nonce
        self._timeout_us = timeout_us
        self._clock = clock
        self._protocol_of = protocol_of
        self._on_progress = on_progress
        self._queues: dict[Id, _Queue] = {}
        self._incomplete: dict[tuple[Any, ...], _Incomplete] = {}  # The least recently heard first.
        self._number = self._waiting = self._received = 0
        self._window_bytes = min(_WINDOW_BYTES, message_room)  # No fragment is larger than the window.
        self._medium = ReplyLine(self, _MEDIUM_WINDOWS, _WINDOW_BYTES, timeout_us, clock)
        self._large = ReplyLine(self, _LARGE_WINDOWS, _WINDOW_BYTES, timeout_us, clock)
        self._small_bytes = SMALL_REPLY_BYTES
        outbox.pace = self.pace
        outbox.unpaced_bytes = _UNPACED_BYTES

    def shrink(self, size: int) -> None:
        """For the simulator, whose items are small: use `size` as the bulk threshold and the maximum window size."""
        self._window_bytes = self._outbox.bulk_bytes = size
        self._small_bytes = size // 4
        self._medium.window_bytes = size // 25

    def held(self) -> dict[str, int]:
        """Return the amount currently held of each resource that must eventually be released, by name."""
        return {
            "bytes in queues": self._waiting,
            "bytes of incomplete items": self._received,
            "replies in line": self._medium.count + self._large.count,
        }

    def set_timeout(self, timeout_us: int) -> None:
        """Change the election timeout.  A client does this once it has learned the nodes' timeout."""
        self._timeout_us = timeout_us

    def tick(self) -> None:
        """Ask again for missing receipts, and drop the state of silent peers.  Call about once per heartbeat."""
        now = self._clock()
        oldest = now - _KEPT_TIMEOUTS * self._timeout_us
        for target, queue in list(self._queues.items()):
            is_silent = bool(queue.bursts) and now - queue.heard_us > _CROWDED_TIMEOUTS * self._timeout_us
            is_in_the_way = is_silent and is_client(target) and self._large.count and self._waiting > QUEUE_BYTES
            if queue.heard_us < oldest or is_in_the_way or self._protocol_of(target) < _HAS_FRAGMENTS:
                self._close(target)
            elif queue.bursts and now - queue.heard_us >= self._timeout_us // 2:
                self.probe(target)
        self._outbox.unpaced_bytes = _UNPACED_BYTES
        self._medium.tick()
        self._large.tick()
        for key in [key for key, item in self._incomplete.items() if item.heard_us < oldest]:
            self._forget(key)

    # -- sending ---------------------------------------------------------------------------------------------------

    def pace(self, target: Id, items: list[Item]) -> list[Item]:
        """Queue the new items for a target, and return the items and fragments to send now."""
        if self._protocol_of(target) < _HAS_FRAGMENTS:
            self._close(target)
            return [part for item in items for part in self._split_to_fit(item)]
        queue = self._open(target)
        urgent = []
        for item in items:
            group, kind, body = item
            needs_turn = kind == REPLY and len(body) > self._small_bytes and is_client(target)
            line = self._large if len(body) > _MEDIUM_BYTES else self._medium
            if kind not in _QUEUED_KINDS:
                urgent.append(item)
            elif not needs_turn or line.admits(target, group, body):
                self._enqueue(target, queue, item)
        burst = self._burst(queue)
        if not queue.items:
            self._outbox.paced.discard(target)
            return urgent + burst
        self._outbox.paced.add(target)
        return urgent + _heartbeats(items) + burst

    def _split_to_fit(self, item: Item) -> list[Item]:
        """Split an item that is too large for one transport message into fragments, without pacing.

        The target may support fragments even though it has not reported its protocol version yet.
        """
        group, kind, body = item
        room = self._message_room
        if len(body) <= room + _FIELD_BYTES or kind not in _QUEUED_KINDS:
            return [item]
        self._number += 1
        return [
            (group, FRAGMENT, _FRAGMENT.pack(self._number, offset, len(body), kind) + body[offset : offset + room])
            for offset in range(0, len(body), room)
        ]

    def _open(self, target: Id) -> _Queue:
        queue = self._queues.get(target)
        if queue is None:
            queue = self._queues[target] = _Queue(Window(self._window_bytes, self._timeout_us), self._clock())
        return queue

    def _enqueue(self, target: Id, queue: _Queue, item: Item) -> None:
        size = len(item[2]) + _OVERHEAD
        if self._may_queue(target, queue, size):
            queue.items.append(item)
            queue.waiting += size
            self._waiting += size

    def _may_queue(self, target: Id, queue: _Queue, size: int) -> bool:
        return queue.waiting + size <= QUEUE_BYTES and (self._waiting + size <= TOTAL_BYTES or not is_client(target))

    def _burst(self, queue: _Queue) -> list[Item]:
        """Take as much data from the queue as its window allows, and return it, followed by a request for a receipt."""
        burst: list[Item] = []
        asking = set()
        room = queue.room()  # Call this only once: its minimum size applies to the burst, not to each item.
        while queue.items and room:
            group, kind, body = queue.items[0]
            part = body[queue.offset : queue.offset + room]
            if len(part) == len(body):
                burst.append((group, kind, body))
            else:
                if not queue.offset:
                    queue.number = self._number = self._number + 1
                burst.append((group, FRAGMENT, _FRAGMENT.pack(queue.number, queue.offset, len(body), kind) + part))
            if kind == REQUEST:
                asking.add(group)
            room -= len(part)
            queue.sent += len(part)
            queue.offset += len(part)
            if queue.offset == len(body):
                queue.items.popleft()
                queue.offset = 0
                queue.waiting -= len(body) + _OVERHEAD
                self._waiting -= len(body) + _OVERHEAD
        if burst:
            now = self._clock()
            if not queue.bursts:
                queue.heard_us = now
            burst.append(self._ask_receipt(group, kind))
            queue.bursts.append((self._number, queue.sent, queue.sent - queue.confirmed, now, asking))
        return burst

    def _ask_receipt(self, group: int, kind: int) -> Item:
        self._number += 1
        return group, FRAGMENT, _FRAGMENT.pack(self._number, 0, 0, kind)

    def _on_receipt(self, source: Id, nonce: int, number: int) -> None:
        """Handle a receipt, which confirms that everything sent up to `number` has either arrived or been lost."""
        queue = self._queues.get(source)
        if queue is None or nonce != self._nonce:
            return
        queue.heard_us = queue.receipt_us = now = self._clock()
        was_busy = bool(queue.bursts)
        while queue.bursts and queue.bursts[0][0] <= number:
            asked, queue.confirmed, flight, sent_us, asking = queue.bursts.popleft()
            if asked == number:
                queue.window.measure(flight, now - sent_us)
            for group in asking:
                self._on_progress(source, group, REQUEST)
        if queue.items and queue.room():
            self._outbox.items.setdefault(source, [])  # The next flush calls `pace`.
        has_all = was_busy and not (queue.bursts or queue.items)
        self._medium.on_receipt(source, has_all)
        self._large.on_receipt(source, has_all)

    def _close(self, target: Id) -> None:
        if target in self._queues:
            self._waiting -= self._queues.pop(target).waiting
            self._outbox.paced.discard(target)

    # -- for `ReplyLine` -------------------------------------------------------------------------------------------

    def unconfirmed(self, client: Id) -> int:
        """Return how many bytes are waiting in a client's queue or are in flight to it."""
        queue = self._open(client)
        return queue.waiting + queue.sent - queue.confirmed

    def has_room(self, client: Id, size: int) -> bool:
        """Return whether a response of this size may enter the client's queue."""
        most = _REPLY_TOTAL_BYTES if size > _MEDIUM_BYTES else _MEDIUM_TOTAL_BYTES
        return self._open(client).waiting < _REPLY_QUEUE_BYTES and self._waiting + size <= most

    def is_heard(self, client: Id, since_us: int) -> bool:
        """Return whether a client has sent a receipt since `since_us`."""
        return client in self._queues and self._queues[client].receipt_us >= since_us

    def send_reply(self, client: Id, group: int, body: bytes) -> None:
        """Send a response with the next flush, without passing it through `ReplyLine` again."""
        if len(body) <= self._small_bytes:
            self._outbox.add(client, group, REPLY, body)
            return
        self._enqueue(client, self._open(client), (group, REPLY, body))
        self._outbox.paced.add(client)
        self._outbox.items.setdefault(client, [])

    def probe(self, client: Id) -> None:
        """Ask for a receipt."""
        self._open(client)
        self._outbox.add(client, *self._ask_receipt(NO_GROUP, 0))

    # -- receiving -------------------------------------------------------------------------------------------------

    def receive(self, source: Id, nonce: int, group: int, kind: int, body: bytes) -> tuple[int, bytes] | None:
        """Handle a FRAGMENT or RECEIPT item.  If it completes a fragmented item, return that item's kind and body.

        Raises:
            MalformedMessage: the fragment or receipt is invalid.
        """
        if kind == RECEIPT and len(body) == _RECEIPT.size:
            self._on_receipt(source, *_RECEIPT.unpack(body))
            return None
        if kind == RECEIPT or len(body) < _FRAGMENT.size:
            raise MalformedMessage("a fragment or a receipt with a wrong length")
        number, offset, size, kind = _FRAGMENT.unpack_from(body)
        if not size:
            self._outbox.add(source, NO_GROUP, RECEIPT, _RECEIPT.pack(nonce, number))
            if kind in (REPLY, PIECE):
                self._on_progress(source, group, kind)
            return None
        part = body[_FRAGMENT.size :]
        if kind not in _QUEUED_KINDS or not offset < offset + len(part) <= size <= LARGEST_MESSAGE:
            raise MalformedMessage("an invalid fragment")
        whole = self._assemble((source, nonce, number, group, kind, size), offset, part, size)
        return None if whole is None else (kind, whole)

    def _assemble(self, key: tuple[Any, ...], offset: int, part: bytes, size: int) -> bytes | None:
        item = self._incomplete[key] = self._incomplete.pop(key, _Incomplete())
        item.heard_us = self._clock()
        if offset not in item.parts:
            item.parts[offset] = part
            item.size += len(part)
            self._received += len(part) + _OVERHEAD
        if item.size < size:
            while self._received > TOTAL_BYTES:
                self._forget(next(iter(self._incomplete)))
            return None
        self._forget(key)
        parts, end = [], 0
        while end in item.parts:
            parts.append(item.parts[end])
            end += len(parts[-1])
        if end != size:
            raise MalformedMessage("overlapping fragments")
        return b"".join(parts)

    def _forget(self, key: tuple[Any, ...]) -> None:
        item = self._incomplete.pop(key)
        self._received -= item.size + _OVERHEAD * len(item.parts)


def asks_receipt(fragment: bytes) -> bool:
    """Return whether a fragment is a request for a receipt, that is, has no data."""
    return len(fragment) == _FRAGMENT.size


def kind_in(fragment: bytes) -> int | None:
    """Return the kind of the item that a fragment belongs to, or None if the fragment is too short."""
    return _FRAGMENT.unpack_from(fragment)[3] if len(fragment) >= _FRAGMENT.size else None


def _heartbeats(items: list[Item]) -> list[Item]:
    """For each heartbeat in `items`, return a substitute that can safely overtake the queued entries.

    The substitute refers to index 0, where every log matches, so no follower rejects it.
    """
    found = []
    for group, kind, body in items:
        if kind == APPEND and len(body) == _HEARTBEAT_BYTES:
            message = Message.decode(body)
            if not message.hint:  # With `hint` set, it is a commit notice rather than a heartbeat.
                found.append((group, APPEND, Message(APPEND, message.term, context=message.context).encode()))
    return found
