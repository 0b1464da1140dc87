"""Declared exceptions: their fields go into the result, and the caller gets their class."""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NoReturn

from raftplug import codec
from raftplug._machine.failures import FIELDS
from raftplug._util.foreign import short
from raftplug.errors import _FAILED_CALL, InvalidTransition, QueryFailed, RaftplugError, TransitionFailed
from raftplug.outcomes import set_executed, was_executed
from raftplug.typed.shapes import Unannounced, shape_of, unassigned_fields

if TYPE_CHECKING:
    from raftplug.typed.types import Known, Types

_MOST_BYTES: Final = 64 << 10
_DEPTH: Final = codec.DEPTH - 5  # The result nests them.
_NOT_RAISED: Final = (StopIteration, StopAsyncIteration, BaseExceptionGroup, RaftplugError)


class Undeclared(InvalidTransition):
    """A message names a class, a field or a member that the receiver does not have."""


def require_known(name: str, parts: list[str], known: Known | None) -> None:
    """Raise Undeclared unless the class and these fields or members are known; None knows all."""
    if known is None:
        return
    if name not in known:
        raise Undeclared(f"the state machine has no class {short(name)}")
    for each in parts:
        if each not in known[name]:
            raise Undeclared(f"the state machine's class {name} has no {short(each)}")


def attach_fields(raised: BaseException, types: Types) -> None:
    """Leave the arguments and attributes of a declared exception where the replica finds them.

    One that has no plain form, or exceeds the size limit, is left out: the class and the message still arrive.
    """
    if _FAILED_CALL in (vars(raised).get(FIELDS) or ()):  # An instance that was raised before.
        del vars(raised)[FIELDS]
    if types.name_of(type(raised)) is None:
        return
    attributes = vars(raised)
    is_text = len(raised.args) == 1 and type(raised.args[0]) is str and type(raised).__str__ is Exception.__str__
    if is_text and not attributes and not hasattr(raised, "__slots__"):
        return  # The message is all.
    fields = {name: value for name, value in attributes.items() if not name.startswith(("__", FIELDS))}
    if not is_text:
        fields["args"] = list(raised.args)
    fields.update({name: getattr(raised, name) for name in getattr(raised, "__slots__", ()) if hasattr(raised, name)})
    encoded, room = {}, _MOST_BYTES
    for name, value in fields.items():
        with suppress(InvalidTransition):
            plain = types.encode(value, _DEPTH)
            if (size := len(codec.encode(plain))) <= room:
                encoded[name], room = plain, room - size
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
    for name, plain in error.fields.items() if type(error.fields) is dict else ():
        with suppress(InvalidTransition):
            fields[name] = types.decode(plain)
    args = fields.pop("args", [error.message])
    own = {"kind": error.kind, "message": error.message, "place": error.place}
    text = str(error).removeprefix(f"{error.kind}: ")
    unknown = _possibly_renamed(kind, fields) if getattr(types, "reads_kept_values", False) else ()
    try:
        declared = _instance(kind, type(error), text, tuple(args), {**own, **fields}, unknown)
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
    both = _both(kind, base, unknown)
    built_in: Any = next(each for each in both.__mro__ if each.__module__ == "builtins")
    error: BaseException = built_in.__new__(both)
    for name, value in {**fields, "args": args, "_raftplug_made": (kind, base, text, args, fields, unknown)}.items():
        with suppress(AttributeError):  # A property.
            object.__setattr__(error, name, value)
    return error


def _copy(made: tuple[Any, ...], executed: bool | None) -> BaseException:
    return set_executed(_instance(*made), executed)


@cache
def _both(kind: type, base: type, unknown: tuple[str, ...]) -> type:
    members: dict[str, Any] = {
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__str__": lambda self: self._raftplug_explanation or self._raftplug_made[2],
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
