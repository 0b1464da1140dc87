"""Logs the aborts that a leader's `Replicated` class has found, and reads those of other leaders.

See `machine/aborts.py`.  An abort precedes the seal of its entry in the log, so whoever executes a sealed entry knows
its aborts.  An unsealed state is valid only while it includes exactly the aborts that are in the log.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from raftplug.base.constants import LEADER, NOOP
from raftplug.machine.aborts import Abort, Aborts, aborts_in, encode_aborts

if TYPE_CHECKING:
    from raftplug.core import Raft

_PER_ENTRY: Final = 64  # Each names a key, so this bounds the size of an entry.


class AbortLog:
    """Keeps a state machine's `Aborts` in step with the log.  Event loop thread only, and not during a job."""

    def __init__(self, raft: Raft, aborts: Aborts) -> None:
        self._raft = raft
        self._aborts = aborts
        # The index and term of each uncommitted entry that this replica has logged.  Index 0: it could not log one.
        self._pending: list[tuple[int, int]] = []

    def append_found(self, term: int) -> None:
        """Log the aborts that the last job has found, if this replica still leads in `term`.

        After an election, another leader may have sealed their entries, or overwritten them.
        """
        raft = self._raft
        found, self._aborts.found = self._aborts.found, []
        self._aborts.learn(found)
        may_append = raft.role == LEADER and raft.term == term and raft.transferee is None
        for start in range(0, len(found), _PER_ENTRY):
            index = raft.propose(NOOP, encode_aborts(found[start : start + _PER_ENTRY])) if may_append else 0
            self._pending.append((index, raft.term))

    def read(self, first: int, last: int) -> None:
        """Tell the state machine of the aborts that are logged from index `first` to `last`."""
        known = self._aborts.known
        for entry in [entry for entry in known if entry <= self._raft.log.base_index]:
            del known[entry]
        self._aborts.learn(self._between(first, last))

    def rewind(self) -> None:
        """Forget the aborts that are not committed, because the state that included them is gone."""
        self._pending.clear()
        self._aborts.known.clear()
        self._aborts.found.clear()
        self.read(self._raft.log.base_index + 1, self._raft.commit)

    def has_lost_own(self) -> bool:
        """Return whether the state includes an abort that is not in the log.  May be called during a job."""
        log = self._raft.log
        self._pending = [(index, term) for index, term in self._pending if not self._is_committed(index, term)]
        return any(not index or log.term_at(index) != term for index, term in self._pending)

    def _is_committed(self, index: int, term: int) -> bool:
        log = self._raft.log
        return 0 < index <= self._raft.commit and (index <= log.base_index or log.term_at(index) == term)

    def unread(self, first: int) -> Iterator[int]:
        """Yield the entries with committed aborts, from index `first` on, that the state machine does not know."""
        known = self._aborts.known
        return (entry for entry, work, _ in self._between(first, self._raft.commit) if work not in known.get(entry, ()))

    def _between(self, first: int, last: int) -> Iterator[Abort]:
        log = self._raft.log
        index = log.find(NOOP, first)
        while 0 < index <= last:
            yield from aborts_in(log.payload_at(index))
            index = log.find(NOOP, index + 1)
