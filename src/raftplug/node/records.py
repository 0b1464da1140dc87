"""The nodes in the transport's directory that carry any of this node's groups."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from typing import Any

from raftplug.wire.cluster_key import Key
from raftplug.wire.directory_record import NodeRecord, is_authentic, read_record


def carriers(directory: Iterable[Any], groups: Container[str]) -> Iterator[tuple[NodeRecord, dict[str, Any]]]:
    """Each valid record that names one of the groups, parsed and as it is."""
    for record in directory:
        carried = record.get("groups") if isinstance(record, dict) else None
        if isinstance(carried, list | tuple):
            shared = next((group for group in carried if isinstance(group, str) and group in groups), None)
            if shared is not None and (node := read_record(record, shared)) is not None:
                yield node, record


def believed(directory: Iterable[Any], groups: Container[str], keys: Sequence[Key]) -> dict[NodeRecord, list[Any]]:
    """The authentic ones of `carriers`, each with its groups."""
    return {node: record["groups"] for node, record in carriers(directory, groups) if is_authentic(record, keys)}
