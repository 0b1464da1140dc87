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
from raftplug._util.foreign import described, is_interrupt, short, type_name
from raftplug.errors import InvalidArgument
from raftplug.plugins.checks import name_of

Report = Callable[[str, str | None, BaseException], None]
"""Takes the name, version and error of a broken distribution."""


def installed(report: Report) -> Iterator[tuple[metadata.EntryPoint, str, str | None]]:
    """Yield each entry point, with the name and version of its distribution, in the same order on every host."""
    for entry, distribution in sorted(_entries(report), key=lambda pair: (pair[0].name, pair[0].value)):
        name, version = entry.name, None
        try:
            name, version = str(distribution.name), distribution.version
        except Exception as error:
            if is_interrupt(error):
                raise
            _unreadable(report, _place(distribution), error)  # But its module may be sound.
        yield entry, name, version


def _entries(report: Report) -> Iterator[tuple[metadata.EntryPoint, metadata.Distribution]]:
    """The entry points of the installed distributions, the first of each name.

    Each is read by itself: an unreadable one is reported, and hides no other, nor a sound one of the same name.
    """
    seen: dict[str, metadata.Distribution | None] = {}
    for distribution in _found_distributions(report):
        try:
            # As importlib.metadata compares them: by the name in the path, without reading the metadata.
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
    """List a distribution as broken if one of its entry point groups seems meant for raftplug."""
    if group := min(filter(_resembles_our_group, groups), default=None):
        text = (
            f"its entry point is in the group {short(group)}, which raftplug does not load: "
            f"write [project.entry-points.{hooks.PROJECT}] in pyproject.toml, and install the package again"
        )
        report(str(distribution.name), distribution.version, InvalidArgument(text))


def _found_distributions(report: Report) -> Iterator[metadata.Distribution]:
    places = [place for place in sys.path if isinstance(place, str)]  # Imports ignore other types, too.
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
    """The place of a distribution's metadata, for error messages."""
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
    """Whether an entry point group is a variant of "raftplug", and no plugin's own, like raftplug_sqlite.functions."""
    owner, dot, _ = group.lower().partition(".")
    if owner.startswith((f"{hooks.PROJECT}_", f"{hooks.PROJECT}-")):
        return not dot
    return bool(get_close_matches(owner, [hooks.PROJECT], cutoff=0.8))


def _is_remnant(distribution: metadata.Distribution | None) -> bool:
    """Whether a distribution without entry points has no metadata, either, as after an interrupted `pip uninstall`."""
    try:
        return distribution is not None and not any(map(distribution.read_text, ("METADATA", "PKG-INFO", "")))
    except Exception:
        return True


def import_remedy(error: BaseException, entry: metadata.EntryPoint) -> str:
    """Return the end of an import error's text, if the module that is missing is the one that the entry point names."""
    module = entry.value.partition(":")[0].strip()
    if not isinstance(error, ModuleNotFoundError) or not f"{module}.".startswith(f"{error.name}."):
        return ""
    return f"; its entry point is {entry.name} = {entry.value!r}: correct that in pyproject.toml, and install it again"
