"""Captures a state machine's state for a snapshot, and restores the state from a snapshot.

A state machine can store its state in several ways, and this module hides the differences:

* *Plain*: `create_snapshot` and `set_snapshot` pass the whole state as plain data.
* *Streamed*: `stream_snapshot` and `load_snapshot` pass bytes in pieces, so the state need not fit in memory twice.
* A state machine may also store a snapshot itself, and return it from `get_snapshot` at startup.
* A state machine with its own disk storage records the index of the last entry that it applied: see `applied_index`
  and `set_applied_index`.

These operations are rare, so unlike `Applier`, its only user, this module is not compiled.
"""

from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from raftplug import codec
from raftplug.base.constants import HIGHEST
from raftplug.base.ids import Name
from raftplug.errors import MachineFailed, MalformedMessage, RaftplugError, WrongDirectory
from raftplug.inspection.foreign import short_or_type, type_name
from raftplug.machine.state_machine import Abilities, Snapshot
from raftplug.replica.apply.guard import SNAPSHOT_ADVICE, MachineGuard
from raftplug.storage.interface import CHECKED, PLAIN, STREAM

if TYPE_CHECKING:
    from raftplug.machine.optional_hooks import AnyMachine
    from raftplug.storage.snapshot_format import Reader


class OwnSnapshot(NamedTuple):
    """A snapshot stored by the state machine itself: the index and term of its last entry, and its encoded data."""

    last_index: int
    last_term: int
    data: bytes


class MachineSnapshots:
    """Calls one state machine's snapshot methods and validates what they return.  Runs in state machine jobs.

    Attributes:
        guard: converts the state machine's exceptions into errors that stop the replica.
    """

    def __init__(self, group: Name, machine: "AnyMachine", abilities: Abilities) -> None:
        self.guard = MachineGuard(group, machine)
        self._group = group
        self._machine = machine
        self._abilities = abilities

    def capture(self, index: int, term: int) -> tuple[int, Iterator[bytes]]:
        """Capture the current state, and return its format (STREAM or PLAIN) and a lazy iterator over its bytes.

        Raises:
            Exception: whatever the state machine raises.
        """
        kind, parts = self._capture_unchecked(index, term)
        # Verify the state machine's files first: corrupt state must never replace a good snapshot.  The verification
        # yields only empty chunks, of which `CHECKED` signals progress.  `Replicated` classes (`tracks`) skip this
        # step, because their adapter checks each row as it copies it.
        if self._abilities.verifies_files and not self._abilities.tracks:
            pauses = (CHECKED if size else b"" for size in self._machine.verify_state_files())
            parts = chain(pauses, parts)
        return kind, parts

    def _capture_unchecked(self, index: int, term: int) -> tuple[int, Iterator[bytes]]:
        if self._abilities.streams:
            stream = self._machine.stream_snapshot(index, term)
            if stream is not None:
                return STREAM, iter(stream)
        snapshot = self._machine.create_snapshot(index, term)
        if (snapshot.last_included_index, snapshot.last_included_term) != (index, term):
            raise ValueError("create_snapshot must keep the index and the term that it was given")
        return PLAIN, codec.encode_in_parts(snapshot.data)

    def restore(self, reader: "Reader") -> None:
        """Replace the state machine's state with the contents of a snapshot.

        Raises:
            MachineFailed: the state machine raised, or does not support this snapshot format.
            MalformedMessage: the snapshot is corrupt.
        """
        index = reader.snapshot.index
        description = f"the snapshot at {index}"
        if reader.author:
            description += f", made by {reader.author}"
        if reader.kind == STREAM:
            self._restore_stream(reader, description)
        elif self._abilities.takes_plain:
            snapshot = Snapshot(index, reader.snapshot.term, reader.data())
            with self.guard.calling("set_snapshot", description):
                self._machine.set_snapshot(snapshot)
        else:
            name = type_name(self._machine)
            text = f"{name} has no set_snapshot, and the snapshot at {index} needs it: {SNAPSHOT_ADVICE}"
            raise self.guard.error(text)

    def _restore_stream(self, reader: "Reader", description: str) -> None:
        """Pass a streamed snapshot to `load_snapshot`, reading the pieces from disk on demand."""
        if not self._abilities.streams:
            raise MalformedMessage("a streamed snapshot, but the state machine has no load_snapshot")
        read_errors: list[Exception] = []
        try:
            with self.guard.calling("load_snapshot", description):
                pieces = _noting_errors(reader.stream(), read_errors)
                self._machine.load_snapshot(reader.snapshot.index, reader.snapshot.term, pieces)
                if read_errors:  # The state machine swallowed the read error, so its state is incomplete.
                    raise read_errors[0]
        except MachineFailed:
            if read_errors and isinstance(read_errors[0], RaftplugError):
                raise read_errors[0] from None  # Corrupt input is not the state machine's fault.
            raise

    def restore_own(self) -> OwnSnapshot | None:
        """Restore and return the snapshot that the state machine stores itself, or return None if it has none.

        Raises:
            MachineFailed: the state machine raised, or returned an invalid snapshot.
        """
        if not (self._abilities.initial_snapshot and self._abilities.takes_plain):
            return None
        with self.guard.calling("get_snapshot"):
            own = self._machine.get_snapshot()
            if own is None:
                return None
            index = own.last_included_index
            term = own.last_included_term
            is_index = type(index) is int and 0 < index <= HIGHEST
            is_term = type(term) is int and 0 <= term <= HIGHEST
            if not (is_index and is_term):
                found = f"index {short_or_type(index)} and term {short_or_type(term)}"
                raise ValueError(f"{found} do not identify a snapshot")
            data = codec.encode(own.data, codec.SNAPSHOT_DEPTH)
        with self.guard.calling("set_snapshot"):
            self._machine.set_snapshot(own)
        return OwnSnapshot(index, term, data)

    def read_applied_index(self, last: int) -> int:
        """Return the index of the last entry applied by a state machine that has its own disk storage.

        Args:
            last: the index of the last log entry.

        Raises:
            WrongDirectory: the state machine is ahead of the log, so it would ignore new entries up to its index.
            MachineFailed: the state machine did not return a valid index.
        """
        name = type_name(self._machine)
        with self.guard.calling("applied_index"):
            found = self._machine.applied_index()
        if type(found) is not int or found < 0:
            raise self.guard.error(f"applied_index of {name} returned {short_or_type(found)}, which is not an index")
        if found > last:
            raise WrongDirectory(
                f"group {self._group}: {name} has applied entry {found} already, and the log here ends at {last}: the "
                "data directory is older than the machine's own storage, or one of them is another node's; start "
                "with a pair that belongs together"
            )
        return found


def _noting_errors(pieces: Iterator[bytes], errors: list[Exception]) -> Iterator[bytes]:
    """Yield the pieces, and record any read error in `errors`, since the state machine may swallow or replace it."""
    try:
        yield from pieces
    except Exception as error:
        errors.append(error)
        raise
