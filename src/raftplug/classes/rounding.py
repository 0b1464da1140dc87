"""Refuses a class whose calls would round a `Decimal` by other rules than the program has set at import.

Calls do not see the importing thread's decimal context (see ambient.py), and logged calls must replay that way.
"""

from __future__ import annotations

import decimal
import logging
from typing import Any, Final
from weakref import WeakSet

from raftplug.classes.ambient import ignored_settings
from raftplug.classes.definition import MIGRATE, definition_of
from raftplug.classes.refusals import refuse
from raftplug.classes.scan import operations
from raftplug.classes.scan.scan import Scan
from raftplug.errors import UnsafeCode

_checked: Final[WeakSet[type]] = WeakSet()


def require_intended_rounding(kind: type) -> None:
    """Raise UnsafeCode if the class `kind` rounds Decimals, and would ignore a rounding mode or a lower precision.

    Only warn of other ignored settings.  Also only warn if the code chooses a context itself or shows no such rounding,
    since the scan cannot tell whether that holds for every operation, including those in libraries.
    """
    if kind in _checked:
        return
    if settings := ignored_settings(kind):
        text = (
            f"{kind.__name__}.__init__ uses the importing thread's decimal context, possibly changed after the import, "
            f"but calls use decimal.DefaultContext, which differs in {' and '.join(settings)}: if the change is meant "
            "for this class, use decimal.localcontext in the methods, or set DefaultContext too; if it is meant for "
            "other code, use decimal.localcontext there"
        )
        if (affected := _affected_operations(settings)) and _relies_on_current_context(kind, affected):
            refuse(kind, UnsafeCode(text))
        else:
            logging.getLogger("raftplug").warning("%s", text)
    _checked.add(kind)


def _affected_operations(settings: dict[str, Any]) -> frozenset[str]:
    """Return the operations that would round ordinary amounts differently with these ignored settings."""
    if "prec" in settings and settings["prec"] < decimal.DefaultContext.prec:
        return operations.ARITHMETIC
    return operations.ROUNDING if "rounding" in settings else frozenset()


def _relies_on_current_context(kind: type, affected: frozenset[str]) -> bool:
    """Return whether a class's writes and reads use `Decimal` and an `affected` operation, but no context."""
    definition = definition_of(kind)
    names = [*definition.writes, *definition.reads, MIGRATE]
    try:
        scan = Scan(kind, names, definition.types.classes().values(), is_thorough=True, is_latest=True)
    except Exception:  # As in `require_safe`, an unusual object or newer bytecode must not keep a node from starting.
        return False
    if affected.isdisjoint(scan.operations):
        return False
    uses_local_context = any(value is decimal.localcontext for _, value in scan.outside_values.values())
    return decimal.Decimal in scan.named and not uses_local_context and decimal.Context not in scan.named
