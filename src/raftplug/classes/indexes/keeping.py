"""Enforces `migrate_keeps`.  Its indexes are not built again, so a migration must not move an object in them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from raftplug.classes.indexes.entries import Positions, add_positions
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import type_name


@contextmanager
def keeping(subject: Any, names: Iterable[str]) -> Iterator[None]:
    """Wrap an object's migration, and raise InvalidArgument if it has changed the sort keys of these attributes."""
    before = {name: _positions(subject, name) for name in sorted(names)}
    yield
    for name, positions in before.items():
        if _positions(subject, name) != positions:
            raise InvalidArgument(f"{type_name(subject)}.{name} has changed: remove it from migrate_keeps")


def _positions(subject: Any, name: str) -> Positions | None:
    positions: Positions = {}
    try:
        add_positions(positions, b"", getattr(subject, name))
    except (AttributeError, TypeError, ValueError):
        return None  # The index lists the object as one that cannot be indexed.
    return positions
