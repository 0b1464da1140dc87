"""A snapshot that a client fetches from one node."""

from __future__ import annotations

from raftplug._base.constants import NEVER
from raftplug._base.ids import Id
from raftplug._base.settings import Settings
from raftplug.core import Future
from raftplug.errors import MalformedMessage, RaftplugError, Unavailable
from raftplug.storage.interface import StoredSnapshot
from raftplug.storage.snapshot_transfer import SnapshotDownload, decode_piece, encode_end, encode_request


class Download:
    """The download of a snapshot.  Another thread reads it at its own speed.

    Bytes that were not read yet count in the window of requests, so a slow reader holds up this download only.
    Every method is called in the loop's thread.

    Args:
        source: the node that has the snapshot.
        snapshot: as the node described it.
        settings: the election timeout, after which a piece is asked for again, and `snapshot_window_bytes`.
    """

    def __init__(self, source: Id, snapshot: StoredSnapshot, settings: Settings) -> None:
        self.source = source
        self.is_over = False
        """Whether the reader is done, or the loop gave up."""
        self._fetch = SnapshotDownload(
            snapshot, source, 0, settings.snapshot_window_bytes, 1000 * settings.election_timeout_ms
        )
        self._reader: Future | None = None
        self._deadline = NEVER
        self._error: RaftplugError | None = None

    def read(self, future: Future, deadline: int) -> None:
        """Give `future` the next bytes as soon as there are some, or Unavailable at `deadline`, µs."""
        if self._error is not None:
            future.set_exception(self._error)
        else:
            self._reader, self._deadline = future, deadline

    def close(self) -> None:
        """The reader needs no more."""
        self.is_over = True

    def abandon(self, error: RaftplugError) -> None:
        """End with an error, also what is read later."""
        self.is_over, self._error = True, error
        reader, self._reader = self._reader, None
        if reader is not None:
            reader.set_exception(error)

    def step(self, now: int) -> list[bytes]:
        """Serve the reader.  Returns: the bodies of the requests that are due."""
        fetch = self._fetch
        if self._reader is not None:
            if data := b"".join(piece.data for piece in fetch.storable()):
                reader, self._reader = self._reader, None
                reader.set_result(data)
            elif now >= self._deadline or fetch.gone:
                what = "no longer has the snapshot" if fetch.gone else "did not send the whole snapshot in time"
                self.abandon(Unavailable(f"{self.source} {what}: try again"))
        if self.is_over:
            return [encode_end(fetch.snapshot)]  # So that the node need not keep it for us.
        return [encode_request(fetch.snapshot, number) for number in fetch.wanted(now)]

    def due(self) -> int:
        """When `step` is due, µs."""
        return min(self._fetch.deadline(), self._deadline if self._reader is not None else NEVER)

    def on_progress(self, source: Id, now: int) -> None:
        """A fragment of a piece has arrived."""
        self._fetch.on_progress(source, now)

    def take(self, source: Id, body: bytes, now: int) -> None:
        """Take the body of a PIECE; one that is damaged, or of another snapshot, is ignored."""
        try:
            digest, number, data = decode_piece(body)
        except MalformedMessage:
            return  # It is asked for again.
        if (source, digest) == (self.source, self._fetch.snapshot.digest):
            self._fetch.take(number, data, now)
