"""Finds the entry points of the group "raftplug", without importing them.

pluggy's `load_setuptools_entrypoints` would stop at the first broken package, and hide the plugins after it.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator
from difflib import get_close_matches
from importlib import metadata
from pathlib import Path

from raftplug import hooks
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import described, is_interrupt, short, type_name
from raftplug.plugins.checks import name_of

Report = Callable[[str, str | None, BaseException], None]
"""A callback that receives the name, version and error of a broken distribution."""


def installed(report: Report) -> Iterator[tuple[metadata.EntryPoint, str, str | None]]:
    """Yield each entry point, with the name and version of its distribution, in the same order on every host."""
    for entry, distribution in sorted(_entries(report), key=lambda pair: (pair[0].name, pair[0].value)):
        name, version = entry.name, None
        try:
            name, version = str(distribution.name), distribution.version
        except Exception as error:
            if is_interrupt(error):
                raise
            # Report the bad metadata, but still yield the entry point: its module may work.
            _unreadable(report, _place(distribution), error)
        yield entry, name, version


def _entries(report: Report) -> Iterator[tuple[metadata.EntryPoint, metadata.Distribution]]:
    """Yield raftplug's entry points in the installed distributions, using the first distribution with each name.

    Each distribution is read separately.  An unreadable one is reported, and does not hide any other distribution, even
    one with the same name.
    """
    seen: dict[str, metadata.Distribution | None] = {}
    for distribution in _found_distributions(report):
        try:
            # Identify duplicates as importlib.metadata does: by the name in the path, without reading the metadata.
            name = getattr(distribution, "_normalized_name", None) or distribution.name
            if name in seen and not _is_remnant(seen[name]):
                continue
            _insist_on_entries(distribution)
            declared = distribution.entry_points
            entries = [entry for entry in declared if entry.group == hooks.PROJECT]
            if not entries:
                _report_wrong_group(report, distribution, {entry.group for entry in declared})
        except Exception as error:
            if is_interrupt(error):
                raise
            _unreadable(report, _place(distribution), error)
            continue
        seen[name] = None if entries else distribution
        yield from ((entry, distribution) for entry in entries)


def _report_wrong_group(report: Report, distribution: metadata.Distribution, groups: Iterable[str]) -> None:
    """Report a distribution as broken if one of its entry point groups looks like a mistaken form of "raftplug"."""
    if group := min(filter(_resembles_our_group, groups), default=None):
        text = (
            f"its entry point is in the group {short(group)}, which raftplug does not load: "
            f"write [project.entry-points.{hooks.PROJECT}] in pyproject.toml, and install the package again"
        )
        report(str(distribution.name), distribution.version, InvalidArgument(text))


def _found_distributions(report: Report) -> Iterator[metadata.Distribution]:
    places = [place for place in sys.path if isinstance(place, str)]  # The import system also ignores non-strings.
    for finder in sys.meta_path:
        find = getattr(finder, "find_distributions", None)
        if find is None:
            continue
        try:
            yield from list(find(metadata.DistributionFinder.Context(path=places)))
        except Exception as error:
            if is_interrupt(error):
                raise
            _unreadable(report, f"finder {name_of(finder)}", error)


def _unreadable(report: Report, place: str, error: Exception) -> None:
    text = f"its metadata cannot be read ({described(error)}): remove it, or install its package again"
    report(place, None, InvalidArgument(text))


def _place(distribution: metadata.Distribution) -> str:
    """Return the location of a distribution's metadata, for error messages."""
    place = getattr(distribution, "_path", None)  # There is no public attribute for it.
    try:
        return str(distribution.locate_file("") if place is None else place)
    except Exception:
        return f"an installed distribution ({type_name(distribution)})"


def _insist_on_entries(distribution: metadata.Distribution) -> None:
    """Raise OSError if entry_points.txt exists but is unreadable: importlib.metadata treats it as missing."""
    place = getattr(distribution, "_path", None)
    if isinstance(place, Path):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError), open(place / "entry_points.txt", "rb"):
            pass


def _resembles_our_group(group: str) -> bool:
    """Return whether an entry point group looks like a mistaken form of "raftplug".

    Groups that a plugin defines for itself, such as raftplug_sqlite.functions, do not count.
    """
    owner, dot, _ = group.lower().partition(".")
    if owner.startswith((f"{hooks.PROJECT}_", f"{hooks.PROJECT}-")):
        return not dot
    return bool(get_close_matches(owner, [hooks.PROJECT], cutoff=0.8))


def _is_remnant(distribution: metadata.Distribution | None) -> bool:
    """Return whether a distribution without entry points also lacks metadata, as after an aborted `pip uninstall`."""
    try:
        return distribution is not None and not any(map(distribution.read_text, ("METADATA", "PKG-INFO", "")))
    except Exception:
        return True


def import_remedy(error: BaseException, entry: metadata.EntryPoint) -> str:
    """Return advice to append to an import error if the entry point's own module is missing, else an empty string."""
    module = entry.value.partition(":")[0].strip()
    if not isinstance(error, ModuleNotFoundError) or not f"{module}.".startswith(f"{error.name}."):
        return ""
    return f"; its entry point is {entry.name} = {entry.value!r}: correct that in pyproject.toml, and install it again"
