"""Passes a cluster's hash seed to a new node, in the others' discovery records.  See `runtime/hash_seed.py`.

Any reader of the transport can see a record.  So with a cluster key, the seed is masked with a MAC of the node's nonce.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

from raftplug.wire.directory_record import read_nodes
from raftplug.wire.key import Key

FIELD: Final = "hash_seed"


def masked(seed: int, nonce: int, key: Key | None) -> int:
    """Mask a seed for the record of the process with this nonce, or unmask it."""
    return seed if key is None else seed ^ int.from_bytes(key.mac_of(str(nonce).encode(), b"hash seed")[:4])


def announced_seed(directory: Iterable[Any], groups: Collection[str], keys: Sequence[Key]) -> int | None:
    """Return the seed that most nodes with one of these groups have; None if they announce none."""
    seeds: Counter[int] = Counter()
    for record in directory:
        for node, its_groups in read_nodes([record], keys):
            if type(record.get(FIELD)) is int and not set(groups).isdisjoint(its_groups):
                key = next((key for key in keys if key.id == record["key"]), None)
                seeds[masked(record[FIELD], node.nonce, key)] += 1
    return max(sorted(seeds), key=seeds.__getitem__, default=None)
