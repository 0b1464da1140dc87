"""Tells whether a group has any data, and whether it still commits writes.

When two conflicting clusters appear under one name, these facts decide which must stop (see `identity/rivalry.py`).
Only transitions (user writes) count, because even an unused cluster logs elections and membership changes.  Compaction
removes the evidence from the log, which is why the answers are tracked here, alongside the snapshots.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from typing import Final

from raftplug.base.constants import SESSION_TRANSITION, TRANSITION
from raftplug.errors import MalformedMessage, StorageError
from raftplug.replica.environment import Context
from raftplug.replica.snapshots.install import Installer
from raftplug.replica.snapshots.snapshots import Snapshots
from raftplug.storage.interface import StoredSnapshot
from raftplug.storage.snapshot_format import Reader

_TRANSITION_KINDS: Final = (TRANSITION, SESSION_TRANSITION)


class WriteActivity:
    """Looks for transitions in one replica's log and snapshot.  Event loop thread only."""

    def __init__(self, context: Context, store: Snapshots, installer: Installer) -> None:
        self._raft = context.raft
        self._store = store
        self._installer = installer
        self._empty_index = 0  # The snapshot at this index is known to cover no transitions.
        self._count = 0  # The last result of `count_writes`.
        self._scanned_index = self._raft.log.last_index  # `count_writes` has examined the log up to here.
        self._first_term = self._raft.term + 1  # Entries of earlier terms predate the last `count_writes` call.

    def count_writes(self) -> int:
        """Return a counter that increases if a new transition has been committed since the last call.

        The caller treats an increase as proof that the cluster served users in the meantime.  So a transition that is
        stored but not committed does not count, because it was never acknowledged.  Nor does a transition from before
        an outage, on which this replica is merely catching up.

        Only entries that are still in the log are examined, so `Compaction` calls this before it drops any.  Entries
        that a downloaded snapshot replaces are never examined, since that is also catching up.
        """
        raft = self._raft
        log = raft.log
        committed = range(max(self._scanned_index, log.base_index) + 1, min(raft.commit, log.last_index) + 1)
        # Skip the entries from terms that had already ended at the last call: this replica is only catching up on them.
        # Entries of the current term always count.
        first_new_term = min(self._first_term, raft.term)
        first_new = bisect_left(committed, first_new_term, key=log.term_at)
        new = committed[first_new:]
        # `find` returns the index of the first entry of a kind from `new.start` on, which may lie beyond `new`.
        if new and any(log.find(kind, new.start) in new for kind in _TRANSITION_KINDS):
            self._count += 1
        self._scanned_index = min(max(self._scanned_index, raft.commit), log.last_index)
        self._first_term = raft.term
        # Without a leader, the group is in an outage.  So once a later term has begun, skip this term's entries too.
        if raft.leader is None:
            self._first_term += 1
        return self._count

    def is_empty(self) -> bool:
        """Return whether the group is known never to have had a transition.  If in doubt, return False."""
        log = self._raft.log
        if self._raft.repairing or any(log.find(kind, log.base_index + 1) for kind in _TRANSITION_KINDS):
            return False
        if self._store.current is not None:
            self._check_snapshot(self._store.current)
        coming = self._installer.coming
        if coming is not None and coming.reader is not None:
            # Raft may already count a downloaded snapshot as its own, before `_store.current` is updated.
            self._check_snapshot(coming.snapshot)
        snapshot_index = self._raft.snapshot_index
        is_snapshot_empty = snapshot_index == self._empty_index  # Both are 0 while there is no snapshot.
        covers_dropped_entries = log.base_index <= snapshot_index
        return is_snapshot_empty and covers_dropped_entries

    def _check_snapshot(self, snapshot: StoredSnapshot) -> None:
        """If `snapshot` is Raft's current snapshot and its header says that it has no data, record it as empty."""
        if snapshot.index != self._raft.snapshot_index or snapshot.index == self._empty_index:
            return
        with contextlib.suppress(StorageError, MalformedMessage):
            if Reader(snapshot, self._store.reader(snapshot)).is_empty:
                self._empty_index = snapshot.index
