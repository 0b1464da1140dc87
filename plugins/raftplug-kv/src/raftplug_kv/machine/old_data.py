"""Opens the data that earlier releases stored.

Log entries keep their meaning through the branches on `_version` in machine.py.  snapshots.py lists the layouts.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import itemgetter
from typing import Any

from raftplug_kv.machine.records import pack


class KV:
    """An empty base class that gives `Machine` its former name, "raftplug_kv.KV".

    Up to release 0.9.5, `KV()` also was the state machine.  A group stores its state machine's class name, and accepts
    any class that has a base of that name.  So `Machine` opens such a group, and can run beside a node with `KV()`.
    """


def with_records(parts: Iterator[list[Any]]) -> Iterator[list[Any]]:
    """Convert the `[key, version, ...]` parts of a snapshot before layout 4 to `[key, record, ...]`, sorted by key.

    Release 0.1.1 wrote its keys in any order.
    """
    return iter(sorted(map(_packed, parts), key=itemgetter(0)))


def _packed(part: list[Any]) -> list[Any]:
    # Work in place to save memory, since the history of one key may be most of the store.
    for place in range(1, len(part)):
        part[place] = pack(part[0], *part[place])
    return part
