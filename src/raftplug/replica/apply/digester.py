"""Takes digests of a state machine's state, which let replicas detect that they have diverged.

Equal results do not prove equal states.  So all replicas call the state machine's `digest` at the same indexes, and
compare the digests: through seals, or by a vote if the group has no seals yet.

Computing a digest may read the whole state, so optional digests are limited to a small share of the time.
"""

import logging
from collections.abc import Callable
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

import msgpack

from raftplug.base.ids import Name
from raftplug.core import _cy as cython
from raftplug.inspection.foreign import message_of, type_name

if not cython.compiled:
    from raftplug.replica.apply.results import Results

    if TYPE_CHECKING:
        from raftplug.machine.optional_hooks import AnyMachine

_logger = logging.getLogger("raftplug")
_VOTE_DIGEST_BYTES: Final = 16
_MACHINE_DIGEST_BYTES: Final = 64
_DIGEST_SHARE: Final = 30  # Optional digests may take at most 1 / _DIGEST_SHARE of the time.
_DIGEST_CREDIT_US: Final = 2_000_000  # That share is averaged over this period.


@cython.final
@cython.cclass
@cython.infer_types(True)
class Digester:
    """Asks a state machine for its digests, and keeps them until they are compared.  Used within state machine jobs.

    Args:
        group: the group's name, for log messages.
        machine: the state machine.
        interval: the number of entries between two digests that all replicas take; 0 turns digests off.
        clock: returns monotonic time, in µs.
        results: distinguishes a failure of this process from a failure of the state machine.

    Attributes:
        interval: becomes 0 if the state machine's `digest` fails.
        taken: (index, digest) for each state that all replicas compare.  The applier's owner removes the items.
        problem: why the state machine provides no digests, for `status`; None unless its `digest` has failed.
    """

    interval: int = cython.declare(cython.longlong, visibility="readonly")
    taken: list[tuple[int, Any]] = cython.declare(list, visibility="readonly")
    problem: str | None = cython.declare(object, visibility="readonly")
    _group: Name
    _machine: "AnyMachine"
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
        """Return the state machine's digest, or None if its `digest` method fails.

        `digest` changes no state, so after a failure the replica continues without digests, and does not call it again.
        """
        try:
            digest = self._machine.digest()
            if type(digest) is not bytes or len(digest) > _MACHINE_DIGEST_BYTES:
                raise ValueError(f"digest must return at most {_MACHINE_DIGEST_BYTES} bytes")
        except Exception as raised:
            if self._results.is_exhausted(raised):
                raise  # This process is out of memory or disk space; the state machine is not at fault.
            self.interval = 0
            self.problem = f"the state machine has no digest: {type_name(raised)}: {message_of(raised)}"
            _logger.error("group %s: %s", self._group, self.problem)
            return None
        return digest

    def add_for_seal(self, index: int, digest: bytes) -> None:
        """Store the digest of the state at `index` as a CRC-32, the form in which the leader writes it to the log."""
        self.taken.append((index, crc32(digest)))

    def add_for_vote(self, index: int, digest: bytes, sessions: Any) -> None:
        """Store the digest of the state at `index`, for a group whose replicas compare their states by majority vote.

        The stored hash also covers `sessions`, the session table as plain data.
        """
        state = msgpack.packb([digest, sessions])
        self.taken.append((index, blake2b(state, digest_size=_VOTE_DIGEST_BYTES).digest()))

    @cython.ccall
    def has_time(self, now: cython.longlong) -> cython.bint:
        """Return whether an optional digest may be taken now.  Such digests may use only a small share of the time."""
        return now >= self._next_optional_at

    @cython.ccall
    def charge(self, began: cython.longlong) -> None:
        """Account for an optional digest that started at `began`: delay the next one in proportion to its cost."""
        took_us: cython.longlong = self._clock() - began
        self._next_optional_at = max(self._next_optional_at, began - _DIGEST_CREDIT_US) + _DIGEST_SHARE * took_us
