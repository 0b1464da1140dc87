"""Compares a class with the one that made a stored state, and refuses an edit that would lose data."""

from __future__ import annotations

import enum
import logging
from collections.abc import Iterable
from typing import Any

from raftplug.classes.definition import Definition, signature_in
from raftplug.errors import InvalidArgument
from raftplug.typed.shapes import shape_of

_logger = logging.getLogger("raftplug")


def check_interface(kind: type, definition: Definition, attributes: list[str], stored: Any, is_newer: bool) -> None:
    """Check the attributes and fields.

    Args:
        kind, definition: the class.
        attributes: those that its `__init__` makes.
        stored: the interface in the snapshot.
        is_newer: whether the class has a later version than the state.

    Raises:
        InvalidArgument: stored values would be lost, or a required one would be missing.
    """
    name, classes = kind.__name__, definition.types.classes()
    removed = [each for each in stored["attributes"] if each not in attributes and not hasattr(kind, each)]
    added = [each for each in attributes if each not in stored["attributes"]]
    _check_renaming(name, removed, added)
    changes = [f"{name}.{each}" for each in (*removed, *added)]
    for title, old in stored["classes"].items():
        if title not in classes or issubclass(classes[title], enum.Enum | Exception):
            continue
        shape = shape_of(classes[title])
        removed = [each for each in old if each not in shape.names]
        added = [each for each in shape.names if each not in old]
        _check_renaming(title, removed, added)
        if removed and not is_newer:
            raise InvalidArgument(f"the stored field {title}.{removed[0]} is gone: to drop it, raise {name}.version")
        required = [each for each in added if each not in shape.defaults({})]
        if required and not (is_newer and definition.migrates and not shape.is_frozen):
            raise InvalidArgument(
                f"stored objects lack the new field {title}.{required[0]}: give it a constant default, or raise "
                f"{name}.version and assign it in migrate"
            )
        changes += [f"{title}.{each}" for each in added]
    if changes and not is_newer:
        _logger.warning(
            "%s was added or removed, and %s has the same version: replicas differ if some ran the earlier class for "
            "longer; raise %s.version to upgrade one node at a time",
            *(changes[0], name, name),
        )


def _check_renaming(owner: str, removed: list[str], added: list[str]) -> None:
    if removed and added:
        raise InvalidArgument(
            f"the state has {owner}.{removed[0]}, and the class has {added[0]} instead, which would start empty: keep "
            f"{removed[0]} for this version, raise the version, and move the values in migrate"
        )


def check_timers(kind: type, timers: Iterable[Any]) -> None:
    """Check that the method of each pending timer still takes its arguments.

    Raises:
        InvalidArgument: one does not.
    """
    for name, count, keywords in sorted({(each[1], len(each[2]), tuple(dict(each[3]))) for each in timers}):
        try:
            signature_in(kind, name).bind(*range(count), **dict.fromkeys(keywords))
        except (AttributeError, TypeError) as error:
            raise InvalidArgument(
                f"pending timers call {kind.__name__}.{name}, which would fail ({error}): keep that method and its "
                "parameters until they have run"
            ) from None
