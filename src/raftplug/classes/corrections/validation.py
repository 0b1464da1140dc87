"""Builds the dataclass, attrs and pydantic objects for an operator's edit of stored data, and runs their validators.

These are the validators that would run if a method constructed the objects.
"""

from __future__ import annotations

import dataclasses
import inspect
from copy import deepcopy
from importlib import import_module
from typing import Any

from raftplug.errors import InvalidArgument, RaftplugError
from raftplug.inspection.foreign import described
from raftplug.inspection.signatures import signature_of
from raftplug.machine.failures import stops_call
from raftplug.typed.kinds import is_model
from raftplug.typed.shapes import EXTRA, PRIVATE, shape_of


def validated(kind: Any, fields: dict[str, Any], path: str, stored: dict[str, Any]) -> Any:
    """Build an instance of the class `kind` from `fields`.  Raises InvalidArgument if the class rejects them.

    `path` locates the object in error messages.  `stored` has the object's fields before the edit, if any.
    """
    shape = shape_of(kind)
    if is_model(kind):
        model = _validated_model(kind, fields, path)
        # Keep the stored values of unchanged fields.  A validator may convert its field, and must not do so twice.
        kept = {name: value for name, value in stored.items() if name in shape.names and fields.get(name) is value}
        return shape.build(shape.read(model) | kept)
    record = shape.build(fields | shape.defaults(fields))
    try:
        _check(kind, deepcopy(fields))
    except RaftplugError:
        # The constructor uses `raftplug.logged` (the replicated clock and random numbers), which is unavailable in this
        # read-only query.  That does not make the values invalid.
        pass
    except Exception as raised:
        if stops_call(raised):
            raise
        raise InvalidArgument(f"{path} is no valid {kind.__name__}: {described(raised)}") from None
    return record


def unvalidated(kind: Any, fields: dict[str, Any], stored: Any) -> Any:
    """Return a copy of a stored record with `fields` replaced, without running any code of its class."""
    shape = shape_of(kind)
    parts = shape.read(stored)
    if EXTRA in parts:
        parts[EXTRA] = {}
    if PRIVATE in parts:
        parts[PRIVATE] = dict(parts[PRIVATE])
    for name, value in fields.items():
        if name in parts or name in shape.names:
            parts[name] = value
        else:
            holder = PRIVATE if name in shape.private else EXTRA
            parts.get(holder, parts)[name] = value
    return shape.build(parts)


def _check(kind: Any, fields: dict[str, Any]) -> None:
    """Call the constructor of a dataclass or an attrs class, only to see whether it raises.

    The instance is discarded: a constructor may convert its arguments, and the fields have been converted already.
    """
    if not dataclasses.is_dataclass(kind) and not hasattr(kind, "__attrs_attrs__"):
        return
    parameters = signature_of(kind).parameters
    if parameters.keys() <= fields.keys():  # Skip constructors that take an argument which is not stored.
        kind(**{name: fields[name] for name in parameters})


def _validated_model(kind: Any, fields: dict[str, Any], path: str) -> Any:
    """Validate `fields` with the pydantic class `kind`, and return the model.  `path` locates it in error messages."""
    private = {name: value for name, value in fields.items() if name in kind.__private_attributes__}
    public = {name: value for name, value in fields.items() if name not in private}
    aliases: dict[str, str] = {}
    try:
        if "by_name" in inspect.signature(kind.model_validate).parameters:
            model = kind.model_validate(public, by_alias=False, by_name=True)
        else:  # Before 2.11, pydantic accepts an aliased field only under its alias.
            aliases = {name: field.alias for name, field in kind.model_fields.items() if field.alias}
            model = kind.model_validate({aliases.get(name, name): value for name, value in public.items()})
    except import_module("pydantic").ValidationError as error:
        first = error.errors()[0]  # Avoid the full error message, which would quote the input.
        location = [str(part) for part in first["loc"]]
        if location:  # Report the field's name, which the operator's JSON uses, rather than its alias.
            location[0] = {alias: name for name, alias in aliases.items()}.get(location[0], location[0])
        raise InvalidArgument(f"{'.'.join([path, *location])}: {first['msg']}") from None
    if private:
        model.__pydantic_private__.update(private)
    return model


def annotation_of_form(kind: type) -> Any:
    """Return the type that instances of `kind` are converted to for storage, such as `str` for pydantic's `SecretStr`.

    `kind` is a class with a custom conversion (a `StoredAs`).  Returns `Any` if the class does not reveal the type.
    """
    names = {base.__name__ for base in kind.__mro__ if base.__module__ == "pydantic.types"}
    if "SecretStr" in names:
        return str
    if "SecretBytes" in names:
        return bytes
    return Any


def checked_url(value: Any) -> Any:
    """Return `value`.  If it is a pydantic URL, first check the constraints of its class, or raise ValueError.

    Decoding a URL from its stored form skips that check.
    """
    if type(value).__module__ == "pydantic.networks":
        try:
            type(value)(str(value))
        except ValueError:
            raise ValueError(f"it is no valid {type(value).__name__}") from None
    return value
