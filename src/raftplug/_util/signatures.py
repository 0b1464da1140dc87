"""Signatures and bound values of users' functions, whose annotations may name what only a type checker imports."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from types import FunctionType
from typing import Any


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """`inspect.signature`, which from Python 3.14 on would raise NameError for such an annotation."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        # The strict way first: the lenient one discards any exception, also that of a signal handler.
        with suppress(NameError, AttributeError, TypeError, ImportError, LookupError, ValueError):
            return inspect.signature(function, follow_wrapped=follow_wrapped)
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def defaults_of(function: FunctionType) -> dict[str, Any]:
    """The default values of a function's parameters, by name."""
    code = function.__code__
    positional = zip(
        reversed(code.co_varnames[: code.co_argcount]), reversed(function.__defaults__ or ()), strict=False
    )
    return dict(positional) | (function.__kwdefaults__ or {})


def closure_of(function: FunctionType) -> dict[str, Any]:
    """The values of a function's free variables, as far as they are assigned."""
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):
            found[name] = cell.cell_contents
    return found
