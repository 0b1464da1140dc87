"""Tests that `MachineSnapshots.restore` fails if a streamed snapshot cannot be read to its end."""

from contextlib import suppress

import pytest

from raftplug import codec
from raftplug.core import Sessions
from raftplug.errors import Corrupt, MachineFailed
from raftplug.machine.state_machine import StateMachine, abilities
from raftplug.replica.apply.machine_snapshots import MachineSnapshots
from raftplug.storage.interface import STREAM, StoredSnapshot
from raftplug.storage.snapshot_format import FORMAT, Reader


class Streaming(StateMachine):
    state = b""

    def apply_transition(self, transition):
        self.state += transition

    def stream_snapshot(self, index, term):
        return iter([self.state])

    def load_snapshot(self, index, term, pieces):
        for piece in pieces:
            self.state += piece


class Swallowing(Streaming):
    def load_snapshot(self, index, term, pieces):
        with suppress(Exception):
            super().load_snapshot(index, term, pieces)


class Translating(Streaming):
    def load_snapshot(self, index, term, pieces):
        try:
            super().load_snapshot(index, term, pieces)
        except Exception as error:
            raise ValueError("the import has failed") from error


def restore(machine, last_piece):
    """Load a snapshot whose last piece is these bytes, or raises this exception when it is read."""
    pieces = [codec.encode([FORMAT, STREAM, []]) + codec.encode(Sessions().snapshot()), b"first ", last_piece]

    def read(number):
        if isinstance(pieces[number], Exception):
            raise pieces[number]
        return pieces[number]

    stored = StoredSnapshot(index=7, term=1, checksum=0, size=1000, count=len(pieces), digest=b"")
    snapshots = MachineSnapshots("main", machine, abilities(machine))
    snapshots.restore(Reader(stored, read))


@pytest.mark.parametrize("kind", [Streaming, Swallowing, Translating])
def test_corrupt_piece_raises_even_if_load_snapshot_swallows_or_wraps_the_error(kind):
    error = Corrupt("a wrong checksum")
    with pytest.raises(Corrupt) as raised:
        restore(kind(), error)
    assert raised.value is error


@pytest.mark.parametrize("kind", [Streaming, Swallowing])
def test_other_error_while_reading_a_snapshot_piece_raises_machine_failed(kind):
    with pytest.raises(MachineFailed, match="MemoryError"):
        restore(kind(), MemoryError())


def test_intact_streamed_snapshot_is_loaded_completely():
    machine = Swallowing()
    restore(machine, b"last")
    assert machine.state == b"first last"
