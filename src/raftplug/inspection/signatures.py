"""Inspects the signatures, defaults and closures of users' functions."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from types import FunctionType
from typing import Any


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, but tolerate annotations whose names are imported only for type checkers.

    From Python 3.14 on, `inspect.signature` raises NameError for those.
    """
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        # Try the default format first, because FORWARDREF swallows every exception, even one from a signal handler.
        with suppress(NameError, AttributeError, TypeError, ImportError, LookupError, ValueError):
            return inspect.signature(function, follow_wrapped=follow_wrapped)
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def defaults_of(function: FunctionType) -> dict[str, Any]:
    """Return the default values of a function's parameters, by name."""
    code = function.__code__
    positional = zip(
        reversed(code.co_varnames[: code.co_argcount]), reversed(function.__defaults__ or ()), strict=False
    )
    return dict(positional) | (function.__kwdefaults__ or {})


def closure_of(function: FunctionType) -> dict[str, Any]:
    """Return the values of a function's free variables, by name, omitting those that are unassigned."""
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):
            found[name] = cell.cell_contents
    return found
