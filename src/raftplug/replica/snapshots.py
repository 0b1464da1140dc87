"""Snapshots in pieces: made, kept for replicas and clients that fetch them, and read.

A snapshot may be larger than memory, and than any frame.  So it is a sequence of pieces, each at most `Settings.
snapshot_piece_bytes`, that goes from the machine to the disk, from disk to disk over the network, and from the disk to
the machine, a few pieces at a time.

**The follower fetches.**  What the rules call a snapshot message is an *offer*: place, size and digest, no data.
A replica that needs the snapshot asks for its pieces, several at a time (`snapshot_window_bytes`), asks again for lost
ones, and stores each at once; so the sender keeps no state per receiver.  Only when all pieces are on its own disk and
their digest is right does it hand the snapshot to the rules.  The stored pieces survive a lost frame, another leader
and a restart.

The bytes of a snapshot are, one after the other: plain data [format, kind, configuration], plain data of the session
table, and what the machine gave: plain data (`create_snapshot`), or bytes of its own (`stream_snapshot`).  That of a
witness, which has no state, ends after an empty session table; it is never offered.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from struct import Struct
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from zlib import crc32

from raftplug import codec
from raftplug._util.foreign import type_name
from raftplug.constants import HIGHEST, NEVER, PIECE
from raftplug.core import Sessions
from raftplug.errors import InvariantViolated, MalformedMessage
from raftplug.ids import Id
from raftplug.settings import Settings
from raftplug.storage.interface import Discarded, Incoming, Piece, StoredGroup, StoredSnapshot
from raftplug.wire.window import Window

if TYPE_CHECKING:
    from raftplug.core import Message

FORMAT: Final = 2
FORMAT_WITH_PROTOCOL: Final = 3
"""The table of sessions has a sixth field, the `Protocol`."""
PLAIN: Final = 0
STREAM: Final = 1
WITNESS: Final = 2
LARGEST_PIECE: Final = 1 << 20
_DIGEST_BYTES: Final = 32
_DISCARDED_AT_ONCE: Final = 32
_PLACE: Final = Struct("<QQI")
_OFFER: Final = Struct("<QI32s")
_REQUEST: Final = Struct("<32sI")
_ANSWER: Final = Struct("<32sIBI")
_MOST_PIECES: Final = 1 << 31
_END_NUMBER: Final = (1 << 32) - 1
_KEPT_TIMEOUTS: Final = 20  # Election timeouts without a request after which a snapshot counts as fetched no more.
_END: Final = object()
_HERE: Final = 1
_GONE: Final = 0

Send = Callable[[Id, int, bytes], None]
ReadPiece = Callable[[int, int], bytes]
"""Gives a durable piece, by slot and number; raises Corrupt where it is damaged."""


def digest(index: int, term: int, checksum: int) -> Any:
    """A BLAKE2b hash of a snapshot's place, to be fed its bytes: no two snapshots have the same."""
    return hashlib.blake2b(
        _PLACE.pack(index, term, checksum), digest_size=_DIGEST_BYTES, person=b"raftplug snap", usedforsecurity=False
    )


# --------------------------------------------------------------------------------------------------------- on the wire


def encode_offer(snapshot: StoredSnapshot) -> bytes:
    """The data of a SNAPSHOT message."""
    return _OFFER.pack(snapshot.size, snapshot.count, snapshot.digest)


def decode_offer(message: Message) -> StoredSnapshot:
    """The snapshot that a SNAPSHOT message offers; it has no slot yet.

    Raises:
        MalformedMessage: it cannot be.
    """
    if len(message.data) != _OFFER.size:
        raise MalformedMessage("an offer of a snapshot with a wrong length")
    size, count, found = _OFFER.unpack(message.data)
    return checked(StoredSnapshot(message.index, message.log_term, message.hint, size, count, found))


def checked(snapshot: StoredSnapshot) -> StoredSnapshot:
    """Return `snapshot` if there can be one like it.

    Raises:
        MalformedMessage: there cannot.
    """
    if (
        not 0 < snapshot.index <= HIGHEST
        or not 0 <= snapshot.checksum < 1 << 32
        or len(snapshot.digest) != _DIGEST_BYTES
    ):
        raise MalformedMessage("a snapshot with an index, a checksum or a digest that cannot be")
    if not 0 < snapshot.count <= min(snapshot.size, _MOST_PIECES) or snapshot.size > snapshot.count * LARGEST_PIECE:
        raise MalformedMessage(f"a snapshot of {snapshot.size} bytes in {snapshot.count} pieces")
    return snapshot


def fields_of(snapshot: StoredSnapshot) -> tuple[int, int, int, int, int, bytes]:
    """The fields of a snapshot in a reply: the arguments of another StoredSnapshot."""
    return snapshot.index, snapshot.term, snapshot.checksum, snapshot.size, snapshot.count, snapshot.digest


def from_fields(fields: Any) -> StoredSnapshot:
    """The snapshot that `fields_of` was given; it has no slot.

    Raises:
        MalformedMessage: there can be no such snapshot.
    """
    kinds = [type(field) for field in fields] if isinstance(fields, list) else []
    if kinds != [int, int, int, int, int, bytes]:
        raise MalformedMessage("a reply that describes no snapshot")
    return checked(StoredSnapshot(*fields))


def encode_request(snapshot: StoredSnapshot, number: int) -> bytes:
    """The body of a PIECE_REQUEST."""
    return _REQUEST.pack(snapshot.digest, number)


def encode_end(snapshot: StoredSnapshot) -> bytes:
    """The body of a PIECE_REQUEST that asks for nothing: the sender fetches the snapshot no more."""
    return _REQUEST.pack(snapshot.digest, _END_NUMBER)


def decode_piece(body: bytes) -> tuple[bytes, int, bytes | None]:
    """Digest of the snapshot, number and data of a PIECE; no data if the snapshot is gone.

    Raises:
        MalformedMessage: it is not one, or damaged.
    """
    if len(body) < _ANSWER.size:
        raise MalformedMessage("a piece of a snapshot that is cut off")
    found, number, here, checksum = _ANSWER.unpack_from(body)
    data = body[_ANSWER.size :]
    if here > _HERE or len(data) > LARGEST_PIECE or crc32(data, number) != checksum or bool(data) is not bool(here):
        raise MalformedMessage("a piece of a snapshot that is damaged")
    return found, number, data if here else None


def encode_piece(found: bytes, number: int, data: bytes) -> bytes:
    """The body of a PIECE: digest of the snapshot, number and data; no data if the snapshot is gone."""
    return _ANSWER.pack(found, number, _HERE if data else _GONE, crc32(data, number)) + data


# ------------------------------------------------------------------------------------------------------- what is in it


def contents(configuration: list[Any], sessions: Any, kind: int, machine: Iterable[bytes]) -> Iterator[bytes]:
    """The bytes of a snapshot.

    Args:
        configuration, sessions: as of its index, plain data.
        kind, machine: PLAIN and the parts of encoded plain data, STREAM and a machine's own bytes, or WITNESS and
            nothing.
    """
    yield codec.encode([FORMAT_WITH_PROTOCOL if len(sessions) > 5 else FORMAT, kind, configuration])
    yield from codec.encode_in_parts(sessions)
    yield from machine


class Reader:
    """Reads a snapshot from its pieces.

    Args:
        snapshot: which.
        read: gives a piece by its number.

    Attributes:
        configuration, sessions: as of the snapshot's index.
        kind: PLAIN, STREAM or WITNESS.

    Raises:
        MalformedMessage: it is no snapshot of this version.
    """

    def __init__(self, snapshot: StoredSnapshot, read: Callable[[int], bytes]) -> None:
        self.snapshot = snapshot
        self._read = read
        self._decoder = codec.Decoder(_Bytes(self.pieces()), snapshot.size)
        head = self._decoder.next(codec.DEPTH)
        layout = head[0] if isinstance(head, list) and head and type(head[0]) is int else 0
        if layout > FORMAT_WITH_PROTOCOL:
            raise MalformedMessage(f"snapshot layout {layout} is newer than this version reads: upgrade raftplug")
        if layout < FORMAT or len(head) != 3 or head[1] not in (PLAIN, STREAM, WITNESS):
            raise MalformedMessage("not a snapshot of this version")
        self.kind: int = head[1]
        self.configuration: list[Any] = head[2]
        self.sessions = Sessions.restore(self._decoder.next())

    def pieces(self) -> Iterator[bytes]:
        """All of its bytes."""
        return (self._read(number) for number in range(self.snapshot.count))

    def data(self) -> Any:
        """The plain data of a PLAIN one."""
        return self._decoder.next()

    def stream(self) -> Iterator[bytes]:
        """The machine's own bytes of a STREAM one."""
        skip = self._decoder.position()
        for piece in self.pieces():
            if skip < len(piece):
                yield piece[skip:]
            skip = max(0, skip - len(piece))


def verify(snapshot: StoredSnapshot, pieces: Iterable[bytes]) -> Iterator[None]:
    """Compare bytes with what they should be, with a stop after each piece.

    Raises:
        MalformedMessage: at the end: they are others.
    """
    hasher, size = digest(snapshot.index, snapshot.term, snapshot.checksum), 0
    for piece in pieces:
        hasher.update(piece)
        size += len(piece)
        yield
    if (size, hasher.digest()) != (snapshot.size, snapshot.digest):
        raise MalformedMessage(f"the digest of the snapshot at index {snapshot.index} is wrong: it was refused")


class _Bytes:
    """A stream for `codec.Decoder`: the pieces, one after another."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = pieces
        self._left = b""

    def read(self, count: int, /) -> bytes:
        if not self._left:
            self._left = next(self._pieces, b"")
        given, self._left = self._left[:count], self._left[count:]
        return given


# -------------------------------------------------------------------------------------------------------------- making


class SnapshotBuilder:
    """A snapshot that is being made, piece by piece, of what a machine gave.

    Args:
        index, term, checksum: its place.
        slot: where its pieces go.
        stream: its bytes, in parts of any size.
        piece_bytes: how large the pieces are.

    Attributes:
        taken: the number of bytes taken from `stream`.
        ready: pieces for the next write.
        is_complete: whether no piece follows those.
        paused_until: when the next step is due, µs; 0 if it is.
    """

    def __init__(
        self, index: int, term: int, checksum: int, slot: int, stream: Iterator[bytes], piece_bytes: int
    ) -> None:
        self.index = index
        self.slot = slot
        self.count = 0
        self._place = (index, term, checksum)
        self._hasher = digest(index, term, checksum)
        self._stream = stream
        self._piece_bytes = piece_bytes
        self._buffer = bytearray()
        self._rest = memoryview(b"")  # Of the last part, which may be much larger than a piece.
        self._ended = False
        self.taken = 0
        self.ready: list[Piece] = []
        self.is_complete = False
        self.paused_until = 0

    def next(self) -> Piece | None:
        """The next piece, or None when all were given; raises whatever the machine does."""
        piece = None
        while piece is None and not self._ended:
            piece = self._advance()
        return piece

    def step(self, is_over: Callable[[], bool]) -> Iterator[Piece]:
        """The pieces until `is_over`, which is asked after each part, even an empty one.  Any one thread."""
        while not self._ended:
            piece = self._advance()
            if piece is not None:
                yield piece
            if is_over():
                return

    def hand_over(self, pieces: Iterable[Piece]) -> None:
        """Give the pieces of a step to the next write.  The loop's thread."""
        self.ready += pieces
        self.is_complete = self._ended

    def _advance(self) -> Piece | None:
        """Take at most one part from the stream; returns a piece if that completes one."""
        buffer = self._buffer
        if not self._rest:
            part = next(self._stream, _END)
            if part is _END:
                self._ended = True
            elif not isinstance(part, bytes | bytearray | memoryview):
                raise TypeError(f"stream_snapshot gives bytes, not {type_name(part)}")
            else:
                self._rest = memoryview(bytes(part))
        count = min(self._piece_bytes - len(buffer), len(self._rest))
        buffer += self._rest[:count]
        self._rest = self._rest[count:]
        self.taken += count
        if len(buffer) < (1 if self._ended else self._piece_bytes):
            return None
        data = bytes(buffer)
        buffer.clear()
        self._hasher.update(data)
        self.count += 1
        return Piece(self.slot, self.count - 1, data)

    def made(self) -> StoredSnapshot:
        """The finished snapshot, after the last piece."""
        return StoredSnapshot(*self._place, self.taken, self.count, self._hasher.digest(), self.slot)


# ------------------------------------------------------------------------------------------------------------ fetching


class SnapshotDownload:
    """A snapshot that is being fetched: which pieces to ask for, and which can be stored.

    Pieces are stored in their order, so their number gives the next one.  As many are asked for as the link carries
    (`Window`), and none a second time while data arrives.

    Args:
        snapshot: which; its slot is this disk's.
        source: the process that has it.
        have: so many pieces are stored already.
        window_bytes: how much may be asked for and not stored yet.
        patience_us: the silence after which pieces are asked for again; it doubles with each retry, up to eightfold.
    """

    def __init__(self, snapshot: StoredSnapshot, source: Id, have: int, window_bytes: int, patience_us: int) -> None:
        self.snapshot = snapshot
        self.source = source
        self.have = have
        self.gone = False
        """Whether the source has deleted it."""
        self.heard_us: int | None = None
        """When the source last gave something, or was first asked."""
        self._window = max(1, window_bytes * snapshot.count // snapshot.size)
        self._piece_bytes = max(1, snapshot.size // snapshot.count)
        self._link = Window(window_bytes, patience_us)
        self._patience_us = self._timeout_us = patience_us
        self._measured_us = patience_us  # The timeout without backoff.
        self._retry_at = NEVER
        self._asked: set[int] = set()
        self._flying: dict[int, tuple[int, int]] = {}  # When each was asked for, and the bytes in flight; 0 if retried.
        self._arrived: dict[int, bytes] = {}

    def is_complete(self) -> bool:
        """Whether nothing more need be asked for."""
        return self.have == self.snapshot.count

    def wanted(self, now: int) -> list[int]:
        """The pieces to ask for now; to be called again at `deadline`, and after every `take`."""
        if self.gone:
            return []
        if self.heard_us is None:
            self.heard_us = now
        if now >= self.deadline():
            self._flying.clear()
            self._timeout_us = min(2 * self._timeout_us, 8 * self._patience_us)
        if not self._flying:
            self._retry_at = now + self._timeout_us
        due = []
        for number in range(self.have, min(self.have + self._window, self.snapshot.count)):
            flight = (len(self._flying) + 1) * self._piece_bytes
            if self._flying and flight > self._link.size:
                break
            if number not in self._arrived and number not in self._flying:
                self._flying[number] = now, 0 if number in self._asked else flight
                due.append(number)
        self._asked.update(due)
        return due

    def deadline(self) -> int:
        """When a piece is to be asked for again: microseconds."""
        return NEVER if self.gone or not self._flying else self._retry_at

    def on_progress(self, source: Id, now: int) -> None:
        """A piece, or a fragment of one, has arrived."""
        if source == self.source:
            self.heard_us = now
            self._retry_at = now + self._timeout_us

    def turn_to(self, source: Id) -> None:
        """Ask another process from now on, which offers the same snapshot."""
        self.source, self.gone, self.heard_us = source, False, None
        self._timeout_us = self._patience_us
        self._asked.clear()
        self._flying.clear()

    def take(self, number: int, data: bytes | None, now: int) -> None:
        """Take a piece, or the answer that the snapshot is gone.  A piece that was not asked for is ignored."""
        if number < self.have and data is not None:  # A duplicate: a retry came too early.
            self._timeout_us = self._measured_us = min(2 * self._measured_us, 8 * self._patience_us)
            self.on_progress(self.source, now)
        if number not in self._asked:
            return
        if data is None:
            self.gone = True
        else:
            asked_us, flight = self._flying.pop(number, (0, 0))
            if flight:  # The answer to a retry measures nothing: it may be to either request.
                self._link.measure(flight, now - asked_us)
                self._measured_us = min(max(self._patience_us, 2 * (now - asked_us)), 8 * self._patience_us)
            self._timeout_us = self._measured_us
            self.on_progress(self.source, now)
            self._arrived.setdefault(number, data)

    def storable(self) -> list[Piece]:
        """The pieces to store now, in order; they count as stored from now on."""
        pieces = []
        while self.have in self._arrived:
            pieces.append(Piece(self.snapshot.slot, self.have, self._arrived.pop(self.have)))
            self._asked.discard(self.have)  # It may have come before `turn_to`.
            self.have += 1
        return pieces

    def is_silent(self, now: int, time_us: int) -> bool:
        """Whether the source has deleted it, or has sent nothing for that long."""
        return self.gone or (self.heard_us is not None and now - self.heard_us >= time_us)


class SnapshotWrites:
    """The part of a write that concerns snapshots."""

    def __init__(self) -> None:
        self.pieces: list[Piece] = []
        self.incoming: Incoming | None = None
        self.discard: list[Discarded] = []
        self.made: StoredSnapshot | None = None

    def __bool__(self) -> bool:
        return bool(self.pieces or self.incoming or self.discard or self.made)


class SnapshotsView(NamedTuple):
    """The state of the snapshots, for the simulator and the tests: made when `Snapshots.inspect` is called.

    Attributes:
        previous: the snapshot before the current one, while a replica or client fetches it.
        held: how many there are of each thing that must end, by name.
    """

    previous: StoredSnapshot | None
    held: dict[str, int]


class Snapshots:
    """The snapshots on one replica's disk: the current one, perhaps the one before, and one in the making.

    Args:
        stored: the content of the storage.
        settings: sizes and times.
        send: queues an item for another process.
        read: see `ReadPiece`.

    Attributes:
        current: the snapshot that is offered; durable.
        making: the one that is being made of this replica's state, or None.
    """

    def __init__(self, *, stored: StoredGroup, settings: Settings, send: Send, read: ReadPiece) -> None:
        self.current = stored.snapshot
        self.making: SnapshotBuilder | None = None
        self._settings = settings
        self._send = send
        self._read = read
        self._patience_us = 1000 * settings.election_timeout_ms
        self._previous: StoredSnapshot | None = None  # Replaced, and still fetched by a process.
        self._asked_us: dict[int, dict[Id, int]] = {}  # When each process last asked for a snapshot, by slot.
        self._garbage: deque[Discarded] = deque(stored.leftovers)
        incoming = stored.incoming
        slots = [each.slot for each in stored.leftovers]
        slots += [each.slot for each in (self.current, incoming.snapshot if incoming else None) if each is not None]
        self._next_slot = max(slots, default=-1) + 1

    def reader(self, snapshot: StoredSnapshot) -> Callable[[int], bytes]:
        """Gives the pieces of `snapshot` by number."""
        return lambda number: self._read(snapshot.slot, number)

    # -- for others ------------------------------------------------------------------------------------------------

    def on_request(self, source: Id, body: bytes, now: int) -> None:
        """Answer a request for a piece; a client also ends its download by one, so that a new snapshot can be made.

        Raises:
            MalformedMessage: it is no such request.
        """
        if len(body) != _REQUEST.size:
            raise MalformedMessage("a request for a piece of a snapshot with a wrong length")
        found, number = _REQUEST.unpack(body)
        snapshot = next((each for each in (self.current, self._previous) if each and each.digest == found), None)
        if number == _END_NUMBER:
            if snapshot is not None:
                self._asked_us.get(snapshot.slot, {}).pop(source, None)
            return
        data = b""
        if snapshot is not None:
            if number >= snapshot.count:
                raise MalformedMessage(f"a request for piece {number} of a snapshot of {snapshot.count}")
            self._record_request(snapshot.slot, source, now)
            data = self._read(snapshot.slot, number)
        self._send(source, PIECE, encode_piece(found, number, data))

    def offer(self, message: Message) -> None:
        """Fill in a SNAPSHOT message of the rules: they know only its place."""
        current = self.current
        if current is None or current.index < message.index:
            raise InvariantViolated(f"the snapshot at {message.index} is not in storage")
        message.index, message.log_term = current.index, current.term
        message.hint, message.data = current.checksum, encode_offer(current)

    def inspect(self) -> SnapshotsView:
        """The state that no other call shows, for the simulator and the tests."""
        return SnapshotsView(
            previous=self._previous,
            held={
                "snapshots in the making": int(self.making is not None),
                "previous snapshots": int(self._previous is not None),
                "pieces to discard": len(self._garbage),
            },
        )

    def held_index(self, now: int) -> int | None:
        """The index of the oldest snapshot that is fetched: its receivers will need the entries after it."""
        kept = (each for each in (self.current, self._previous) if each is not None)
        return min((each.index for each in kept if self._is_fetched(each, now)), default=None)

    def _record_request(self, slot: int, source: Id, now: int) -> None:
        asked = self._asked_us.setdefault(slot, {})
        if source not in asked:  # Only then: a client that ended without a word must not stay for ever.
            for other in [id for id, at in asked.items() if now >= at + _KEPT_TIMEOUTS * self._patience_us]:
                del asked[other]
        asked[source] = now

    def _is_fetched(self, snapshot: StoredSnapshot, now: int) -> bool:
        return now < self._fetched_until(snapshot)

    def _fetched_until(self, snapshot: StoredSnapshot) -> int:
        """When the snapshot counts as fetched no more, µs: long after the last request, for a replica may restart."""
        asked = self._asked_us.get(snapshot.slot)
        return max(asked.values()) + _KEPT_TIMEOUTS * self._patience_us if asked else 0

    # -- making ---------------------------------------------------------------------------------------------------

    def may_make(self, now: int) -> bool:
        """Whether a snapshot of this replica's state may be begun: not if that deletes one that is fetched."""
        if self.making is not None:
            return False
        return self._previous is None or not self._is_fetched(self._previous, now)

    def make(self, index: int, term: int, checksum: int, stream: Iterator[bytes]) -> SnapshotBuilder:
        """Begin a snapshot whose content was captured already."""
        self.making = SnapshotBuilder(
            index, term, checksum, self.new_slot(), stream, self._settings.snapshot_piece_bytes
        )
        return self.making

    def abandon_making(self) -> None:
        """Delete the snapshot in the making: it was overtaken, or the state machine failed."""
        if self.making is not None:
            self.discard(self.making.slot, self.making.count)
            self.making = None

    def tick(self, now: int) -> None:
        """End a pause, and delete the previous snapshot once no process fetches it; `now` is in µs."""
        if self.making is not None and now >= self.making.paused_until:
            self.making.paused_until = 0
        if self._previous is not None and not self._is_fetched(self._previous, now):
            self.discard(self._previous.slot, self._previous.count)
            self._previous = None

    def deadline(self) -> int:
        """When `tick` is due: microseconds."""
        pause = 0 if self.making is None else self.making.paused_until
        return min(pause or NEVER, NEVER if self._previous is None else self._fetched_until(self._previous))

    # -- the store -------------------------------------------------------------------------------------------------

    def is_at_work(self) -> bool:
        """Whether `part` may have something."""
        making = self.making
        return bool(self._garbage or (making is not None and (making.ready or making.is_complete)))

    def part(self) -> SnapshotWrites:
        """The part of the next write."""
        part = SnapshotWrites()
        while self._garbage and len(part.discard) < 1:
            slot, low, high = self._garbage.popleft()
            middle = max(low, high - _DISCARDED_AT_ONCE)  # From the end on: see `RecordStorage._pieces_in`.
            part.discard.append(Discarded(slot, middle, high))
            if middle > low:
                self._garbage.appendleft(Discarded(slot, low, middle))
        if self.making is not None:
            part.pieces, self.making.ready = self.making.ready, []
            if self.making.is_complete:
                part.made, self.making = self.making.made(), None
        return part

    def adopt(self, snapshot: StoredSnapshot, now: int) -> None:
        """`snapshot` is the current one on the disk."""
        before, self.current = self.current, snapshot
        if before is None:
            return
        if self._is_fetched(before, now):
            before, self._previous = self._previous, before
        if before is not None:
            self.discard(before.slot, before.count)

    def discard(self, slot: int, count: int) -> None:
        """Have later writes delete the first `count` pieces in a slot."""
        self._asked_us.pop(slot, None)
        if count:
            self._garbage.append(Discarded(slot, 0, count))

    def new_slot(self) -> int:
        """A place for the pieces of another snapshot."""
        self._next_slot += 1
        return self._next_slot - 1
