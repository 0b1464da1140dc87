"""The one definition of the user's own code, for the scan, the types, the fingerprint and the places in errors.

All code is the user's, wherever it lies, except Python's, raftplug's, and *libraries*: installed distributions that
seem to be published.  The distributions of a machine's class and of its bases are never libraries.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterable
from typing import Final

from raftplug._util.distributions import Distribution
from raftplug._util.sources import Namespace, Source, loaded, source_of

_PLUGINS: Final = ("grpc", "http", "kv", "primitives", "queue", "sqlite", "tcp")
OURS: Final = frozenset({"raftplug", *(f"raftplug_{each}" for each in _PLUGINS)})
_STANDARD_LIBRARY: Final = os.path.dirname(os.path.dirname(logging.__file__))


def is_given(module: Namespace) -> bool:
    """Whether a module is raftplug's or Python's, and not the application's with the name of one of Python's."""
    package, file = str(module.get("__name__")).partition(".")[0], str(module.get("__file__"))
    is_elsewhere = file.endswith(".py") and not file.startswith(_STANDARD_LIBRARY)
    return package in OURS or (package in sys.stdlib_module_names and not is_elsewhere)


def roots_of(modules: Iterable[Namespace]) -> list[Source]:
    """The files that define a machine, given the modules of its class and its bases."""
    return [source for module in modules if not is_given(module) and (source := source_of(module))]


def library_of(source: Source, roots: Iterable[Source]) -> Distribution | None:
    """The library that a file belongs to; None if it is the user's."""
    found = source.installed
    return found if found and found.is_published and all(each.installed != found for each in roots) else None


def is_own(module: Namespace, roots: Iterable[Source] = ()) -> bool:
    """Whether a module is the user's.  One without a file belongs to its package."""
    if is_given(module):
        return False
    source = source_of(module) or source_of(loaded(str(module.get("__name__")).partition(".")[0]))
    return not (source and library_of(source, roots))
