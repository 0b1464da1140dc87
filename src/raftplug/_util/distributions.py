"""Reads the metadata of installed distributions."""

from __future__ import annotations

import csv
import os
import re
from base64 import urlsafe_b64encode
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import Final

_MOST_READ: Final = 16 << 20
_MANY_MODULES: Final = 1000
_LICENSE: Final = re.compile(r"^(?:License[\w-]*:|Classifier: (?:License|Private) ::).*", re.MULTILINE)
_NOT_PUBLIC: Final = re.compile(r"[:/-] ?(?:Private|Proprietary|UNKNOWN|UNLICENSED)\b", re.IGNORECASE)
_BY_INSTALLER: Final = re.compile(r"^\.\./|^bin/|\.(?:dist|egg)-info/|__pycache__/")


@dataclass(unsafe_hash=True)
class Distribution:
    """An installed distribution.

    Attributes:
        release: its name and its version.
        path: of its metadata.
    """

    release: str
    path: str = field(compare=False)
    _text: str = field(compare=False, repr=False)

    @classmethod
    def at(cls, path: str) -> Distribution | None:
        """The one with this metadata; None if that lacks a name or a version."""
        text = (read(f"{path}/METADATA") or read(f"{path}/PKG-INFO") or read(path)).decode(errors="replace")
        name, version = (re.search(rf"^{each}: *(\S+)", text, re.MULTILINE) for each in ("Name", "Version"))
        return cls(f"{re.sub(r'[-_.]+', '-', name[1]).lower()} {version[1]}", path, text) if name and version else None

    @cached_property
    def is_published(self) -> bool:
        """Whether it has a public license and was not installed from a source tree, or else is too large to read."""
        terms, origin = "\n".join(_LICENSE.findall(self._text)), read(f"{self.path}/direct_url.json")
        is_from_source = re.search(b'"(dir|vcs)_info"', origin) and read(f"{self.path}/INSTALLER").strip() != b"conda"
        is_public = bool(terms) and not _NOT_PUBLIC.search(terms) and not is_from_source
        return is_public or read(f"{self.path}/RECORD").count(b".py,") >= _MANY_MODULES

    @cached_property
    def contents(self) -> str:
        """A hash of its files; its release if the installer has left no list of them."""
        files = sorted(self._files())
        return sha256(ascii(files).encode()).hexdigest() if files else self.release

    @cached_property
    def data(self) -> list[tuple[str, str]]:
        """The names and the hashes of its files that are not code."""
        return sorted(self._files(without=(".py", ".pyc", ".pyi", "py.typed", ".pth")))

    def _files(self, without: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
        """A file is read only if the installer has recorded no hash, or another size."""
        for name, *recorded in filter(None, csv.reader(os.fsdecode(read(f"{self.path}/RECORD")).splitlines())):
            if not _BY_INSTALLER.search(name) and not name.endswith(without):
                path = os.path.join(os.path.dirname(self.path), name)
                with suppress(OSError):
                    if recorded[1:] != [str(os.path.getsize(path))] or not recorded[0].startswith("sha256="):
                        recorded = ["sha256=" + urlsafe_b64encode(sha256(read(path)).digest()).decode().rstrip("=")]
                    yield name, recorded[0]


def metadata_in(directory: str | Path) -> list[str]:
    """The paths of the metadata in a directory."""
    with suppress(OSError, TypeError):
        names = [each for each in os.listdir(directory or ".") if each.endswith((".dist-info", ".egg-info"))]
        return [os.path.join(directory, each) for each in sorted(names)]
    return []


def read(path: str) -> bytes:
    """The first 16 MiB of a file; nothing if it cannot be read."""
    if os.path.isfile(path):
        with suppress(OSError), open(path, "rb") as file:
            return file.read(min(os.path.getsize(path), _MOST_READ))
    return b""
