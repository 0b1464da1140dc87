"""Imports a package's public names on first use.

Every raftplug process loads every plugin, so a plugin's package must be cheap to import.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module

__all__ = ["exports"]


def exports(
    package: str, homes: Mapping[str, Sequence[str]]
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Return the `__getattr__` and `__dir__` functions for a package.

    Type checkers and PyInstaller need import statements, and a type checker accepts any name of a module that defines
    `__getattr__`.  So write:

        if TYPE_CHECKING:
            from shop.client import Cart as Cart
        else:
            __getattr__, __dir__ = lazy.exports(__name__, {"shop.client": ["Cart"]})

    Args:
        package: the package's name.
        homes: for each module, by its full name, the names that the package exports from it.  A module that is directly
            in the package becomes an attribute too.
    """
    namespace = vars(sys.modules[package])
    home_of = {name: module for module, names in homes.items() for name in names}

    def __getattr__(name: str) -> object:
        if name in home_of:
            return namespace.setdefault(name, getattr(import_module(home_of[name]), name))
        if f"{package}.{name}" in homes:
            return import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*namespace, *home_of})

    return __getattr__, __dir__
