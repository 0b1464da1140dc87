"""The subset of a state machine's `Types` that every release of raftplug can read.

Release 0.4.0 added support for more classes, the later classes, such as `Fraction` and those with a `StoredAs`.  A
replica running release 0.3.0 rejects them, so storing one would make the replicas diverge.  The subset is used wherever
it is unknown which releases will execute an entry: by every `StateMachine`, and for the initial state of a `Replicated`
class.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final, TypeVar

from raftplug.errors import InvalidTransition
from raftplug.inspection.foreign import short, type_name
from raftplug.typed.exceptions import Undeclared, require_known
from raftplug.typed.kinds import is_frozen_attrs
from raftplug.typed.scalars import is_parsed
from raftplug.typed.shapes import Unannounced, shape_of

T = TypeVar("T")

NEEDS_SEALS: Final = "once every member has been running raftplug 0.4 or later"
"""The end of the error message for a value of a later class.  It may be in logged outcomes, so it must not change."""


def earlier_types(types: T) -> T:
    """Return a copy of `types` that rejects the classes supported only since release 0.4.0.  The copy is cached."""
    whole: Any = types
    subset: Any = getattr(whole, "_earlier", None)
    # Check `_whole`, since a copy of `types` inherits the original's cached subset.
    if subset is None or subset._whole is not whole:
        # Call `classes()` first: it resolves the annotations, which changes the attributes that are copied below.
        classes = {name: kind for name, kind in whole.classes().items() if kind not in whole._later}
        subset = object.__new__(_restricted_class(whole.__class__))
        vars(subset).update(vars(whole), _whole=whole, narrower=None, _stored={}, _stored_names={})
        subset._classes = classes
        subset._names = {kind: whole._names[kind] for kind in classes.values()}
        whole._earlier = subset
    return subset  # type: ignore[no-any-return]


def of_state_machine(types: Any) -> Any:
    """Return the `Types` that a `StateMachine` actually uses: normally the subset that release 0.3.0 can read.

    If the declaration explicitly names a class supported only since 0.4.0, use all of it.  Release 0.3.0 cannot even
    load such a state machine, so no replica in the group runs that release.
    """
    return types if types._has_given_later else earlier_types(types)


@cache
def _restricted_class(base: Any) -> type:
    """Return the class for `earlier_types`.  It is created dynamically, since `base` may be a subclass of `Types`."""

    class Earlier(Unannounced, base):  # type: ignore[misc]
        """Accepts and rejects the same values as release 0.3.0.  `_whole` is the unrestricted `Types`."""

        def stored_name(self, kind: type) -> None:
            return None  # Release 0.3.0 has no `StoredAs`.

        def _stored_as(self, name: str) -> None:
            return None

        def _is_record(self, kind: type) -> bool:
            # Release 0.3.0 treats a frozen attrs class as a plain, mutable class.
            return bool(self.name_of(kind) and (is_frozen_attrs(kind) or super()._is_record(kind)))

        def _check_time(self, value: Any) -> None:
            if is_parsed(value):
                raise InvalidTransition(f"a time in TzInfo cannot be stored: a Replicated class takes it {NEEDS_SEALS}")
            super()._check_time(value)

        def unsupported(self, value: object) -> Any:
            kind = type(value)
            is_later = not self.name_of(kind) and (self._whole.name_of(kind) or self._whole.stored_name(kind))
            if not is_later:
                return super().unsupported(value)
            advice = f"a Replicated class takes it {NEEDS_SEALS}"
            return InvalidTransition(f"{type_name(value)} cannot be stored or sent: {advice}")

        def _decode_object(self, name: str, plain: dict[str, Any], known: Any) -> Any:
            if name not in self._classes and (name in self._whole._classes or self._whole._stored_as(name)):
                raise Undeclared(f"the state machine has no class {short(name)}: a Replicated one has {NEEDS_SEALS}")
            if known is None or name not in self._classes or not self._was_plain(self._classes[name]):
                return super()._decode_object(name, plain, known)
            # To release 0.3.0, a frozen attrs class has no declared fields and no defaults.  So, like that release,
            # reject input that names a field, and accept attributes only as extra ones.
            field_names = [key for key in plain if key[0] != "~"]
            require_known(name, field_names, known)
            require_known(name, field_names, {name: ()})
            shape = shape_of(self.declared(name))
            fields = {key: self.decode(value, known) for key, value in plain.items()}
            return shape.build(shape.from_message(fields))

    return Earlier
