"""Reads the metadata of installed distributions."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

_MAX_READ: Final = 16 << 20


@dataclass(unsafe_hash=True)
class Distribution:
    """An installed distribution.

    Attributes:
        release: the name and version, such as "bank 1.0".
        path: the path of the metadata.
        metadata: the text of the metadata.
        notes: a cache for what callers have learned about the distribution, so that its files are read only once.
    """

    release: str
    path: str = field(compare=False)
    metadata: str = field(compare=False, repr=False)
    notes: dict[str, object] = field(default_factory=dict, compare=False, repr=False)

    @classmethod
    def at(cls, path: str) -> Distribution | None:
        """Read the distribution whose metadata is at `path`.  Return None if it lacks a name or a version."""
        text = (read(f"{path}/METADATA") or read(f"{path}/PKG-INFO") or read(path)).decode(errors="replace")
        name, version = (re.search(rf"^{each}: *(\S+)", text, re.MULTILINE) for each in ("Name", "Version"))
        return cls(f"{re.sub(r'[-_.]+', '-', name[1]).lower()} {version[1]}", path, text) if name and version else None


def metadata_in(directory: str | Path) -> list[str]:
    """Return the paths of the `.dist-info` and `.egg-info` entries in a directory."""
    with suppress(OSError, TypeError):
        names = [each for each in os.listdir(directory or ".") if each.endswith((".dist-info", ".egg-info"))]
        return [os.path.join(directory, each) for each in sorted(names)]
    return []


def read(path: str) -> bytes:
    """Return the first 16 MiB of a file, or empty bytes if it cannot be read."""
    if os.path.isfile(path):
        with suppress(OSError), open(path, "rb") as file:
            return file.read(min(os.path.getsize(path), _MAX_READ))
    return b""
