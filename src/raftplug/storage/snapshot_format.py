"""The snapshot encoding: how a snapshot's bytes are produced, read and verified.

A snapshot is one byte stream, stored and sent in *pieces* so that it need not fit into memory.  It consists of:

1. the *head*, as plain data: [format, kind, configuration], and further fields in later formats;
2. the session table, as plain data;
3. the state machine's state, according to the kind.  PLAIN is plain data (`create_snapshot`), and STREAM is bytes in
   the state machine's own format (`stream_snapshot`).  A WITNESS snapshot has no state and an empty session table, and
   is never offered to other nodes.

A snapshot uses the lowest format that can hold it, so that earlier releases can read it during an upgrade.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator
from itertools import tee
from struct import Struct
from typing import Any, Final

from raftplug import codec
from raftplug.base.constants import HIGHEST
from raftplug.core import Sessions
from raftplug.errors import MalformedMessage
from raftplug.inspection.foreign import type_name
from raftplug.storage.interface import CHECKED, Piece, StoredSnapshot
from raftplug.storage.interface import PLAIN as PLAIN
from raftplug.storage.interface import STREAM as STREAM
from raftplug.storage.interface import WITNESS as WITNESS

FORMAT: Final = 2
FORMAT_WITH_PROTOCOL: Final = 3
"""In this format, the session table has a sixth field, the `Protocol`."""
FORMAT_WITH_SEALS: Final = 4
"""In this format, the head has a fourth field, the outcome agreement state: see `Verifier.plain`.  An optional fifth
field, True, says that the snapshot covers no transition."""
LARGEST_PIECE: Final = 1 << 20
_DIGEST_BYTES: Final = 32
_PLACE: Final = Struct("<QQI")  # Index, term and checksum of the last entry that a snapshot covers.
_HEAD_FIELDS: Final = 3  # The number of fields that the head has in every format.
_SESSION_FIELDS: Final = 5  # The number of fields in the session table in `FORMAT`.
_MAX_PIECES: Final = 1 << 31
_END: Final = object()


def digest(index: int, term: int, checksum: int) -> Any:
    """Return a hasher for a snapshot's bytes.  It also covers the log position, so no two snapshots share a digest."""
    return hashlib.blake2b(
        _PLACE.pack(index, term, checksum), digest_size=_DIGEST_BYTES, person=b"raftplug snap", usedforsecurity=False
    )


def checked(snapshot: StoredSnapshot) -> StoredSnapshot:
    """Validate the numbers in a snapshot description received from another process, and return the description.

    Raises:
        MalformedMessage: a field is out of range, or the size does not fit the number of pieces.
    """
    if (
        not 0 < snapshot.index <= HIGHEST
        or not 0 <= snapshot.checksum < 1 << 32
        or len(snapshot.digest) != _DIGEST_BYTES
    ):
        raise MalformedMessage("a snapshot with an invalid index, checksum or digest")
    if not 0 < snapshot.count <= min(snapshot.size, _MAX_PIECES) or snapshot.size > snapshot.count * LARGEST_PIECE:
        raise MalformedMessage(f"a snapshot of {snapshot.size} bytes in {snapshot.count} pieces")
    return snapshot


def contents(
    configuration: list[Any],
    sessions: Any,
    kind: int,
    machine: Iterable[bytes],
    agreement: Any = None,
    is_empty: bool = False,
) -> Iterator[bytes]:
    """Yield the bytes of a snapshot, in parts of any size.

    Args:
        configuration, sessions, agreement: their values as of the snapshot's index, as plain data.
        kind, machine: the snapshot kind, and the state machine's bytes.  These are the parts of encoded plain data for
            PLAIN, bytes in the state machine's own format for STREAM, and nothing for WITNESS.
        is_empty: whether the group has never had a transition.  Formats without `agreement` cannot record this.
    """
    if agreement is not None:
        head = [FORMAT_WITH_SEALS, kind, configuration, agreement]
        if is_empty:
            head.append(True)
    else:
        has_protocol = len(sessions) > _SESSION_FIELDS
        head = [FORMAT_WITH_PROTOCOL if has_protocol else FORMAT, kind, configuration]
    yield codec.encode(head)
    yield from codec.encode_in_parts(sessions)
    yield from machine


class Reader:
    """Reads a snapshot from its pieces.

    Args:
        snapshot: the description of the snapshot.
        read: returns the piece with the given number.

    Attributes:
        configuration, sessions, agreement: their values as of the snapshot's index.
        kind: PLAIN, STREAM or WITNESS.
        is_empty: whether the snapshot is known to cover no transition.

    Raises:
        MalformedMessage: the data is not a snapshot that this release can read.
    """

    def __init__(self, snapshot: StoredSnapshot, read: Callable[[int], bytes]) -> None:
        self.snapshot = snapshot
        self._read = read
        self._decoder = codec.Decoder(_Bytes(self.pieces()), snapshot.size)
        head = self._decoder.next(codec.DEPTH)
        layout = head[0] if isinstance(head, list) and head and type(head[0]) is int else 0
        if layout > FORMAT_WITH_SEALS:
            raise MalformedMessage(f"snapshot layout {layout} is newer than this version reads: upgrade raftplug")
        has_agreement = layout == FORMAT_WITH_SEALS
        self.is_empty: bool = has_agreement and head[4:] == [True]
        fields = _HEAD_FIELDS + int(has_agreement) + int(self.is_empty)
        if layout < FORMAT or len(head) != fields or head[1] not in (PLAIN, STREAM, WITNESS):
            raise MalformedMessage("not a snapshot of this version: its head has an unknown format")
        self.kind: int = head[1]
        self.configuration: list[Any] = head[2]
        self.agreement = head[3] if has_agreement else None
        self.sessions = Sessions.restore(self._decoder.next())

    @property
    def author(self) -> str:
        """The label of the code that computed the snapshot's state; empty if that is unknown."""
        match self.agreement:
            case [_, _, str(label), *_]:
                return label
        return ""

    def pieces(self) -> Iterator[bytes]:
        """Return all bytes of the snapshot, piece by piece."""
        return (self._read(number) for number in range(self.snapshot.count))

    def data(self) -> Any:
        """Return the state machine's state from a PLAIN snapshot.  Call this only once."""
        return self._decoder.next()

    def stream(self) -> Iterator[bytes]:
        """Yield the state machine's bytes from a STREAM snapshot: everything that follows the session table."""
        skip = self._decoder.position()
        for piece in self.pieces():
            if skip < len(piece):
                yield piece[skip:]
            skip = max(0, skip - len(piece))


def stream_in(snapshot: StoredSnapshot, pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Like `Reader.stream`, but for pieces that can be iterated only once."""
    source, from_start = tee(pieces)
    reader = Reader(snapshot, lambda _: next(source))
    source = from_start  # The reader has decoded the head, and asks for all pieces again.
    yield from reader.stream()


def verify(snapshot: StoredSnapshot, pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Check pieces against a snapshot's size and digest.  Yields each piece, so the caller can work in between.

    Raises:
        MalformedMessage: after the last piece, if they do not match.
    """
    hasher = digest(snapshot.index, snapshot.term, snapshot.checksum)
    size = 0
    for piece in pieces:
        hasher.update(piece)
        size += len(piece)
        yield piece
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
        given = self._left[:count]
        self._left = self._left[count:]
        return given


class SnapshotBuilder:
    """Splits the bytes of a new snapshot into equal-sized pieces, and computes the snapshot's digest.

    A large snapshot is built in steps, so that the group can work in between.  `step` may run in the state machine's
    thread.  The event loop thread then passes the resulting pieces to `hand_over`, and writes them from `ready`.

    Args:
        index, term, checksum: identify the last entry that the snapshot covers.
        slot: the storage slot for the pieces.
        stream: the snapshot's bytes, in parts of any size.
        piece_bytes: the size of each piece.

    Attributes:
        taken: the number of bytes taken from `stream`.
        checks: the number of `CHECKED` parts in `stream` so far, which signal progress in verifying files.
        ready: the pieces for the next write.
        is_complete: whether no more pieces follow those in `ready`.
        paused_until: when the next step is due, in µs; 0 if it is due now.
        is_awaited: whether entries have had to wait for this snapshot, so that its steps should not pause.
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
        self._rest = memoryview(b"")  # The rest of the last part, which may be much larger than a piece.
        self._ended = False
        self.taken = 0
        self.checks = 0
        self.ready: list[Piece] = []
        self.is_complete = False
        self.paused_until = 0
        self.is_awaited = False

    def next(self) -> Piece | None:
        """Return the next piece, or None after the last one.  Exceptions from the state machine propagate."""
        piece = None
        while piece is None and not self._ended:
            piece = self._advance()
        return piece

    def step(self, is_over: Callable[[], bool]) -> Iterator[Piece]:
        """Yield pieces until `is_over()` returns true.

        It is checked after each part of the stream, so a state machine can allow a pause by yielding an empty part.
        """
        while not self._ended:
            piece = self._advance()
            if piece is not None:
                yield piece
            if is_over():
                return

    def hand_over(self, pieces: Iterable[Piece]) -> None:
        """Queue the pieces from a `step` for the next write.  Event loop thread only."""
        self.ready += pieces
        self.is_complete = self._ended

    def abandon(self) -> None:
        """Release the stream immediately, even during a step, since it may hold a file as large as the snapshot."""
        self._stream = iter(())

    def _advance(self) -> Piece | None:
        """Take at most one part from the stream.  Return a piece if one is now complete."""
        buffer = self._buffer
        if not self._rest:
            part = next(self._stream, _END)
            if part is _END:
                self._ended = True
            elif part is CHECKED:
                self.checks += 1
            elif not isinstance(part, bytes | bytearray | memoryview):
                raise TypeError(f"stream_snapshot must yield bytes, not {type_name(part)}")
            else:
                self._rest = memoryview(bytes(part))
        count = min(self._piece_bytes - len(buffer), len(self._rest))
        buffer += self._rest[:count]
        self._rest = self._rest[count:]
        self.taken += count
        least_bytes = 1 if self._ended else self._piece_bytes  # Only the last piece may be short.
        if len(buffer) < least_bytes:
            return None
        data = bytes(buffer)
        buffer.clear()
        self._hasher.update(data)
        self.count += 1
        return Piece(self.slot, self.count - 1, data)

    def made(self) -> StoredSnapshot:
        """Return the description of the finished snapshot.  Call it after the last piece."""
        return StoredSnapshot(*self._place, self.taken, self.count, self._hasher.digest(), self.slot)
