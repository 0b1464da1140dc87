"""Finds the archived entries that lead from one group's backup to a restore point, before any of them is executed.

This first pass reports gaps and corrupt files before the slow work begins.  It also collects facts that the log records
only after the entry they concern: that the entry was skipped, and its seal.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from itertools import islice
from typing import IO

import msgpack

from raftplug import core
from raftplug.base.constants import CONFIGURATION, NOOP, SEAL, SESSION_TRANSITION, TRANSITION
from raftplug.base.protocol import FENCES
from raftplug.errors import InvalidArgument, MalformedMessage
from raftplug.machine.aborts import Abort, aborts_in
from raftplug.offline.points import Point, microseconds, shown_time
from raftplug.replica.agreement.entries import Act, Seal
from raftplug.replica.skips import SKIP, cause_in, decision_in
from raftplug.storage.archive.files import folder_name
from raftplug.storage.archive.reader import ArchivedEntry, ArchiveError, ArchiveReader
from raftplug.storage.backup_format import Backup, Progress
from raftplug.storage.interface import StoredSnapshot

_PROGRESS_ENTRIES = 4_096
_LOOKAHEAD_ENTRIES = 10_000  # How far to search beyond the needed entries for a clock that was set back.


class Span:
    """The entries of one group between a backup and a restore point.  The attributes are valid after `survey`.

    Args:
        cluster: the id of the backup's cluster; empty if it is unknown.
        seals_path: a scratch file for the SEAL entries, of which there may be too many to keep in memory.

    Attributes:
        target: the index of the last entry that the restored state includes.
        time_us: when the target entry was logged or, if it is the backup's own last entry, when the backup was made.
        configuration: the membership at the target entry, as plain data.
        is_cut: whether the archive has an entry beyond the restore point.
        next_us: if the point is a time, when the first excluded entry was logged; None if there is no such entry.
        excluded_early: if the point is a time, an excluded transition that is dated before it; 0 if none was found.
        waived: the index of the last WAIVE entry (which gives up earlier seals) that affects the span; 0 if none.
        authors: for each code that has decided entries in the span, by code id, the last index that it sealed.
    """

    def __init__(self, archive: ArchiveReader, backup: Backup, cluster: bytes, seals_path: str) -> None:
        self.backup = backup
        self.target = backup.snapshot.index
        self.time_us = 1000 * backup.made_at_ms
        self.configuration = backup.reader().configuration
        self.is_cut = False
        self.next_us: int | None = None
        self.excluded_early = 0
        self.waived = 0
        self.authors: dict[bytes, int] = {}
        self._archive = archive
        self.cluster = cluster
        self._seals_path = seals_path
        self._verdicts: dict[int, tuple[bytes, str]] = {}
        self.aborts: list[Abort] = []
        self._changed = 0  # The last entry up to the target that needs a seal.
        self._sealed = 0

    def _refuse_other_archive(self) -> None:
        cluster, group = self.cluster, self.backup.group
        found = self._archive.clusters()
        if not found:
            raise ArchiveError("the archive is empty: name the nodes' archive_dir, or restore without --archive")
        if not cluster:
            raise ArchiveError(
                f"the archive may be from another cluster: {self.backup.path} has no cluster id, and no single cluster "
                f"here has its entry {self.target} of group {group!r}; name the folder of the backup's own cluster, "
                "or use a newer backup if that entry was pruned"
            )
        if cluster not in found:
            raise ArchiveError(
                f"the archive is from another cluster ({', '.join(each.hex() for each in found)}) than "
                f"{self.backup.path} ({cluster.hex()}): a restore or a recovery begins a new cluster, so "
                "use a backup and an archive from the same cluster"
            )
        if group not in self._archive.groups(cluster):
            raise ArchiveError(
                f"the archive lacks group {group!r}: add another node's archive; to restore that group as it is in "
                f"the backup, create the empty folder {cluster.hex()}/{folder_name(group)} in the archive"
            )

    def entries(self, after: StoredSnapshot) -> Iterator[ArchivedEntry]:
        """Yield the entries that follow a snapshot, including those beyond the target."""
        return self._archive.entries(self.cluster, self.backup.group, after.index, after.checksum)

    def seal_entries(self) -> Iterator[tuple[int, bytes]]:
        """Yield the index and payload of each SEAL entry, up to the one that covers the target."""
        with open(self._seals_path, "rb") as file:
            yield from msgpack.Unpacker(file, use_list=False)

    def skipped(self) -> dict[int, str]:
        """Return the entries that the group has agreed not to execute, each with its cause (see `cause_in`)."""
        return {index: cause for index, (verdict, cause) in self._verdicts.items() if verdict == SKIP}

    def survey(self, before: Point | None, progress: Progress) -> None:
        """Read the archive up to the point `before`, and further until a seal covers the entries before that point.

        Raises:
            InvalidArgument: the point is before the backup, or is a time that cannot be mapped to an entry because the
                archive lacks exact times.
            ArchiveError: the archive belongs to another cluster, or an entry is missing or corrupt.
        """
        self._refuse_other_archive()
        before_index = before if isinstance(before, int) else None
        before_us = microseconds(before) if isinstance(before, datetime) else None
        self._refuse_point_before_backup(before_index, before_us)
        base = self.target
        end = max((last for _, last in self._archive.ranges(self.cluster, self.backup.group)), default=base)
        # Whether the entries excluded so far have only inexact times, and so may actually precede the point.
        may_be_earlier = before_us is not None
        entries = self.entries(self.backup.snapshot)
        with open(self._seals_path, "wb") as seals:
            for entry in entries:
                self.is_cut |= entry.index == before_index or (before_us is not None and entry.time_us >= before_us)
                if not self.is_cut:
                    self._include(entry)
                elif not entry.is_late:
                    may_be_earlier = False
                elif may_be_earlier and entry.kind in (TRANSITION, SESSION_TRANSITION):
                    raise self._unknown_time(entry)
                if self.is_cut and before_us is not None:
                    self._note_excluded(entry, before_us)
                self._note_decision(entry, seals)
                # Stop as early as possible, so that a gap or corruption further on does not matter.
                has_target = self.is_cut or entry.index + 1 == before_index
                if has_target and self._sealed >= self._changed and not may_be_earlier:
                    break
                if entry.index % _PROGRESS_ENTRIES == 0:
                    progress(entry.index - base, max(end, entry.index) - base)
        if before_us is not None:
            with suppress(ArchiveError):  # The restore does not need these entries.
                for entry in islice(entries, _LOOKAHEAD_ENTRIES):
                    self._note_excluded(entry, before_us)

    def _note_excluded(self, entry: ArchivedEntry, before_us: int) -> None:
        if self.next_us is None:
            self.next_us = entry.time_us
        elif not self.excluded_early and entry.time_us < before_us and entry.kind in (TRANSITION, SESSION_TRANSITION):
            self.excluded_early = entry.index

    def backup_us(self) -> int:
        """Return the time of the backup, which is the earliest time that can be restored."""
        # The host that made the backup may have a slow clock, so the leader's last logged time counts too.
        return int(max(1000 * self.backup.made_at_ms, self.backup.reader().sessions.tick.wall_us))

    def _refuse_point_before_backup(self, index: int | None, time_us: int | None) -> None:
        made_us = self.backup_us()
        if (index is not None and index <= self.target) or (time_us is not None and time_us < made_us):
            point = f"entry {index}" if time_us is None else shown_time(time_us)
            raise InvalidArgument(
                f"{point} is before the backup: {self.backup.path} has group {self.backup.group!r} up to entry "
                f"{self.target}, as of {shown_time(made_us)}; use an older backup"
            )

    def _unknown_time(self, entry: ArchivedEntry) -> InvalidArgument:
        return InvalidArgument(
            f"entry {entry.index} of group {self.backup.group!r} was archived without its exact time, and is from "
            f"between {shown_time(self.time_us)} and {shown_time(entry.time_us)}: add another node's archive, or "
            "give --before a time outside that period, or an index from `raftplug log`"
        )

    def _include(self, entry: ArchivedEntry) -> None:
        self.target = entry.index
        self.time_us = entry.time_us
        payload = entry.payload
        if core.may_change(entry.kind, payload):
            self._changed = entry.index
        elif entry.kind == CONFIGURATION and payload not in FENCES:
            self.configuration = core.Configuration.decode(payload).plain()

    def _note_decision(self, entry: ArchivedEntry, seals: IO[bytes]) -> None:
        """Record what an entry says about earlier entries: a decision on skipping one, or a seal of their outcomes."""
        if entry.kind == NOOP and (decision := decision_in(entry.payload)):
            verdict, index = decision
            if index < entry.index:
                self._verdicts.setdefault(index, (verdict, cause_in(entry.payload)))  # Only the first decision counts.
        elif entry.kind == NOOP:
            self.aborts += aborts_in(entry.payload)
        elif entry.kind == SEAL:
            try:
                seal = Seal.decode(entry.payload)
            except MalformedMessage:
                return  # Every replica has ignored it too.
            seals.write(msgpack.packb([entry.index, entry.payload]))
            if seal.act is Act.SEAL:
                self.authors[seal.code.id] = seal.sums.index
                self._sealed = max(self._sealed, seal.sums.index)
            elif seal.act is Act.WAIVE and self._sealed < self._changed:
                self.waived = entry.index
