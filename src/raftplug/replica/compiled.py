"""Chooses between a class in Cython's pure-Python mode and its compiled form."""

from __future__ import annotations

from importlib import import_module
from typing import Any, TypeVar

_T = TypeVar("_T")


def on_core(core: Any, source: type[_T]) -> type[_T]:
    """The class `source` as `core` runs it.  A compiled driver makes compiled parts."""
    if core.name != "cython":
        return source
    module = import_module("raftplug._core")
    if source.__module__.startswith("raftplug.client."):
        module.import_for_client()
    else:
        module.import_interpreted()
    compiled: type[_T] = getattr(module, source.__name__)
    return compiled
