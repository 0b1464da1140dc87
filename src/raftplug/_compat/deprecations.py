"""The arguments, fields and keys of earlier releases.  They still work, with a DeprecationWarning.

Every layer may import this module, so it imports nothing of raftplug at the top.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, TypeVar

_Class = TypeVar("_Class", bound=type)
_LIBRARY: Final = frozenset({"abc", "raftplug", "raftplug_http", "raftplug_kv", "raftplug_primitives", "importlib"})


def deprecated(old: str, new: str | None) -> None:
    """Warn "`old` is deprecated: use `new`", at the nearest line on the stack that is not raftplug's own."""
    frame, level = sys._getframe(), 1
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in _LIBRARY:
        frame = frame.f_back
        level += "importlib._bootstrap" not in frame.f_code.co_filename  # `warnings` does not count those frames.
    advice = "it has no public replacement" if new is None else f"use {new}"
    warnings.warn(f"{old} is deprecated: {advice}", DeprecationWarning, stacklevel=level)


def renamed(**names: str) -> Callable[[_Class], _Class]:
    """Return a class decorator: the fields `old="new"` keep their earlier names, as attributes and as keywords."""

    def decorate(cls: Any) -> Any:
        def present(name: str) -> str:
            if name in names:
                deprecated(f"{cls.__name__}.{name}", f"{cls.__name__}.{names[name]}")
            return names.get(name, name)

        def attribute(old: str) -> property:
            return property(lambda self: getattr(self, present(old)))

        def construct(self: Any, *arguments: Any, **keywords: Any) -> None:
            ordered = sorted(keywords, key=names.__contains__)  # The earlier name wins: `replace` passes both.
            original(self, *arguments, **{present(name): keywords[name] for name in ordered})

        original = cls.__init__
        cls.__init__ = wraps(original)(construct)
        for old in names:
            setattr(cls, old, attribute(old))
        return cls

    return decorate


def accept_repair(storage: Any) -> None:
    """Let a subclass of `Storage` whose `load` takes only the group ignore `repair`: it refuses a damaged log."""
    from inspect import isfunction  # Imported here: `--help` does not need it.

    from raftplug._util.signatures import signature_of

    load = vars(storage).get("load")
    if isfunction(load) and load.__code__.co_argcount == 2 and len(signature_of(load).parameters) == 2:
        deprecated(f"{storage.__name__}.load(group)", "load(group, repair=False)")
        storage.load = lambda self, group, repair=False: load(self, group)


class StatusRow(dict[str, Any]):
    """The result of `Node.status`, which warns of its old key."""

    def __getitem__(self, key: str) -> Any:
        if key == "quiet":
            deprecated('status()["quiet"]', 'status()["quiesced"]')
        return super().__getitem__(key)


class AppliedLog:
    """The `log` of a simulated register, for a caller that gives the function `applied(count, history)`."""

    def __init__(self, applied: Callable[[int, int], None]) -> None:
        deprecated("Register(applied)", "Register(log)")
        self._applied = applied

    def executed(self, count: int, history: int, transition: Any, outcome: Any) -> None:
        self._applied(count, history)

    def loaded(self, count: int, history: int) -> None:
        self._applied(count, history)
