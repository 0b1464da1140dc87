"""Finds which classes a `Replicated` class may store in its state (*declares*), by scanning its code for references.

The state may hold only instances of *declared* classes, because loading creates objects from the class names in stored
data.  So that users need not list them, every dataclass, model or Enum that the methods reference counts as declared.

The referencing code may be in any package, but earlier releases skipped some packages.  The declared types are
therefore built in three stages: those that release 0.4.0 found, those that 0.5.0 found, and all of them.  Each stage is
the `narrower` attribute of the next.  This way, a replayed log entry sees the same classes as when it first ran, and a
name in stored data still refers to the same class if a newly scanned package has another class with that name.
Non-frozen attrs classes are also added in the last stage.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from raftplug.classes.scan.scan import Scan
from raftplug.inspection.libraries import is_application
from raftplug.inspection.sources import Namespace, loaded
from raftplug.old_data.libraries import is_own_in_040, is_own_in_050, roots_of
from raftplug.typed.annotations import annotated
from raftplug.typed.kinds import is_mutable_attrs, is_value_class
from raftplug.typed.types import Types, is_implied

_MAX_OTHER_FUNCTIONS: Final = 2_000  # Limits the scan: one call into a large library may reach all of its code.

_Follows = Callable[[Namespace], bool] | None

Nested = Callable[[list[type]], list[type]]
"""Given some classes, returns the `Replicated` classes among them, and the classes that those declare."""


def declared_types(kind: type, given: Types, methods: list[str], accessors: list[str], nested: Nested) -> Types:
    """Return the classes that `kind` lists in its `types` attribute, plus those that its code references.

    Earlier releases of raftplug scanned fewer packages.  An old log entry must be replayed with the same classes as
    when it first ran, so the result is built in layers: the classes that release 0.4.0 finds, those that release 0.5.0
    finds, and all of them.

    Args:
        kind, given: the class, and its `types` attribute.
        methods: the names of its write methods, its plain read methods, and `migrate`.
        accessors: the names of its properties and operators.
        nested: selects the nested `Replicated` classes from a list of classes.

    Raises:
        InvalidArgument: the class's own code references two different classes with the same name.
    """
    search = _Search(kind, given, methods, accessors, nested)
    scan, types = search.first_step(follows=None)
    if not scan.is_partial:  # The code reaches no other package, so a wider scan would find nothing new.
        return _widened(types, search.nested_classes(scan), search.all_classes(scan))

    # Code in another package must never prevent a class from running.  If a scan fails, keep the previous result.
    with suppress(Exception):
        scan, types = search.first_step(follows=is_own_in_040)
    of_050: list[type] = []
    of_all: list[type] = []
    widest = scan
    with suppress(Exception):
        if widest.is_partial:
            widest = search.scan(followed_in_050(kind))
            of_050 = [found for found in widest.storable if found not in scan.storable]
        if widest.is_partial:
            widest = search.scan(is_application, most_functions=_MAX_OTHER_FUNCTIONS)
        of_all = search.all_classes(widest)
    return _widened(types, [*of_050, *search.nested_classes(scan)], of_all)


def followed_in_050(kind: type) -> Callable[[Namespace], bool]:
    """Return a predicate that says whether release 0.5.0 would scan a module when it looks for the classes of `kind`.

    The predicate takes the module's globals.
    """
    roots = roots_of(loaded(base.__module__) for base in kind.__mro__)
    return lambda module: is_own_in_040(module) or is_own_in_050(module, roots)


class _Search(NamedTuple):
    """A `Replicated` class (`kind`) and the names of its methods, with helpers that scan them for classes."""

    kind: type
    given: Types
    methods: list[str]
    accessors: list[str]
    nested: Nested

    def scan(self, follows: _Follows, most_functions: int = sys.maxsize) -> Scan:
        """Scan the class's methods, properties and operators, and the code that they reach.

        A module in another package is scanned only if `follows` returns True for its globals.  `most_functions` limits
        the number of functions that are read in such modules.
        """
        names = [*self.methods, *self.accessors]
        return Scan(self.kind, names, self.given.given(), follows=follows, most_functions=most_functions)

    def first_step(self, follows: _Follows) -> tuple[Scan, Types]:
        """Scan the class, and return the scan and the types that release 0.4.0 would declare based on it.

        Later releases' types are added on top of these.  `follows` selects the modules to scan in other packages.
        """
        # Release 0.3.0 did not scan properties and operators (`accessors`).  Collect its classes separately, because a
        # log entry that follows the rules of that release must see only those.
        scan = Scan(self.kind, self.methods, self.given.given(), follows=follows)
        of_030 = [*scan.classes, *filter(is_value_class, annotated(self.kind))]
        if self.accessors:
            scan = self.scan(follows)
        of_040 = [*scan.storable, *filter(is_implied, annotated(self.kind))]
        types = self.given.extended(of_030, of_040)
        types.classes()  # Raises if two classes have the same name.
        return scan, types

    def nested_classes(self, scan: Scan) -> list[type]:
        """Return the `Replicated` classes that `scan` encountered, and the classes that those declare."""
        return self.nested([*scan.named, *annotated(self.kind)])

    def all_classes(self, scan: Scan) -> list[type]:
        """Return all classes found by `scan` that count as declared in this release."""
        named = [*scan.named, *annotated(self.kind)]
        return [*scan.storable, *self.nested(named), *filter(is_mutable_attrs, named)]


def _widened(types: Types, of_050: list[type], of_all: Iterable[type]) -> Types:
    """Return `types` with two layers of classes added: those that release 0.5.0 finds, then all that are found now.

    The layers stay separate, so that an old log entry can be replayed with the classes that it first ran with.  If
    there are no new classes, return `types` itself.
    """
    further = [kind for kind in (*of_all, *_attrs_in_fields(types)) if not types.name_of(kind)]
    if not of_050 and not further:
        return types
    types = types.widened(of_050)
    return types.widened([*further, *_attrs_in_fields(types)], implies_attrs=True)


def _attrs_in_fields(types: Types) -> list[type]:
    """Return the mutable attrs classes that appear in the field annotations of the declared classes."""
    found: list[type] = []
    for kind in types.classes().values():
        found += filter(is_mutable_attrs, annotated(kind))
    return found
