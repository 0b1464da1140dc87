"""Carries a declared exception from the state machine to the caller.

A failure is logged and sent as the name of its class and its message, and reaches the caller as `TransitionFailed` or
`QueryFailed`.  If the machine's `Types` declare the class, `attach_fields` adds the exception's attributes on the node.
In the caller, `as_declared` then builds an exception whose class extends both the declared class and the failure's, so
that an `except` clause for either catches it.  The declared class's constructor is not run.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NoReturn

from raftplug import codec
from raftplug._machine.failures import FIELDS
from raftplug._util.foreign import short
from raftplug.errors import _FAILED_CALL, InvalidTransition, QueryFailed, RaftplugError, TransitionFailed
from raftplug.outcomes import set_executed, was_executed
from raftplug.typed.kinds import unassigned_fields
from raftplug.typed.shapes import Unannounced, shape_of

if TYPE_CHECKING:
    from raftplug.typed.types import Known, Types

_MAX_FIELD_BYTES: Final = 64 << 10  # Of all fields of one exception together.
_DEPTH: Final = codec.DEPTH - 5  # The result nests them.
_NOT_RAISED: Final = (StopIteration, StopAsyncIteration, BaseExceptionGroup, RaftplugError)
"""These stay a plain failure even if they are declared: Python or raftplug would act on them in the caller."""


class Undeclared(InvalidTransition):
    """A message names a class, a field or a member that the receiver does not have."""


def require_known(name: str, parts: list[str], known: Known | None) -> None:
    """Raise Undeclared unless `known` has the class `name` with these fields or members.  None accepts all."""
    if known is None:
        return
    if name not in known:
        raise Undeclared(f"the state machine has no class {short(name)}")
    for part in parts:
        if part not in known[name]:
            raise Undeclared(f"the state machine's class {name} has no {short(part)}")


def attach_fields(raised: BaseException, types: Types) -> None:
    """Leave the arguments and attributes of a declared exception where the replica finds them.

    One that has no plain form, or exceeds the size limit, is left out: the class and the message still arrive.
    """
    # An instance that was raised before may still carry the position of that call within its transaction.
    if _FAILED_CALL in (vars(raised).get(FIELDS) or ()):
        del vars(raised)[FIELDS]
    if types.name_of(type(raised)) is None:
        return
    attributes = vars(raised)
    has_one_text = len(raised.args) == 1 and type(raised.args[0]) is str
    args_are_message = has_one_text and type(raised).__str__ is Exception.__str__
    if args_are_message and not attributes and not hasattr(raised, "__slots__"):
        return  # The message says everything.
    fields = {name: value for name, value in attributes.items() if not name.startswith(("__", FIELDS))}
    if not args_are_message:
        fields["args"] = list(raised.args)
    fields.update({name: getattr(raised, name) for name in getattr(raised, "__slots__", ()) if hasattr(raised, name)})
    encoded = {}
    bytes_left = _MAX_FIELD_BYTES
    for name, value in fields.items():
        with suppress(InvalidTransition):
            plain = types.encode(value, _DEPTH)
            size = len(codec.encode(plain))
            if size <= bytes_left:
                encoded[name] = plain
                bytes_left -= size
    if encoded:
        attributes[FIELDS] = encoded


def as_declared(error: BaseException, types: Types) -> BaseException:
    """Return a failure as an instance of its declared class and of its own; any other error as it is."""
    if type(error) is not TransitionFailed and type(error) is not QueryFailed:
        return error
    classes = types.classes()
    # `Types(Old=New)` declares the name under which an exception was kept before its class was renamed.
    kind = next((each for each in classes.values() if each.__name__ == error.kind), classes.get(error.kind))
    if kind is None or not issubclass(kind, Exception) or issubclass(kind, _NOT_RAISED):
        return error
    fields = {}
    sent_fields = error.fields if type(error.fields) is dict else {}
    for name, plain in sent_fields.items():
        with suppress(InvalidTransition):  # The caller may lack a field's class, and must get the exception anyway.
            fields[name] = types.decode(plain)
    args = fields.pop("args", [error.message])
    of_failure = {"kind": error.kind, "message": error.message, "place": error.place}
    text = str(error).removeprefix(f"{error.kind}: ")
    unknown = _possibly_renamed(kind, fields) if getattr(types, "reads_kept_values", False) else ()
    try:
        declared = _instance(
            kind, base=type(error), text=text, args=tuple(args), fields=of_failure | fields, unknown=unknown
        )
    except TypeError:  # A class that cannot be subclassed.
        return error
    return set_executed(declared, was_executed(error))


def _possibly_renamed(kind: type, fields: dict[str, Any]) -> tuple[str, ...]:
    """Return the fields that a kept exception lacks, if it has others: their defaults might hide its values."""
    names = shape_of(kind).names
    has_others = bool(fields.keys() - {*names, _FAILED_CALL})
    if not has_others:
        return ()
    return tuple(name for name in names if name not in fields and name not in unassigned_fields(kind))


def _instance(
    kind: type, base: type, text: str, args: tuple[Any, ...], fields: dict[str, Any], unknown: tuple[str, ...] = ()
) -> BaseException:
    """Build the exception for the caller, without running a constructor of the application.

    Args:
        kind: the declared class.
        base: `TransitionFailed` or `QueryFailed`.
        text: what `str` returns.
        args, fields: the exception's `args` and its other attributes.
        unknown: fields that raise AttributeError, instead of showing the class's default.
    """
    combined = _combined_class(kind, base, unknown)
    built_in: Any = next(each for each in combined.__mro__ if each.__module__ == "builtins")
    error: BaseException = built_in.__new__(combined)
    recipe = (kind, base, text, args, fields, unknown)  # The arguments of this call, for a copy or a pickle.
    for name, value in {**fields, "args": args, "_raftplug_made": recipe}.items():
        with suppress(AttributeError):  # A property.
            object.__setattr__(error, name, value)
    return error


def _copy(recipe: tuple[Any, ...], executed: bool | None) -> BaseException:
    return set_executed(_instance(*recipe), executed)


@cache
def _combined_class(kind: type, base: type, unknown: tuple[str, ...]) -> type:
    """Return a subclass of both `kind` and `base` that a traceback shows as `kind`."""

    def as_text(error: Any) -> Any:
        _, _, text, *_ = error._raftplug_made
        return error._raftplug_explanation or text

    members: dict[str, Any] = {
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__str__": as_text,
        # The class cannot be imported by its name, so a pickle must build it again.
        "__reduce__": lambda self: (_copy, (self._raftplug_made, was_executed(self))),
        "__setattr__": object.__setattr__,  # Python sets `__traceback__`, also of a frozen dataclass.
    }
    if unknown:
        members |= {name: _Absent(name) for name in unknown}
        members["__repr__"] = BaseException.__repr__  # That of a dataclass reads every field.
    return type(kind)(kind.__name__, (Unannounced, kind, base), members)


class _Absent:
    """Hides the default that the class has for a field."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> NoReturn:
        raise AttributeError(f"this {owner.__name__} was kept before its class had the field {self._name}")
