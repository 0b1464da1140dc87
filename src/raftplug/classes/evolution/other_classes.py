"""Compares schemas apart from the classes that only other packages declare.

A schema lists every class that the code could store, also in the libraries that it calls.  Equal code may find
different ones: a metrics library names a record of its own only once it is configured.  A replica that took this for an
edit would apply its own schema alone, and diverge.
"""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING, Final

from raftplug._util.libraries import own_packages
from raftplug.classes.evolution.schemas import ClassSchema, Interface, outline

if TYPE_CHECKING:
    from raftplug.classes.state import State

_BY_CLASS: Final = ("classes", "fields", "required", "private")  # The keys of an interface that list classes.


def without_classes(interface: Interface, names: Container[str]) -> Interface:
    """Return an interface that says nothing of the classes with these names."""
    reduced = dict(interface)
    for key in _BY_CLASS:
        if key in interface:
            reduced[key] = {name: fields for name, fields in interface[key].items() if name not in names}
    return reduced


def differs_in_other_classes_only(own: ClassSchema, stored: Interface, version: int, state: State) -> bool:
    """Return whether a stored interface and version are this code's, except for classes that only one side declares."""
    if not state.rules.declares_everywhere or version != own.version or "shape" not in stored:
        return False
    added = own.interface["classes"].keys() - stored["classes"].keys()
    absent = stored["classes"].keys() - own.interface["classes"].keys()
    packages = own_packages(type(state.subject))
    classes = state.definition.types.classes()
    for name in added:
        if name not in classes or classes[name].__module__.partition(".")[0] in packages:
            return False  # A new class in the user's own packages is a real edit.
    uncommon = added | absent
    if not uncommon:
        return False
    own_outline = outline(version, without_classes(own.interface, uncommon))
    stored_outline = outline(version, without_classes(stored, uncommon))
    return own_outline == stored_outline
