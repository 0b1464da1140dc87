"""Takes digests of a state machine's state, by which replicas notice that they differ.

Equal results do not prove equal states.  So all replicas call the machine's `digest` at the same indexes, and compare:
through the leader's logged checksums (*seals*), or, in a group that has no seals yet, by a vote.

A digest may have to read the whole state.  Those that are merely useful therefore get a small share of the time.
"""

import logging
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Final
from zlib import crc32

import msgpack

from raftplug._base.ids import Name
from raftplug._util.foreign import text_of, type_name
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.replica.apply.results import Results

_logger = logging.getLogger("raftplug")
_VOTE_DIGEST_BYTES: Final = 16
_MACHINE_DIGEST_BYTES: Final = 64
_DIGEST_SHARE: Final = 30  # Optional digests take one part in so many of the time.
_DIGEST_CREDIT_US: Final = 2_000_000  # That share is averaged over this period.


@cython.final
@cython.cclass
@cython.infer_types(True)
class Digester:
    """Ask one state machine for its digests, and keep them until they are compared.  It runs in the machine's jobs.

    Args:
        group: the group's name, for messages to people.
        machine: the state machine.
        interval: the number of entries between two digests that all replicas take; 0 turns digests off.
        clock: monotonic time, µs.
        results: tells a fault of this process from one of the machine.

    Attributes:
        interval: becomes 0 if the machine fails to give a digest.
        taken: index and digest of each state that all replicas compare, until the owner takes them out.
        problem: says why the machine gives no digests, for `status`; None unless it has failed to.
    """

    interval: int = cython.declare(cython.longlong, visibility="readonly")
    taken: list[tuple[int, Any]] = cython.declare(list, visibility="readonly")
    problem: str | None = cython.declare(object, visibility="readonly")
    _group: Name
    _machine: Any
    _clock: Callable[[], int]
    _results: Results
    _next_optional_at: cython.longlong

    def __init__(self, group: Name, machine: Any, interval: int, clock: Callable[[], int], results: Results) -> None:
        self.interval = interval
        self.taken = []
        self.problem = None
        self._group = group
        self._machine = machine
        self._clock = clock
        self._results = results
        self._next_optional_at = 0

    @cython.ccall
    def ask_machine(self) -> Any:
        """Return the machine's digest, or None if it fails to give one.

        A digest changes nothing, so the replica goes on without digests then, and does not ask again.
        """
        try:
            digest = self._machine.digest()
            if type(digest) is not bytes or len(digest) > _MACHINE_DIGEST_BYTES:
                raise ValueError(f"digest must return at most {_MACHINE_DIGEST_BYTES} bytes")
        except Exception as raised:
            if self._results.is_exhausted(raised):
                raise  # This process lacks memory or disk space: the machine is not at fault.
            self.interval = 0
            self.problem = f"the state machine has no digest: {type_name(raised)}: {text_of(raised)}"
            _logger.error("group %s: %s", self._group, self.problem)
            return None
        return digest

    def add_for_seal(self, index: int, digest: bytes) -> None:
        """Keep a machine's digest in the form that a seal has."""
        self.taken.append((index, crc32(digest)))

    def add_for_vote(self, index: int, digest: bytes, sessions: Any) -> None:
        """Keep a hash of a machine's digest and of `sessions`, the plain data of the table of sessions."""
        state = msgpack.packb([digest, sessions])
        self.taken.append((index, blake2b(state, digest_size=_VOTE_DIGEST_BYTES).digest()))

    @cython.ccall
    def has_time(self, now: cython.longlong) -> cython.bint:
        """Return whether an optional digest is within the share of the time that they get."""
        return now >= self._next_optional_at

    @cython.ccall
    def charge(self, began: cython.longlong) -> None:
        """Count the time since `began` against that share, which puts off the next optional digest."""
        took_us: cython.longlong = self._clock() - began
        self._next_optional_at = max(self._next_optional_at, began - _DIGEST_CREDIT_US) + _DIGEST_SHARE * took_us
