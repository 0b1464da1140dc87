"""How releases 0.4.0 and 0.5.0 decide whether a module is a library or the user's own code.

Their decisions depend on licenses, and on how packages are laid out and installed.  This code remains because logged
entries must keep their outcomes, stored objects must keep their classes, and unchanged code must be recognized by its
earlier code fingerprints.
"""

from __future__ import annotations

import csv
import os
import re
import sys
from base64 import urlsafe_b64encode
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from raftplug.inspection.distributions import Distribution, read
from raftplug.inspection.libraries import is_given, package_of
from raftplug.inspection.sources import Namespace, Source, loaded, source_of

_MANY_MODULES: Final = 1000
_LICENSE: Final = re.compile(r"^(?:License[\w-]*:|Classifier: (?:License|Private) ::).*", re.MULTILINE)
_NOT_PUBLIC: Final = re.compile(r"[:/-] ?(?:Private|Proprietary|UNKNOWN|UNLICENSED)\b", re.IGNORECASE)
_BY_INSTALLER: Final = re.compile(r"^\.\./|^bin/|\.(?:dist|egg)-info/|__pycache__/")
_CODE: Final = (".py", ".pyc", ".pyi", "py.typed", ".pth")


def roots_of(modules: Iterable[Namespace]) -> list[Source]:
    """Return the source files that define a state machine, given the modules of its class and its base classes."""
    return [source for module in modules if not is_given(module) and (source := source_of(module))]


def is_own_in_040(module: Namespace) -> bool:
    """Return whether release 0.4.0 scans a module as user code: no package manager seems to have installed it."""
    package = package_of(module)
    if package == "raftplug" or package in sys.stdlib_module_names:
        return False
    file = getattr(sys.modules.get(package), "__file__", None)
    return package == "__main__" or not isinstance(file, str) or not _is_installed(file)


@cache
def _is_installed(file: str) -> bool:
    path = Path(file)
    directory = path.parent.parent if path.stem == "__init__" else path.parent
    return directory.name.endswith("-packages") or any(directory.glob("*.dist-info"))


def release_in_040(source: Source, roots: Iterable[Source]) -> str | None:
    """Return the library name and version that represent a file in the code fingerprint of release 0.4.0.

    Returns None if the file's own syntax is hashed instead.
    """
    found = source.installed
    return found.release if found and all(root.installed != found for root in roots) else None


def is_own_in_050(module: Namespace, roots: Iterable[Source]) -> bool:
    """Return whether release 0.5.0 treats a module as user code.  A module without a file is judged by its package."""
    if is_given(module):
        return False
    source = source_of(module) or source_of(loaded(package_of(module)))
    return not (source and _library_in_050(source, roots))


def contents_in_050(source: Source, roots: Iterable[Source]) -> str | None:
    """Return the library hash that represents a file in the code fingerprint of release 0.5.0.

    Returns None if the file's own syntax is hashed instead.
    """
    library = _library_in_050(source, roots)
    if library is None:
        return None
    if "contents" not in library.notes:
        files = sorted(_files(library))
        library.notes["contents"] = sha256(ascii(files).encode()).hexdigest() if files else library.release
    return str(library.notes["contents"])


def data_in_050(sources: Iterable[Source], roots: Iterable[Source]) -> list[Any]:
    """Return the names and hashes of the data files that are part of the code fingerprint of release 0.5.0.

    They come from the distributions of `sources`, except those that define the state machine itself (`roots`).
    """
    further = {source.installed for source in sources} - {root.installed for root in roots}
    listings = (sorted(_files(distribution, without=_CODE)) for distribution in further if distribution)
    return sorted(filter(None, listings))


def _library_in_050(source: Source, roots: Iterable[Source]) -> Distribution | None:
    found = source.installed
    if found is None or any(root.installed == found for root in roots):
        return None
    if "is_published" not in found.notes:
        found.notes["is_published"] = _is_published(found)
    return found if found.notes["is_published"] else None


def _is_published(distribution: Distribution) -> bool:
    """Return whether release 0.5.0 treats a distribution as a published library.

    It does if the distribution has a public license and was not installed from a source tree, or is too large to read.
    """
    path = distribution.path
    terms = "\n".join(_LICENSE.findall(distribution.metadata))
    origin = read(f"{path}/direct_url.json")
    is_from_source = re.search(b'"(dir|vcs)_info"', origin) and read(f"{path}/INSTALLER").strip() != b"conda"
    is_public = bool(terms) and not _NOT_PUBLIC.search(terms) and not is_from_source
    return is_public or read(f"{path}/RECORD").count(b".py,") >= _MANY_MODULES


def _files(distribution: Distribution, without: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
    """Yield the name and hash of each file in a distribution.

    A file is read only if the installer has recorded no hash for it, or a different size.
    """
    rows = csv.reader(os.fsdecode(read(f"{distribution.path}/RECORD")).splitlines())
    for name, *recorded in filter(None, rows):
        if not _BY_INSTALLER.search(name) and not name.endswith(without):
            path = os.path.join(os.path.dirname(distribution.path), name)
            with suppress(OSError):
                if recorded[1:] != [str(os.path.getsize(path))] or not recorded[0].startswith("sha256="):
                    recorded = ["sha256=" + urlsafe_b64encode(sha256(read(path)).digest()).decode().rstrip("=")]
                yield name, recorded[0]
