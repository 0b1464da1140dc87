"""Lets a logged schema carry the description of its classes past the nodes of release 0.5.0.

That release accepts a further item at only one place in a schema: behind the names of the methods.  It ignores the item
there, and leaves it out of its checksums.  Names are text and the description is bytes, so they cannot be confused.
"""

from __future__ import annotations

from typing import Any

from raftplug.classes.evolution.schemas import ClassSchema


def with_description(schema: ClassSchema, description: bytes) -> ClassSchema:
    """Return a schema for the log that carries a description from classes/ledger/description.py."""
    methods: list[Any] = [*schema.methods, description]
    return schema._replace(methods=methods)


def split_description(schema: ClassSchema) -> tuple[ClassSchema, bytes | None]:
    """Return a logged schema without its description, and that description if it has one."""
    methods: list[Any] = schema.methods
    if methods and isinstance(methods[-1], bytes):
        return schema._replace(methods=methods[:-1]), methods[-1]
    return schema, None
