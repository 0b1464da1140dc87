"""`Ops` validates the transitions and queries of a state machine against a table::

    OPS = Ops({"put": {"tube": of_type(str), "body": of_type(bytes), "priority": optional(whole, 100)}})

    def apply_at(self, transition, at):
        fields = OPS.parse(transition)
        return getattr(self, "_" + fields.pop("op"))(at, **fields)

A validation error is a replicated result, so the error texts and the order of the checks never change between releases.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

__all__ = [
    "Check",
    "Field",
    "Ops",
    "anything",
    "int64",
    "list_of",
    "of_type",
    "one_of",
    "optional",
    "or_none",
    "short",
    "whole",
]

Check = Callable[[Any, str], object]
"""A function `(value, what)` that raises ValueError for an invalid value.  `what` is "op: field"."""
_REQUIRED: Final[Any] = object()


@dataclass(frozen=True, slots=True)
class Field:
    """A check with more information for `Ops`; `of_type` and `optional` return one.

    Attributes:
        check: validates a value.
        accepts: values of exactly this type are accepted without calling `check`.
        default: if given, the field is optional with this default.  All requests share the object: never modify it.
    """

    check: Check
    accepts: type | None = None
    default: Any = _REQUIRED

    def __call__(self, value: Any, what: str) -> object:
        return self.check(value, what)


class Ops:
    """The operations of a state machine.  A request is a dict with "op" and that operation's fields.

    Args:
        table: maps each operation's name to a mapping from field names to checks.
        error: the exception type to raise for an invalid request.  It is called with the error text.
    """

    def __init__(self, table: Mapping[str, Mapping[str, Check]], error: type[Exception] = ValueError) -> None:
        self._operations = {op: _Operation(op, checks) for op, checks in table.items()}
        self._error = error

    def parse(self, request: Any) -> dict[str, Any]:
        """Validate a request.  Returns a new dict with "op" and a value for every field."""
        op = request.get("op") if type(request) is dict else None
        if type(op) is not str or op not in self._operations:
            known = ", ".join(self._operations)
            # Clients of every release parse this text, up to the list of operations.
            raise self._error(f'a dict like {{"op": …}} is wanted, with one of {known}, not {short(request)}')
        return self.fields(op, request)

    def fields(self, op: str, request: dict[str, Any]) -> dict[str, Any]:
        """Like `parse`, for a dict whose operation is known, such as a nested one.  Its own "op" is ignored."""
        operation = self._operations[op]
        found = {**operation.defaults, **request}
        found["op"] = op
        checks = operation.checks
        try:
            if not operation.is_fixed:  # Most requests give few optional fields: visit only those.
                if operation.required:
                    operation.require(request)
                names = request
            elif found.keys() == operation.names:
                names = checks
            else:
                operation.require(request)
                raise _unknown(op, next(name for name in request if name not in operation.names))
            for name in names:
                if name in checks:
                    accepts, check, what = checks[name]
                    if type(request[name]) is not accepts:
                        check(request[name], what)
                elif name != "op":
                    raise _unknown(op, name)
        except ValueError as error:
            if type(error) is not ValueError:
                raise
            raise self._error(str(error)) from None
        return found


class _Operation:
    """One operation of the table, precomputed so that validating a correct request needs no string formatting."""

    def __init__(self, op: str, checks: Mapping[str, Check]) -> None:
        fields = {name: _field(check) for name, check in checks.items()}
        self.op = op
        self.names = {"op", *fields}
        self.checks = {name: (each.accepts, each.check, f"{op}: {name}") for name, each in fields.items()}
        self.required = [name for name, each in fields.items() if each.default is _REQUIRED]
        self.defaults = {"op": op} | {name: each.default for name, each in fields.items() if name not in self.required}
        self.is_fixed = len(self.required) == len(fields)

    def require(self, request: dict[str, Any]) -> None:
        for name in self.required:
            if name not in request:
                raise ValueError(f"{self.op}: {name!r} is missing")


def _field(check: Check) -> Field:
    return check if isinstance(check, Field) else Field(check)


def _unknown(op: str, name: Any) -> ValueError:
    # The plugins' clients look for ": unknown field " and the name, to recognize an older state machine.
    return ValueError(f"{op}: unknown field {short(name)}")


def short(value: Any) -> str:
    """Format plain data for a replicated error text: at most 60 characters, identical in every release."""
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def optional(check: Check, default: Any) -> Field:
    """Return a field that may be omitted."""
    return replace(_field(check), default=default)


def of_type(kind: type, name: str | None = None) -> Field:
    """Return a check for exactly this type, so True is not an int.  `name` replaces the type's name in the error."""

    def check(value: Any, what: str) -> None:
        if type(value) is not kind:
            # The client of raftplug-kv looks for " must be bytes, not ".
            raise ValueError(f"{what} must be {name or kind.__name__}, not {short(value)}")

    return Field(check, kind)


def one_of(*choices: str) -> Check:
    """Return a check that accepts one of these strings."""

    def check(value: Any, what: str) -> None:
        if type(value) is not str or value not in choices:
            raise ValueError(f"{what} must be one of {', '.join(choices)}, not {short(value)}")

    return check


def list_of(item: Check) -> Check:
    """Return a check for a list whose items pass `item`."""

    def check(value: Any, what: str) -> None:
        if type(value) is not list:
            raise ValueError(f"{what} must be a list, not {short(value)}")
        for each in value:
            item(each, what)

    return check


def or_none(check: Check) -> Check:
    """Return a check that accepts None, or a value that passes `check`."""
    return Field(lambda value, what: value is None or check(value, what), type(None))


def anything(value: Any, what: str) -> None:
    """Accept any plain data."""


def whole(value: Any, what: str) -> None:
    """Accept an int from 0 to 2^63 - 1."""
    if type(value) is not int or not 0 <= value < 1 << 63:
        raise ValueError(f"{what} must be a whole number from 0 on, not {short(value)}")


def int64(value: Any, what: str) -> None:
    """Accept a signed 64-bit int."""
    if type(value) is not int:
        raise ValueError(f"{what} must be int, not {short(value)}")
    if not -(1 << 63) <= value < 1 << 63:
        raise ValueError(f"{what} must have 64 bits, not {short(value)}")
