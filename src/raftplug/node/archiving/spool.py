"""The *spool*: a folder in the data directory where entries wait while the archive is away or too slow.

The spool has the layout and the file format of an archive, so `raftplug restore --archive` can read it too.  Next to a
group's files, an empty file `gap-INDEX` records that this node has lost entries up to that index.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from raftplug.node.archiving.reserve import Reserve
from raftplug.node.archiving.writer import as_files, runs_after
from raftplug.storage import filesystem, owner
from raftplug.storage.archive.files import (
    CLUSTER_NAME,
    ArchiveFile,
    Contents,
    files_in,
    folder_name,
    make_folders,
    names_in,
    write_file,
)
from raftplug.storage.archive.reader import ArchiveError, ArchiveReader
from raftplug.storage.directory import SPOOL_NAME

_GAP_NAME: Final = re.compile("gap-([0-9]+)")


class Spool:
    """Reads and writes one data directory's spool.  The methods block on the disk.

    Args:
        data_dir: the node's data directory.
        name: distinguishes this data directory's files, as in the archive.
        min_free_disk_bytes: the setting of that name.
    """

    def __init__(self, data_dir: str, name: str = "", min_free_disk_bytes: int = 0) -> None:
        self._directory = os.path.join(data_dir, SPOOL_NAME)
        self._name = name
        self._owner = owner.service_user(data_dir)
        # The spool must never take the space that writes need, even if the setting turns the margin off.
        self._reserve = Reserve(data_dir, max(1, min_free_disk_bytes))

    def files(self, group: str) -> list[ArchiveFile]:
        """Return a group's waiting files, oldest first.  After a recovery, some belong to the earlier cluster."""
        found = (files_in(os.path.join(self._directory, each.hex()), each, group) for each in self._clusters())
        return sorted((file for files in found for file in files), key=lambda file: (file.first, file.last))

    def gaps(self, group: str) -> dict[bytes, int]:
        """Return the last index of a group's latest gap, by cluster id."""
        return {cluster: max(self._gap_ends(cluster, group), default=0) for cluster in self._clusters()}

    def add(self, cluster: bytes, group: str, runs: Iterable[Contents], after: int, added: list[ArchiveFile]) -> None:
        """Durably write the entries after index `after`, and append each finished file to `added`.

        Raises:
            StorageError: the disk has no room to spare, or cannot be written.
        """
        with filesystem.os_errors(self._directory, "written"):
            for contents in as_files(runs_after(after, runs)):
                self._reserve.require_room(self._directory, len(contents.block))
                added.append(write_file(self._directory, cluster, group, self._name, contents, self._owner))

    def note_gap(self, cluster: bytes, group: str, last: int) -> None:
        """Remember across restarts that the archive lacks entries up to index `last`."""
        folder = self._folder(cluster, group)
        earlier = self._gap_ends(cluster, group)
        if last <= max(earlier, default=0):
            return
        with filesystem.os_errors(self._directory, "written"):
            owner.refuse_planted(folder)
            make_folders(folder, self._owner)
            os.close(filesystem.create(os.path.join(folder, f"gap-{last}")))
            filesystem.sync(folder)
            for end in earlier:
                os.unlink(os.path.join(folder, f"gap-{end}"))

    def erase(self, group: str, files: Iterable[ArchiveFile]) -> None:
        """Durably delete these files of a group, and any unfinished file that a crash has left."""
        for file in files:
            self.note_gap(file.cluster, group, file.last)  # First, so that no crash can hide the loss.
            with filesystem.os_errors(file.path, "deleted"), suppress(FileNotFoundError):
                os.unlink(file.path)
        for folder in filter(os.path.isdir, (self._folder(cluster, group) for cluster in self._clusters())):
            with filesystem.os_errors(folder, "written"):
                for name in names_in(folder):
                    if name.endswith(".tmp"):
                        os.unlink(os.path.join(folder, name))
                filesystem.sync(folder)

    def _clusters(self) -> list[bytes]:
        return [bytes.fromhex(name) for name in names_in(self._directory) if CLUSTER_NAME.fullmatch(name)]

    def _folder(self, cluster: bytes, group: str) -> str:
        return os.path.join(self._directory, cluster.hex(), folder_name(group))

    def _gap_ends(self, cluster: bytes, group: str) -> list[int]:
        return [int(match[1]) for match in map(_GAP_NAME.fullmatch, names_in(self._folder(cluster, group))) if match]


class Leftovers:
    """Tells the operator of files in the spool of a node whose archive is off.  Nothing else would ever remove them."""

    def __init__(self, data_dir: str) -> None:
        self._directory = os.path.abspath(os.path.join(data_dir, SPOOL_NAME))
        self._exist = os.path.isdir(self._directory)

    def notes(self) -> list[str]:
        """Return a note for the status.  No files are added, so this stops reading the disk once none is left."""
        self._exist = self._exist and self._has_files()
        text = (
            f"{self._directory} holds log entries that were waiting for the archive when it was turned off: set "
            "archive_dir and restart the node to archive them, or delete that folder if no restore will need them"
        )
        return [text] if self._exist else []

    def _has_files(self) -> bool:
        try:
            reader = ArchiveReader([self._directory])
            return any(reader.files(each, group) for each in reader.clusters() for group in reader.groups(each))
        except ArchiveError:
            return os.path.isdir(self._directory)
