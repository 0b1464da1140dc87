"""Bootstrapped data directories; also imported by child processes."""

from __future__ import annotations

from pathlib import Path

import raftplug
from raftplug import codec
from raftplug.storage.disk import DirectoryStorage

CLUSTER = b"sixteen bytes id"
GROUP = "default"


def founded(path: Path, cluster: bytes = CLUSTER) -> DirectoryStorage:
    opened = DirectoryStorage(path, "n1", cluster=cluster, bootstrap=True)
    opened.create(GROUP, codec.encode(raftplug.core.Configuration(["n1"]).plain()))
    return opened


def term_of(opened: DirectoryStorage) -> int:
    stored = opened.load(GROUP)
    assert stored is not None
    return stored.term
