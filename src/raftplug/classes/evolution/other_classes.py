"""Compares shapes apart from the classes that only other packages declare.

Equal code may find different ones: a metrics library names a record of its own only once it is configured.  A replica
that took this for an edit would reshape its state alone, and diverge.
"""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING, Final

from raftplug._util.libraries import own_packages
from raftplug.classes.evolution.shapes import ClassShape, Interface, outline

if TYPE_CHECKING:
    from raftplug.classes.state import State

_BY_CLASS: Final = ("classes", "fields", "required", "private")


def without_classes(interface: Interface, names: Container[str]) -> Interface:
    """Return an interface that says nothing of the classes with these names."""
    kept = {
        key: {name: fields for name, fields in interface[key].items() if name not in names}
        for key in _BY_CLASS
        if key in interface
    }
    return interface | kept


def differs_in_other_classes_only(own: ClassShape, stored: Interface, version: int, state: State) -> bool:
    """Whether an interface of some version is this code's, except for classes that only one of the two declares.

    A class of the own packages that it lacks is a real difference.
    """
    if not state.rules.declares_everywhere or version != own.version or "shape" not in stored:
        return False
    added = own.interface["classes"].keys() - stored["classes"].keys()
    absent = stored["classes"].keys() - own.interface["classes"].keys()
    packages = own_packages(type(state.subject))
    classes = state.definition.types.classes()
    if any(name not in classes or classes[name].__module__.partition(".")[0] in packages for name in added):
        return False
    uncommon = added | absent
    outlines = [outline(own.version, without_classes(interface, uncommon)) for interface in (own.interface, stored)]
    return bool(uncommon) and outlines[0] == outlines[1]
