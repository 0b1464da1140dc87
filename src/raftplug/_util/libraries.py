"""Tells whose code a module is, by import names alone: neither metadata nor the place of its files counts.

A machine's *own* packages are the top-level packages of its class and its bases, and those in its `own_packages`.
Python and raftplug are *given*.  Everything else is an *other* package, be it in-house or from an index.
"""

from __future__ import annotations

import logging
import os
import sys
from inspect import getattr_static
from typing import Final

from raftplug._util.sources import Namespace, loaded

OWN_PACKAGES: Final = "own_packages"
"""The attribute in which a class names further packages of its own."""
OWN_CODE_RULE: Final = (
    "Own code is the top-level packages of a class and its bases, and those in its own_packages; "
    "all hazards are checked there. In other packages, only clocks and randomness are."
)

_PLUGINS: Final = ("grpc", "http", "kv", "primitives", "queue", "sqlite", "tcp")
OURS: Final = frozenset({"raftplug", *(f"raftplug_{each}" for each in _PLUGINS)})
_RECORD_LIBRARIES: Final = frozenset({"attr", "attrs", "pydantic", "pydantic_core"})
_STANDARD_LIBRARY: Final = os.path.dirname(os.path.dirname(logging.__file__))


def package_of(module: Namespace) -> str:
    """Return the top-level package of a module, or the name of a top-level module."""
    return str(module.get("__name__")).partition(".")[0]


def is_given(module: Namespace) -> bool:
    """Whether a module is raftplug's or Python's, and not the application's with the name of one of Python's."""
    package, file = package_of(module), str(module.get("__file__"))
    is_elsewhere = file.endswith(".py") and not file.startswith(_STANDARD_LIBRARY)
    return package in OURS or (package in sys.stdlib_module_names and not is_elsewhere)


def is_application(module: Namespace) -> bool:
    """Whether a module may hold an application's logic.

    raftplug stores the records of pydantic and attrs itself, so it treats those libraries as it does `dataclasses`.
    """
    return not is_given(module) and package_of(module) not in _RECORD_LIBRARIES


def own_packages(machine: type) -> frozenset[str]:
    """Return the names of the top-level packages that are a class's own code."""
    names = {str(base.__module__).partition(".")[0] for base in machine.__mro__}
    for base in machine.__mro__:
        names.update(_named_packages(base))
    return frozenset(name for name in names if not is_given({**loaded(name), "__name__": name}) or _is_plugin(name))


def _is_plugin(package: str) -> bool:
    return package in OURS and package != "raftplug"


def _named_packages(kind: type) -> list[str]:
    """Return the packages in a class's `own_packages`.  An attribute of that name with other contents names none."""
    named = getattr_static(kind, OWN_PACKAGES, ())
    if isinstance(named, str):
        named = [named]
    if not isinstance(named, tuple | list | set | frozenset):
        return []
    return [name.partition(".")[0] for name in named if isinstance(name, str)]
