"""Embeds the description of a schema's classes in the logged schema, in a way that release 0.5.0 tolerates.

That release accepts an extra item in only one place in a schema: after the method names.  It ignores the item there,
and leaves it out of its checksums.  Method names are strings and the description is bytes, so they cannot be confused.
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
