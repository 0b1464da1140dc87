"""The *ends file*, in which a node records where the logs of all its groups ended at one moment.

An idle group adds no files to the archive, and neither does a group whose entries still wait to be archived.  Only
this record tells the two apart, which a restore of several groups needs: see `offline.replay.common_point`.

Each node has one such file, `CLUSTER/WRITER.ends`, and replaces it whenever it has archived entries.  An outdated copy
is still true, and only shows less.
"""

from __future__ import annotations

import os
import re
from struct import Struct
from typing import Final, NamedTuple
from zlib import crc32

from raftplug import codec
from raftplug.storage import filesystem
from raftplug.storage.archive.files import ArchiveError, Stamp, names_in, publish

_MAGIC: Final = b"raftplug ends"
_VERSION: Final = 1
_HEADER: Final = Struct("<16sH16s")  # Magic, version and cluster id.  Plain data and a checksum of everything follow.
_CHECKSUM: Final = Struct("<I")
_MAX_BYTES: Final = 64 << 20
_FILE_NAME: Final = re.compile(r"([0-9a-f]+)\.ends")


class End(NamedTuple):
    """The end of one group's log on one node.

    Attributes:
        last, checksum: the index of the last entry, which need not be committed, and the log checksum there.
        waiting: the stamp of the oldest entry that the node had yet to archive; None if there was none.
        voters: the group's voters; empty unless the node was one of them, with its whole log, and they were not
            changing.
        voters_since: an index from which on those were the voters.
    """

    last: int
    checksum: int
    waiting: Stamp | None
    voters: tuple[str, ...]
    voters_since: int


class Ends(NamedTuple):
    """The contents of an ends file: the node's id, the Unix time in µs, and the end of each group's log then."""

    node: str
    time_us: int
    groups: dict[str, End]


def write_ends(directory: str, cluster: bytes, writer: str, ends: Ends, model: os.stat_result | None = None) -> None:
    """Durably replace a node's ends file.  The other arguments and the errors are as for `files.write_file`."""
    groups = {
        group: [end.last, end.checksum, end.waiting and list(end.waiting), list(end.voters), end.voters_since]
        for group, end in ends.groups.items()
    }
    data = _HEADER.pack(_MAGIC, _VERSION, cluster) + codec.encode([ends.node, ends.time_us, groups])
    path = os.path.join(os.path.abspath(directory), cluster.hex(), f"{writer}.ends")
    publish(directory, path, writer, [data, _CHECKSUM.pack(crc32(data))], model)


def ends_files_in(cluster_folder: str) -> dict[str, str]:
    """Return the paths of the ends files in a cluster's folder, by writer.  Raises ArchiveError."""
    matches = filter(None, map(_FILE_NAME.fullmatch, names_in(cluster_folder)))
    return {name[1]: os.path.join(cluster_folder, name[0]) for name in matches}


def read_ends(path: str, cluster: bytes) -> Ends:
    """Read and verify an ends file.  Raises ArchiveError."""
    if not os.path.isfile(path):  # Opening a pipe would block.
        raise ArchiveError(f"{path} is damaged: it is not a regular file")
    try:
        with open(path, "rb") as file:
            whole = file.read(_MAX_BYTES)
    except OSError as error:
        raise ArchiveError(str(filesystem.os_error(error, path, "read"))) from None
    data, checksum = whole[: -_CHECKSUM.size], whole[-_CHECKSUM.size :]
    if checksum != _CHECKSUM.pack(crc32(data)):
        raise ArchiveError(f"{path} is damaged: it fails its checksum")
    if not data.startswith(_HEADER.pack(_MAGIC, _VERSION, cluster)):
        raise ArchiveError(f"{path} belongs to another cluster, or has a newer format than {_VERSION}")
    node, time_us, rows = codec.decode(data[_HEADER.size :])
    groups = {
        group: End(last, log_checksum, waiting and tuple(waiting), tuple(voters), voters_since)
        for group, (last, log_checksum, waiting, voters, voters_since) in rows.items()
    }
    return Ends(node, time_us, groups)
