"""Finds the classes that a `Replicated` class declares without listing them: those that the code it calls names.

That code may lie in any package.  Earlier releases passed over some packages, so the types grow in three steps, each
the `narrower` of the next: those of release 0.4.0, those of 0.5.0, and all.  A logged entry thus meets the classes that
it met when it first ran, and a name in stored data keeps its class if a further package has a namesake.
Attrs classes that are not frozen belong to the last step too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from raftplug._compat.libraries import is_own_in_040, is_own_in_050, roots_of
from raftplug._util.libraries import is_application
from raftplug._util.sources import Namespace, loaded
from raftplug.classes.scan.scan import Scan
from raftplug.typed.shapes import annotated, is_mutable_attrs, is_value_class
from raftplug.typed.types import Types, is_implied

_MOST_OTHER_FUNCTIONS: Final = 2_000  # One call into a large library may reach all of it.

Nested = Callable[[list[type]], list[type]]
"""Returns the `Replicated` classes among some classes, and the classes that those declare."""


def declared_types(kind: type, given: Types, methods: list[str], accessors: list[str], nested: Nested) -> Types:
    """Return the `given` types of a class, and those that its code names.

    Args:
        kind, given: the class, and its attribute `types`.
        methods: the names of its writes, its plain reads and `migrate`.
        accessors: the names of its properties and operators.
        nested: see `Nested`.

    Raises:
        InvalidArgument: its own code names two classes of the same name.
    """
    names = [*methods, *accessors]

    def scanned(follows: Callable[[Namespace], bool] | None) -> tuple[Scan, Types]:
        scan = Scan(kind, methods, given.given(), follows=follows)
        named = [*scan.classes, *filter(is_value_class, annotated(kind))]
        if accessors:
            scan = Scan(kind, names, given.given(), follows=follows)
        types = given.extended(named, [*scan.later, *filter(is_implied, annotated(kind))])
        types.classes()  # It raises for namesakes.
        return scan, types

    def classes_in(scan: Scan) -> list[type]:
        named = [*scan.named, *annotated(kind)]
        return [*scan.later, *nested(named), *filter(is_mutable_attrs, named)]

    scan, types = scanned(None)
    if not scan.is_partial:
        return _widened(types, nested([*scan.named, *annotated(kind)]), classes_in(scan))

    with suppress(Exception):  # Whatever is in another package, it does not keep a class from running.
        scan, types = scanned(is_own_in_040)
    roots = roots_of(loaded(base.__module__) for base in kind.__mro__)
    of_050: list[type] = []
    of_all: list[type] = []

    def follows_in_050(module: Namespace) -> bool:
        return is_own_in_040(module) or is_own_in_050(module, roots)

    widest = scan
    with suppress(Exception):
        if widest.is_partial:
            widest = Scan(kind, names, given.given(), follows=follows_in_050)
            of_050 = [found for found in widest.later if found not in scan.later]
        if widest.is_partial:
            widest = Scan(kind, names, given.given(), follows=is_application, most_functions=_MOST_OTHER_FUNCTIONS)
        of_all = classes_in(widest)
    return _widened(types, [*of_050, *nested([*scan.named, *annotated(kind)])], of_all)


def _widened(types: Types, of_050: list[type], of_all: Iterable[type]) -> Types:
    """Return `types` itself if there are no further classes, and otherwise types with two narrower ones."""
    further = [kind for kind in (*of_all, *_attrs_in_fields(types)) if not types.name_of(kind)]
    if not of_050 and not further:
        return types
    types = types.widened(of_050)
    return types.widened([*further, *_attrs_in_fields(types)], implies_attrs=True)


def _attrs_in_fields(types: Types) -> list[type]:
    """Return the mutable attrs classes with which the fields of the declared classes are annotated."""
    return [found for kind in types.classes().values() for found in annotated(kind) if is_mutable_attrs(found)]
