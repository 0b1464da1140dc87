"""Makes clients take turns to receive large responses, since they all share one link with the node's heartbeats.

A *turn* is a share of the bytes that may be in flight.  It ends when the client has confirmed its responses.  It also
ends after half an election timeout, so that a slow or dead client cannot keep it; the client's queue then
continues without a turn.

Responses without a turn wait in line, where identical results share memory.  Their clients are told not to retry.  If
the memory is used up, a response keeps its place but drops its data, and at its turn the client is told to ask again.
The same happens after a long wait, since the call may have timed out.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

import msgpack

from raftplug.base.constants import IN_LINE_TIMEOUTS, LIMIT, REFUSED_OVERLOADED, UNKNOWN
from raftplug.base.ids import Id

_KEPT_FLIGHTS: Final = 6  # The memory for waiting responses, as a multiple of the bytes allowed in flight.
_MAX_REPLIES: Final = 100_000
_HEAD_BYTES: Final = 20  # Enough for the nonce and the counter of a response.
_ABSENT_TIMEOUTS: Final = 3  # After this many election timeouts without a receipt, a client is skipped.
_FORGOTTEN_TIMEOUTS: Final = 20  # After this many, it loses its place in line.


class Link(Protocol):
    """The methods of `FlowControl` that `ReplyLine` uses."""

    def unconfirmed(self, client: Id) -> int: ...
    def has_room(self, client: Id, size: int) -> bool: ...
    def is_heard(self, client: Id, since_us: int) -> bool: ...
    def send_reply(self, client: Id, group: int, body: bytes) -> None: ...
    def probe(self, client: Id) -> None: ...


@dataclass(slots=True)
class _Answer:
    """The part of a response that may be the same for many clients, and is stored only once."""

    data: bytes
    users: int = 0


class _Reply(NamedTuple):
    group: int
    nonce: int
    counter: int
    head: bytes
    answer: _Answer | None
    size: int
    since_us: int


@dataclass(slots=True)
class _Place:
    since_us: int
    tell_at: int
    replies: deque[_Reply] = field(default_factory=deque)


class _Turn(NamedTuple):
    share: int
    ends_at: int


class ReplyLine:
    """Decides when a large response enters its client's queue, so that clients take turns.

    Event loop thread only.

    Args:
        windows: how many full windows may be in flight at the same time.

    Attributes:
        window_bytes: the most bytes that one client may have in flight.
        count: how many responses are waiting.
    """

    def __init__(self, link: Link, windows: int, window_bytes: int, timeout_us: int, clock: Callable[[], int]) -> None:
        self.window_bytes = window_bytes
        self.count = 0
        self._link = link
        self._windows = windows
        self._timeout_us = timeout_us
        self._clock = clock
        self._turns: dict[Id, _Turn] = {}
        self._shared_out = 0  # The sum of the turns' shares.
        self._places: dict[Id, _Place] = {}
        # The clients in `_places` that are known to be alive, in order.  A deployment leaves many dead watchers behind.
        self._present: dict[Id, None] = {}
        self._answers: dict[int, _Answer] = {}  # By length; only the newest of each length.
        self._kept_bytes = 0

    def admits(self, client: Id, group: int, body: bytes) -> bool:
        """Return whether a response may enter its client's queue now.  If not, it is put in line."""
        is_present = self._is_present(client)
        most = self._windows * self.window_bytes
        if self._present:
            most = 0  # Clients are waiting, so start no new turn; a turn in progress may continue.
        elif not is_present:
            most //= 2
        if self._link.has_room(client, len(body)) and self._take_turn(client, len(body), most):
            return True
        self._join(client, group, body, is_present)
        return False

    def on_receipt(self, client: Id, has_all: bool) -> None:
        """Handle a receipt, which shows that a client is alive.  `has_all` means that all its bytes are confirmed."""
        if has_all:
            self._end_turn(client)
        if client in self._places:
            self._present[client] = None
        self._advance()

    def tick(self) -> None:
        """End expired turns, and tell the waiting clients not to retry.  Call about once per heartbeat."""
        if not (self._turns or self._places):
            return
        now = self._clock()
        for client in [client for client, turn in self._turns.items() if now >= turn.ends_at]:
            self._end_turn(client)
        self._present = dict.fromkeys(filter(self._is_present, self._places))
        self._advance()
        oldest = now - _FORGOTTEN_TIMEOUTS * self._timeout_us
        for client, place in list(self._places.items()):
            if place.since_us < oldest and not self._link.is_heard(client, oldest):
                for reply in self._places.pop(client).replies:
                    self._release(reply)
            elif now >= place.tell_at:
                place.tell_at = now + IN_LINE_TIMEOUTS * self._timeout_us // 2
                for reply in place.replies:
                    self._tell(client, reply, -(reply.counter % LIMIT), REFUSED_OVERLOADED)
                self._link.probe(client)

    def _is_present(self, client: Id) -> bool:
        return self._link.is_heard(client, self._clock() - _ABSENT_TIMEOUTS * self._timeout_us)

    def _take_turn(self, client: Id, size: int, most: int) -> bool:
        """Start or enlarge a client's turn by `size` bytes.  Return False if all shares would then exceed `most`."""
        turn = self._turns.get(client) or _Turn(0, self._clock() + self._timeout_us // 2)
        more = min(self.window_bytes, self._link.unconfirmed(client) + size) - turn.share
        if more <= 0:
            return True
        if self._shared_out + more > most:
            return False
        self._turns[client] = _Turn(turn.share + more, turn.ends_at)
        self._shared_out += more
        return True

    def _end_turn(self, client: Id) -> None:
        if client in self._turns:
            self._shared_out -= self._turns.pop(client).share

    def _join(self, client: Id, group: int, body: bytes, is_present: bool) -> None:
        reply = self._keep(group, body)
        if self.count > _MAX_REPLIES:
            self._release(reply)
            self._tell(client, reply, reply.counter, UNKNOWN)
            return
        now = self._clock()
        tell_at = now + self._timeout_us // 4  # Most waits are shorter, and need no message.
        if is_present:
            self._present[client] = None
        elif client not in self._places:
            self._link.probe(client)
        place = self._places.setdefault(client, _Place(now, tell_at))
        place.tell_at = min(place.tell_at, tell_at)
        place.replies.append(reply)

    def _advance(self) -> None:
        """Give turns in order, for one response each.  A client with more responses goes to the end of the line."""
        while self._present:
            client = next(iter(self._present))
            place = self._places[client]
            reply = place.replies[0]
            if not self._link.has_room(client, reply.size):
                del self._present[client]  # Skip it until its next receipt, or the next tick.
                continue
            # If the data was dropped, the client will ask again.  Reserve extra, as the new response may be longer.
            size = reply.size if reply.answer else 2 * reply.size
            if not self._take_turn(client, size, self._windows * self.window_bytes):
                return
            del self._present[client], self._places[client]
            self._release(place.replies.popleft())
            if place.replies:
                self._places[client] = place
                self._present[client] = None
            if reply.answer is None or self._clock() - reply.since_us > _FORGOTTEN_TIMEOUTS * self._timeout_us:
                self._tell(client, reply, reply.counter, UNKNOWN)
            else:
                self._link.send_reply(client, reply.group, reply.head + reply.answer.data)

    def _tell(self, client: Id, reply: _Reply, counter: int, code: int) -> None:
        self._link.send_reply(client, reply.group, msgpack.packb([reply.nonce, counter, code, None]))

    def _keep(self, group: int, body: bytes) -> _Reply:
        reader = msgpack.Unpacker(max_buffer_size=_HEAD_BYTES)
        reader.feed(body[:_HEAD_BYTES])
        reader.read_array_header()
        nonce, counter = reader.unpack(), reader.unpack()
        head = body[: reader.tell()]
        length = len(body) - len(head)
        answer = self._answers.get(length)
        if answer is None or not body.endswith(answer.data):
            answer = None
            if self._kept_bytes + length <= _KEPT_FLIGHTS * self._windows * self.window_bytes:
                answer = self._answers[length] = _Answer(body[len(head) :])
                self._kept_bytes += length
        if answer is not None:
            answer.users += 1
        self.count += 1
        return _Reply(group, nonce, counter, head, answer, len(body), self._clock())

    def _release(self, reply: _Reply) -> None:
        self.count -= 1
        answer = reply.answer
        if answer is None:
            return
        answer.users -= 1
        if not answer.users:
            self._kept_bytes -= len(answer.data)
            if self._answers.get(len(answer.data)) is answer:
                del self._answers[len(answer.data)]
