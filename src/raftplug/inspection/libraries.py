"""Classifies modules as the application's code or not, by import name rather than by metadata or file location.

* A state machine's *own* packages are the top-level packages of its class and its bases, plus its `own_packages`.
* The standard library and raftplug are *given*.
* Everything else is an *other* package, whether it is in-house or from a package index.
"""

from __future__ import annotations

import logging
import os
import sys
from inspect import getattr_static
from types import ModuleType
from typing import Final

from raftplug.inspection.distributions import Distribution
from raftplug.inspection.sources import Namespace, loaded, source_of

OWN_PACKAGES: Final = "own_packages"
"""The name of the class attribute that lists additional packages as the class's own code."""
OWN_CODE_RULE: Final = (
    "Own code means the top-level packages of the class and its bases, those listed in its own_packages, and every "
    "module that no other distribution has installed. It is checked for all known kinds of nondeterminism; other "
    "packages, only for clocks, randomness and heapq."
)

_PLUGINS: Final = ("grpc", "http", "kv", "primitives", "queue", "sqlite", "tcp")
OURS: Final = frozenset({"raftplug", *(f"raftplug_{each}" for each in _PLUGINS)})
_RECORD_LIBRARIES: Final = frozenset({"attr", "attrs", "pydantic", "pydantic_core"})
_STANDARD_LIBRARY: Final = os.path.dirname(os.path.dirname(logging.__file__))


def package_of(module: Namespace) -> str:
    """Return the top-level package of a module, or the name of a top-level module."""
    return str(module.get("__name__")).partition(".")[0]


def is_given(module: Namespace) -> bool:
    """Return whether a module belongs to raftplug or the standard library, and does not merely have a stdlib name."""
    package, file = package_of(module), str(module.get("__file__"))
    is_elsewhere = file.endswith(".py") and not file.startswith(_STANDARD_LIBRARY)
    return package in OURS or (package in sys.stdlib_module_names and not is_elsewhere)


def is_application(module: Namespace) -> bool:
    """Return whether a module may contain application logic.

    pydantic and attrs do not count.  raftplug serializes their instances itself, so it treats them like `dataclasses`.
    """
    return not is_given(module) and package_of(module) not in _RECORD_LIBRARIES


def own_packages(machine: type) -> frozenset[str]:
    """Return the top-level packages of a class and its bases, plus those listed in their `own_packages`."""
    names = {str(base.__module__).partition(".")[0] for base in machine.__mro__}
    for base in machine.__mro__:
        names.update(_named_packages(base))
    return frozenset(name for name in names if not is_given({**loaded(name), "__name__": name}) or _is_plugin(name))


def is_in_house(module: Namespace, machine: type) -> bool:
    """Return whether a module is application code that no distribution has installed, except that of the class.

    The answer depends on how the code is installed, so it must not decide what a class can store.
    """
    # A frozen program has neither source files nor the metadata that would identify its libraries.
    if not is_application(module) or not os.path.isfile(str(module.get("__file__"))):
        return False
    return _installer(module) in (None, _installer(loaded(machine.__module__)))


def _installer(module: Namespace) -> Distribution | None:
    source = source_of(module)
    return None if source is None else source.installed


def _is_plugin(package: str) -> bool:
    return package in OURS and package != "raftplug"


def _named_packages(kind: type) -> list[str]:
    """Return the packages listed in a class's `own_packages`.  Ignore an unrelated attribute with that name."""
    return [name.partition(".")[0] for name in _listed(kind) if isinstance(name, str)]


def modules_in_own_packages(kind: type) -> list[str]:
    """Return the names of the module objects in a class's `own_packages`.  They have no effect: only strings count."""
    return [module.__name__ for module in _listed(kind) if type(module) is ModuleType]


def _listed(kind: type) -> list[object]:
    named = getattr_static(kind, OWN_PACKAGES, ())
    return list(named) if isinstance(named, tuple | list | set | frozenset) else [named]
