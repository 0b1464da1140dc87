"""Snapshot transfer to a replica or a client: the messages, and the download logic.

**The follower pulls.**  Raft's SNAPSHOT message is only an *offer*: it has the index, size and digest, but no data.
A replica that needs the snapshot requests its pieces, several at a time (`snapshot_window_bytes`), requests lost pieces
again, and stores each piece immediately.  So the sender need not track any receiver's progress.  The replica hands the
snapshot to `Raft` only once all pieces are on its disk and their digest is correct.  Stored pieces survive a lost
frame, a leader change and a restart.
"""

from __future__ import annotations

from struct import Struct
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftplug.base.constants import NEVER
from raftplug.base.ids import Id
from raftplug.core import bulk_crc32
from raftplug.errors import MalformedMessage
from raftplug.storage.interface import Piece, StoredSnapshot
from raftplug.storage.snapshot_format import LARGEST_PIECE, checked
from raftplug.wire.window import Window

if TYPE_CHECKING:
    from raftplug.core import Message

_OFFER: Final = Struct("<QI32s")  # The snapshot's size, its number of pieces, and its digest.
_REQUEST: Final = Struct("<32sI")  # The snapshot's digest, and the piece's number.
_ANSWER: Final = Struct("<32sIBI")  # The same, `_HERE` or `_GONE`, and the checksum of the data, which follows.
END_NUMBER: Final = (1 << 32) - 1
"""Sent in place of a piece number to say that the download has ended."""
# Clients of every release look for this text.
NO_ROOM: Final = "there is no room for"
"""The start of the error message that refuses a snapshot because it does not fit on the node's disk."""
_HERE: Final = 1
_GONE: Final = 0
_MAX_BACKOFF: Final = 8  # The longest timeout, as a multiple of the initial timeout.


def encode_offer(snapshot: StoredSnapshot) -> bytes:
    """Return the data of a SNAPSHOT message."""
    return _OFFER.pack(snapshot.size, snapshot.count, snapshot.digest)


def decode_offer(message: Message) -> StoredSnapshot:
    """Return the snapshot that a SNAPSHOT message offers; it has no slot yet.

    Raises:
        MalformedMessage: the offer has a wrong length, or impossible numbers.
    """
    if len(message.data) != _OFFER.size:
        raise MalformedMessage(f"a snapshot offer with a wrong length: {len(message.data)} bytes, not {_OFFER.size}")
    size, count, digest = _OFFER.unpack(message.data)
    return checked(StoredSnapshot(message.index, message.log_term, message.hint, size, count, digest))


def fields_of(snapshot: StoredSnapshot) -> tuple[int, int, int, int, int, bytes]:
    """Return a snapshot's description as response fields: the arguments of `StoredSnapshot`, without the slot."""
    return snapshot.index, snapshot.term, snapshot.checksum, snapshot.size, snapshot.count, snapshot.digest


def from_fields(fields: Any) -> StoredSnapshot:
    """Rebuild a snapshot's description from the result of `fields_of`.  It has no slot.

    Raises:
        MalformedMessage: the fields do not describe a possible snapshot.
    """
    kinds = [type(field) for field in fields] if isinstance(fields, list) else []
    if kinds != [int, int, int, int, int, bytes]:
        raise MalformedMessage("a reply that describes no snapshot")
    return checked(StoredSnapshot(*fields))


def encode_request(snapshot: StoredSnapshot, number: int) -> bytes:
    """Return the body of a PIECE_REQUEST."""
    return _REQUEST.pack(snapshot.digest, number)


def encode_end(snapshot: StoredSnapshot) -> bytes:
    """Return the body of a PIECE_REQUEST that tells the source that this process has stopped fetching the snapshot."""
    return _REQUEST.pack(snapshot.digest, END_NUMBER)


def decode_request(body: bytes) -> tuple[bytes, int]:
    """Return the snapshot's digest and the piece's number in a PIECE_REQUEST.

    Raises:
        MalformedMessage: the body has the wrong length.
    """
    if len(body) != _REQUEST.size:
        text = "a request for a piece of a snapshot with a wrong length"
        raise MalformedMessage(f"{text}: {len(body)} bytes, not {_REQUEST.size}")
    return _REQUEST.unpack(body)


def decode_piece(body: bytes) -> tuple[bytes, int, bytes | None]:
    """Return the snapshot's digest, the number and the data in a PIECE.  The data is None if the snapshot is gone.

    Raises:
        MalformedMessage: the piece is truncated or corrupt.
    """
    if len(body) < _ANSWER.size:
        raise MalformedMessage("a truncated snapshot piece")
    digest, number, here, checksum = _ANSWER.unpack_from(body)
    data = body[_ANSWER.size :]
    has_valid_flag = here == (_HERE if data else _GONE)
    if not has_valid_flag or len(data) > LARGEST_PIECE or bulk_crc32(data, number) != checksum:
        raise MalformedMessage("a damaged snapshot piece")
    return digest, number, data if here else None


def encode_piece(digest: bytes, number: int, data: bytes) -> bytes:
    """Return the body of a PIECE: snapshot digest, piece number and data.  Empty data means the snapshot is gone."""
    return _ANSWER.pack(digest, number, _HERE if data else _GONE, bulk_crc32(data, number)) + data


class _Request(NamedTuple):
    """A request for a piece that has not arrived yet."""

    asked_us: int
    flight_bytes: int  # The bytes in flight when it was sent, including this piece; 0 for a retry.


class SnapshotDownload:
    """Decides which snapshot pieces to request, and which can be stored.  The caller does the sending and writing.

    Pieces are stored in order, so after a restart their count says where to resume.  Only as many pieces are requested
    as the link can carry (`Window`), since more would queue up ahead of heartbeats.  No request is retried while data
    keeps arriving, since a slow link would then carry that piece twice.

    Args:
        snapshot: the description of the snapshot, with its slot on this node's disk.
        source: the process that has the snapshot.
        have: the number of pieces that are already stored.
        window_bytes: the maximum number of bytes that may be requested but not yet stored.
        patience_us: how long the source may be silent before pieces are requested again.  The timeout doubles with
            each retry, up to eight times this value.
    """

    def __init__(self, snapshot: StoredSnapshot, source: Id, have: int, window_bytes: int, patience_us: int) -> None:
        self.snapshot = snapshot
        self.source = source
        self.have = have
        self.gone = False
        """Whether the source has deleted the snapshot."""
        self.heard_us: int | None = None
        """When data last arrived from the source, or else when the first request was sent to it."""
        self._window_pieces = max(1, window_bytes * snapshot.count // snapshot.size)
        self._piece_bytes = max(1, snapshot.size // snapshot.count)
        self._link = Window(window_bytes, patience_us)
        self._patience_us = patience_us
        self._longest_timeout_us = _MAX_BACKOFF * patience_us
        self._measured_us = patience_us  # The timeout that the round trips suggest.
        self._timeout_us = patience_us  # The same, doubled for each retry since the last piece.
        self._retry_at = NEVER
        self._asked: set[int] = set()  # The pieces that were requested from this source and are not stored yet.
        self._flying: dict[int, _Request] = {}  # The requests that have neither been answered nor timed out.
        self._arrived: dict[int, bytes] = {}  # The pieces that wait for `storable`.

    def is_complete(self) -> bool:
        """Return whether the download is complete, so that no more pieces need to be requested."""
        return self.have == self.snapshot.count

    def wanted(self, now: int) -> list[int]:
        """Return the piece numbers to request now.  Call this again at `deadline`, and after every `take`."""
        if self.gone:
            return []
        if self.heard_us is None:
            self.heard_us = now
        if now >= self.deadline():
            self._flying.clear()  # These requests count as lost, and are repeated below.
            self._timeout_us = min(2 * self._timeout_us, self._longest_timeout_us)
        if not self._flying:
            self._retry_at = now + self._timeout_us
        due = []
        for number in range(self.have, min(self.have + self._window_pieces, self.snapshot.count)):
            flight = (len(self._flying) + 1) * self._piece_bytes
            if self._flying and flight > self._link.size:  # One request is always allowed, however large a piece is.
                break
            if number not in self._arrived and number not in self._flying:
                is_retry = number in self._asked
                self._flying[number] = _Request(now, 0 if is_retry else flight)
                due.append(number)
        self._asked.update(due)
        return due

    def deadline(self) -> int:
        """Return the time, in µs, at which missing pieces should be requested again."""
        return NEVER if self.gone or not self._flying else self._retry_at

    def on_progress(self, source: Id, now: int) -> None:
        """Postpone the next retry: a piece, or a fragment of one, has arrived."""
        if source == self.source:
            self.heard_us = now
            self._retry_at = now + self._timeout_us

    def turn_to(self, source: Id) -> None:
        """Continue the download from another process that offers the same snapshot."""
        self.source = source
        self.gone = False
        self.heard_us = None
        self._timeout_us = self._patience_us
        self._asked.clear()
        self._flying.clear()

    def take(self, number: int, data: bytes | None, now: int) -> None:
        """Accept a received piece, or None if the snapshot is gone.  A piece that was not requested is ignored."""
        if number < self.have and data is not None:  # A duplicate: a retry came too early.
            self._measured_us = min(2 * self._measured_us, self._longest_timeout_us)
            self._timeout_us = self._measured_us
            self.on_progress(self.source, now)
        if number not in self._asked:
            return
        if data is None:
            self.gone = True
            return
        request = self._flying.pop(number, None)
        # Do not measure the round trip of a retry: the response may belong to either request.
        if request is not None and request.flight_bytes:
            round_trip_us = now - request.asked_us
            self._link.measure(request.flight_bytes, round_trip_us)
            self._measured_us = min(max(self._patience_us, 2 * round_trip_us), self._longest_timeout_us)
        self._timeout_us = self._measured_us
        self.on_progress(self.source, now)
        self._arrived.setdefault(number, data)

    def storable(self) -> list[Piece]:
        """Return the pieces to store now, in order; they count as stored from now on."""
        pieces = []
        while self.have in self._arrived:
            pieces.append(Piece(self.snapshot.slot, self.have, self._arrived.pop(self.have)))
            self._asked.discard(self.have)  # Not in the set if the piece arrived before `turn_to`.
            self.have += 1
        return pieces

    def is_silent(self, now: int, time_us: int) -> bool:
        """Return whether the source has deleted the snapshot, or has sent nothing for `time_us`."""
        return self.gone or (self.heard_us is not None and now - self.heard_us >= time_us)
