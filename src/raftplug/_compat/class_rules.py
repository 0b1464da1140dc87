"""The rules of earlier releases for a `Replicated` class.

Those of 0.3.0 hold until a group's first seal, and for its snapshots.  Those of 0.4.0 hold from then until protocol 4,
and those of 0.5.0 until protocol 5.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, replace
from typing import Any, Final

from raftplug._base.protocol import HAS_SHAPES, KEEPS_VALUES, NO_MACHINE_VERSION
from raftplug._compat.earlier_types import NEEDS_SEALS, earlier_types
from raftplug.classes.calls import ATOMICALLY, HANDLING, NEEDS_SHAPES, ONCE, SEALED, SHAPED, UNKNOWN, VERSION
from raftplug.classes.rules import PRESENT, Rules
from raftplug.errors import QueryFailed, TransitionFailed, Unavailable, UpgradePending
from raftplug.facade import Steps
from raftplug.typed.shapes import is_frozen_attrs, shape_of
from raftplug.typed.types import Types


class _Rules030(Rules):
    def accepted(self, types: Types, is_initial: bool = False) -> Types:
        return types if is_initial else earlier_types(types.narrower or types)

    def stored(self, interface: dict[str, Any], types: Types) -> dict[str, Any]:
        """That release knows no fields of attrs classes."""
        plain = {name for name, kind in earlier_types(types).classes().items() if is_frozen_attrs(kind)}
        classes: dict[str, Any] = {name: [] if name in plain else each for name, each in interface["classes"].items()}
        return {**interface, "classes": classes}

    def limit(self, additions: Any, is_migrating: bool) -> None:
        additions.adds_private, additions.calls_factories = False, not is_migrating


_RULES_030: Final = _Rules030(**{each.name: False for each in fields(Rules)})
_RULES_050: Final = replace(
    PRESENT,
    declares_everywhere=False,
    ignores_licenses=False,
    checks_objects=False,
    guards_values=False,
    drops_scratch=False,
    follows_keywords=False,
    keeps_failed_timers=False,
    has_free_marks=False,
    keeps_defaults=False,
    replaces_dict=False,
    explains_keys=False,
)
_RULES_040: Final = replace(
    _RULES_050,
    nests=False,
    checks_bases=False,
    has_transactions=False,
    has_own_types=False,
    has_shapes=False,
    has_marks=False,
    has_reserve=False,
    has_alarms=False,
    has_serials=False,
    isolates=False,
)


def rules_of_log(is_sealed: bool, protocol: int) -> Rules:
    """Return the rules of the entries before, or after, a group's first seal, at this protocol version."""
    if not is_sealed:
        return _RULES_030
    if protocol < HAS_SHAPES:
        return _RULES_040
    return _RULES_050 if protocol < KEEPS_VALUES else PRESENT


def rules_of_snapshot(interface: dict[str, Any]) -> Rules:
    """Return the rules by which a snapshot with this interface loads."""
    return PRESENT if "timers" in interface or "early_fields" in interface else _RULES_030


def restore_fields(interface: dict[str, Any], types: Types) -> None:
    """Give a snapshot's interface the fields that `stored` has left out."""
    for name, kind in types.classes().items():
        if interface["classes"].get(name) == [] and is_frozen_attrs(kind):
            interface["classes"][name] = list(shape_of(kind).names)


def needs_alarms(raised: Exception) -> bool:
    """On a node: whether these rules have refused `logged.call_at`."""
    return type(raised) is UpgradePending and NEEDS_SHAPES in str(raised)


def lacking_feature(error: TransitionFailed | QueryFailed, keeps_bugs: bool) -> str | None:
    """In a caller: what these rules have refused of a call, as the `what` of `awaiting_shapes`."""
    if error.kind == UpgradePending.__name__ and NEEDS_SHAPES in error.message:
        return "logged.call_at works"
    if not keeps_bugs and UNKNOWN in error.message and ONCE in error.message:
        return "keep_bugs=False works"
    return None


def lacks_reserve(error: TransitionFailed) -> bool:
    """Whether these rules did not know the request of a message's handler."""
    return HANDLING in error.message


def awaiting_seals(
    error: TransitionFailed | QueryFailed, has_key: bool, waiting: Callable[..., Any], left: Callable[[], float | None]
) -> Steps[bool]:
    """Return whether these rules refused a call, and have ended while time was `left`.

    A refusal is the outcome of an entry, so it cannot get a kind of its own: only its text tells.
    """
    lacks_keys = has_key and UNKNOWN in str(error) and ONCE in str(error)
    if lacks_keys or str(getattr(error, "message", "")).endswith(NEEDS_SEALS):
        with suppress(QueryFailed):
            while left() != 0:  # No entry of the machine tells of the seal, so it asks repeatedly.
                if (yield from waiting({SEALED: None}, 0.5)):
                    return True
    if lacks_keys:
        raise Unavailable(f"idempotency keys work {NEEDS_SEALS}") from None
    return False


def awaiting_transactions(
    error: TransitionFailed | QueryFailed, waiting: Callable[..., Any], left: Callable[[], float | None]
) -> Steps[bool]:
    """Likewise for a request for a group of keyed objects as a whole."""
    if error.kind != "ValueError" or error.fields is not None or "per key: use raftplug.objects" not in error.message:
        return False
    return (yield from awaiting_shapes("calls to several objects work", waiting, left, ATOMICALLY))


def awaiting_shapes(
    what: str, waiting: Callable[..., Any], left: Callable[[], float | None], key: str | None
) -> Steps[bool]:
    """Return True once the group has protocol 4; `key` is any one if it has keyed objects.

    Raises:
        Unavailable: no time is `left`.  Its text begins with `what`.
    """
    never: Any = {VERSION: NO_MACHINE_VERSION}  # A pause that release 0.4.0 knows.
    while (seconds := left()) != 0:
        with suppress(QueryFailed):
            if (yield from waiting({SHAPED: None}, seconds)):
                return True
        yield from waiting(never if key is None else {"key": key, "call": never}, min(0.5, seconds or 0.5))
    raise Unavailable(f"{what} {NEEDS_SHAPES}") from None
