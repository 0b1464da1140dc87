"""Creates a new cluster from one data directory after a quorum is permanently lost.  Runs offline, and can lose writes.

Each group's log gets a configuration whose only voter is this node, in a new term.  The node then elects itself,
commits its whole log, and accepts new members.  Entries that only the lost nodes stored are lost; entries that this
node stored and that were never acknowledged are committed.  The configuration is preceded by a new epoch, which keeps
fencing tokens above any that the lost entries may have issued.

The cluster gets a new id, so that frames from the lost nodes are refused if they run again.  It also records that it
*replaces* the old cluster, whose nodes then stop (see `identity.rivalry`), unless the old cluster removed this node.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from raftplug import core
from raftplug.base.constants import CONFIGURATION, HIGHEST, TICK
from raftplug.base.ids import NO_CLUSTER, Id, cluster_id_of
from raftplug.base.protocol import FENCE, new_epoch
from raftplug.errors import Corrupt, InvalidArgument, MalformedMessage
from raftplug.identity.lineage import restored_mark
from raftplug.node.registry.stored_members import last_members
from raftplug.replica.apply.replay import tie_to_log
from raftplug.storage import snapshot_format
from raftplug.storage.disk import DirectoryStorage, is_new
from raftplug.storage.filesystem import path_of
from raftplug.storage.interface import Identity, StoredGroup, Write
from raftplug.storage.outcomes import Outcomes
from raftplug.storage.records import RecordStorage
from raftplug.wire.description import GroupEntry, description_of

_TERMS_AHEAD = 1 << 20
"""How far the new term is ahead of the last known one.  The lost nodes may have used terms that this node never saw.
If it reused such a term, its new entry could match one of theirs in a delayed frame (Ongaro 2014 §3.5)."""

_REPLACED_BYTES = 512
"""The space for replaced clusters in a discovery record: enough for the ids and timestamp marks of 16 recoveries."""
_HIGHEST_REAL_TERM = 1 << 62
"""Elections never reach a term above this, so a higher term must have come from a forged frame."""


@dataclass(frozen=True, slots=True)
class Scope:
    """What a recovery of one data directory covers.

    Attributes:
        groups: the groups that are recovered.
        left_out: the cluster's other groups, as far as the data directory knows them.
        was_removed: whether the node is a member of no group, so that its cluster may have continued without it.
    """

    groups: list[str]
    left_out: list[str]
    was_removed: bool


def survey(data_dir: str | os.PathLike[str], id: Id) -> Scope:
    """Dry run of `recover`: return which groups it would recover and leave out.  Raises the same errors."""
    with _open(data_dir, id) as storage:
        return _scope(storage)


def recover(
    data_dir: str | os.PathLike[str], id: Id, announce: Callable[[Scope], None] = lambda _: None
) -> list[dict[str, Any]]:
    """Make the node of a data directory the only voter of each of its groups.

    Args:
        data_dir: the data directory; its node must not be running.
        id: the node's id.
        announce: called with the recovery's `Scope`, before anything changes.

    Returns: a dict for each group.  "group" is its name, and "last" its last index.  "acknowledged" is the last index
        that this node had acknowledged, which is higher if disk corruption destroyed entries.  "term" and
        "voters_before" are the values before the recovery.

    Raises:
        WrongDirectory, DirectoryInUse, Corrupt, StorageFailed: nothing was changed.
        InvalidArgument: the directory holds no node's data, or belongs to a witness.  Nothing was changed.
    """
    with _open(data_dir, id) as storage:
        outcomes = storage.outcomes()
        scope = _scope(storage)
        announce(scope)
        writes = []
        reports = []
        for group in scope.groups:
            stored = _load(storage, group)
            write, report = sole_voter(storage, group, storage.identity.node, time.time_ns() // 1000)
            tie_to_log(outcomes.of(group), stored.log(core), repairs_to=0)
            writes.append(write)
            reports.append(report)
        commit(storage, writes, replaces=not scope.was_removed, wall_ms=time.time_ns() // 10**6)
        _tie_outcomes(storage, outcomes, reports)
        return reports


def _open(data_dir: str | os.PathLike[str], id: Id) -> contextlib.closing[DirectoryStorage]:
    if is_new(path_of(data_dir)):
        raise InvalidArgument(f"there is nothing to recover in {path_of(data_dir)}: it holds no node's data")
    return contextlib.closing(DirectoryStorage(data_dir, id, begin=False))


def _scope(storage: RecordStorage) -> Scope:
    """Choose the groups to recover.

    A group that has no entries here, or from which this node was removed, has its data elsewhere.  Recovering it here
    would make an empty or stale state authoritative, so that is done only if the directory has no better groups.
    """
    used = [group for group in storage.groups() if storage.has_entries(group)]
    known = dict.fromkeys(used, GroupEntry(is_founded=True))  # All groups of the cluster that the logs mention.
    moved_away = set()
    for group in used:
        stored = _load(storage, group)
        with contextlib.suppress(MalformedMessage):  # `sole_voter` reports a malformed log later.
            configuration, _ = last_members(storage, group, stored, stored.log(core))
            if storage.identity.node not in configuration.members():
                moved_away.add(group)
            for name, entry in description_of(configuration).groups.items():
                known[name] = entry.merged(known.get(name, entry))
    current = [group for group in used if group not in moved_away]
    groups = current or used or storage.groups()
    live = {name for name, entry in known.items() if entry.is_founded and not entry.is_removed}
    was_removed = bool(moved_away) and live.intersection(used) <= moved_away
    return Scope(groups, sorted(live.difference(groups)), was_removed)


def _tie_outcomes(storage: RecordStorage, outcomes: Outcomes, reports: Sequence[dict[str, Any]]) -> None:
    """Update the log checksums in the outcome record, since the recovery may have changed them by lowering terms.

    The outcome record is the file with a checksum of each applied entry's outcome.  A replay after a restart is
    verified against that file, but only if the file's log checksum matches the log.
    """
    for report in reports:
        record = outcomes.of(report["group"])
        log = _load(storage, report["group"]).log(core)
        record.chain = max(0, log.checksum_at(record.last))  # `checksum_at` is negative for a missing entry.
    with contextlib.suppress(OSError):  # Harmless: a record that does not match the log is dropped at startup.
        outcomes.store(storage.identity.nonce)


def commit(storage: RecordStorage, writes: Sequence[Write], replaces: bool = True, wall_ms: int = 0) -> None:
    """Write the recovered groups (`writes`, from `sole_voter`) and the new cluster id to disk, in one transaction.

    If `replaces` is true, also record that the new cluster replaces the old one.  The old cluster's nodes then shut
    down, and its clients switch over.  They do not if the old cluster has kept working after `wall_ms`, the wall-clock
    time of the recovery.

    Raises:
        StorageFailed, DiskFull: the storage failed.
    """
    identity = storage.identity
    replaced = identity.replaced
    if replaces:
        old_id = _old_cluster_id(storage)
        replaced += old_id
        if old_id and wall_ms:
            replaced += restored_mark(old_id, wall_ms)
    storage.set_cluster_id(recovered_id(identity), replaced[-_REPLACED_BYTES:])
    storage.commit(writes, storage.heard)


def _old_cluster_id(storage: RecordStorage) -> bytes:
    """Return the cluster's id from before the recovery."""
    cluster_id = storage.identity.cluster_id
    if cluster_id != NO_CLUSTER:
        return cluster_id
    # A node that stopped soon after the bootstrap may have the id in its logs only.
    for group in storage.groups():
        stored = _load(storage, group)
        configuration, _ = last_members(storage, group, stored, stored.log(core))
        cluster_id = configuration.cluster_id or cluster_id
    return cluster_id


def recovered_id(identity: Identity) -> bytes:
    """Return the new cluster id.  It depends on the data directory and its boot counter, so it differs each time."""
    return cluster_id_of(
        identity.cluster_id, {identity.node: identity.directory_id + identity.boot.to_bytes(8, "little")}
    )


def sole_voter(storage: RecordStorage, group: str, id: Id, wall_us: int = 0) -> tuple[Write, dict[str, Any]]:
    """Return the storage write that makes node `id` the only voter of a group, and the group's report for `recover`.

    The write also logs a new epoch.  The epoch is based on the wall-clock time `wall_us`.

    A corrupt log is truncated before the corruption.  A forged frame may have raised the term so high that no room is
    left for more elections.  In that case the terms are lowered (see `_with_low_terms`).

    Raises:
        Corrupt: the data directory has other corruption.
        InvalidArgument: the node is a witness.
    """
    stored = _load(storage, group)
    try:
        log = stored.log(core)
    except MalformedMessage as error:
        raise Corrupt(f"group {group!r}: the stored log: {error}") from None
    before, kind = last_members(storage, group, stored, log)
    if id in before.witnesses or kind == snapshot_format.WITNESS:
        raise InvalidArgument(f"{id} is a witness of group {group!r}: it has no state; take another node's directory")
    term = max(stored.term, log.last_term)
    last = log.last_index
    acknowledged = last if stored.repair is None else max(last, stored.repair.bound)
    voters = list(before.voters)
    report = {"group": group, "last": last, "acknowledged": acknowledged, "term": term, "voters_before": voters}
    identity = storage.identity
    alone = core.Configuration(
        [id],
        directory_ids={id: identity.directory_id},
        cluster_id=recovered_id(identity),
        departed=before.departed,
        description=_without_backup(before),
    ).encode()
    epoch = new_epoch(wall_us, restoring=False).encode()
    if term > HIGHEST - _HIGHEST_REAL_TERM:  # Too few terms are left for a lifetime of elections.
        return _with_low_terms(group, stored, log, epoch, alone), report
    new_term = term + _TERMS_AHEAD
    _append_recovery(log, new_term, epoch, alone)
    block = log.slice(last + 1, log.last_index + 1)
    return Write(group, new_term, None, first=last + 1, block=block), report


def _without_backup(configuration: core.Configuration) -> bytes:
    """Return the group's encoded metadata without the index of its last backup.

    That backup was of the old cluster, so the new cluster's log archive does not continue from it.
    """
    description = description_of(configuration)
    return description._replace(backup_index=0).encode() if description.backup_index else configuration.description


def _append_recovery(log: Any, term: int, epoch: bytes, alone: bytes) -> None:
    """Append a recovery's entries: the new `epoch` (fencing token offset) and the one-voter configuration `alone`."""
    # The fence is an entry that older releases refuse.  It stops them before they could misread the epoch entry.
    log.append(term, CONFIGURATION, FENCE)
    log.append(term, TICK, epoch)
    log.append(term, CONFIGURATION, alone)


def _load(storage: RecordStorage, group: str) -> StoredGroup:
    stored = storage.load(group, repair=True)
    if stored is None:
        raise Corrupt(f"group {group!r} is listed in the data directory, but its data is missing")
    return stored


def _with_low_terms(group: str, stored: StoredGroup, log: Any, epoch: bytes, alone: bytes) -> Write:
    """Return a write that replaces the whole log with a copy that has realistic terms, plus the recovery's entries.

    A forged frame can raise the term far beyond what elections could reach.  Each such term is lowered to the highest
    real one, so the terms still never decrease.  `epoch` and `alone` are the payloads for `_append_recovery`.
    """
    entries = log.entries(log.base_index + 1, log.last_index + 1)
    terms = [log.base_term, *(term for _, term, _ in entries)]
    highest = max([1, *(term for term in terms if term <= _HIGHEST_REAL_TERM)])
    new_term = highest + _TERMS_AHEAD
    lowered = core.Log(log.base_index, min(log.base_term, highest), log.checksum_at(log.base_index))
    for kind, term, payload in entries:
        lowered.append(min(term, highest), kind, payload)
    _append_recovery(lowered, new_term, epoch, alone)
    first = log.base_index + 1
    snapshot = stored.snapshot
    # The snapshot stores the term and checksum of its last entry, and both may have changed.
    if snapshot is not None:
        first = snapshot.index + 1
        snapshot = replace(snapshot, term=min(snapshot.term, highest), checksum=lowered.checksum_at(snapshot.index))
    return Write(
        group,
        new_term,
        None,
        first=first,
        block=lowered.slice(first, lowered.last_index + 1),
        snapshot=snapshot,
        snapshot_resets_log=snapshot is not None,
        resets_term=True,
    )
