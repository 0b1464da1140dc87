"""`Formats`: which values are a `DistributedDict`'s msgpack and which are text.  Part of the machine's state."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, Final

from sortedcontainers import SortedSet

from raftplug.kit.state import hashed
from raftplug_kv.quota import KEY_BYTES
from raftplug_kv.store import ALL, Store, prefix_end

MOST_PREFIX_BYTES: Final = 1_024
_SPARE: Final = 1_024  # Prefixes without keys that `drop_empty` tolerates.
_IMPLICIT_BYTES: Final = 4 << 20  # Up to this size, or this share of the quota, all implicit records stay.
_IMPLICIT_SHARE: Final = 16
_CHECKED_AT_ONCE: Final = 16  # So many of the shortest records outweigh the longest, so the clean-up keeps up.


class Formats:
    """Records that lie outside the key space and consume no revision.

    Attributes:
        prefixes: of the dicts.
        typed: key and mod revision of each value that was entered as text outside a dict.
        implicit: the prefixes that a dict has recorded by being used, in the order of their next check.
        digest, size: of the prefixes.
    """

    def __init__(
        self,
        prefixes: Iterable[bytes] = (),
        typed: Iterable[Any] = (),
        prune_at: int = _SPARE,
        *,
        implicit: Iterable[bytes] = (),
    ) -> None:
        self.prefixes: SortedSet[bytes] = SortedSet(prefixes)
        self.typed: dict[tuple[bytes, int], None] = dict.fromkeys(map(tuple, typed))
        self.digest = sum(hashed(prefix, None) for prefix in self.prefixes)
        self.size = sum(len(prefix) + KEY_BYTES for prefix in self.prefixes)
        self._prune_at = prune_at
        self.implicit = OrderedDict.fromkeys(implicit)
        self._implicit_size = sum(len(prefix) + KEY_BYTES for prefix in self.implicit)

    def make_room(self, store: Store, quota: int) -> None:
        """Drop a few implicit records of empty dicts, if such records exceed their budget.

        A program with a dict for each visitor would otherwise fill the store.  No value is lost or misread: what an
        operator enters while there is no record is marked in `typed`.
        """
        budget = min(_IMPLICIT_BYTES, quota // _IMPLICIT_SHARE) if quota else _IMPLICIT_BYTES
        for _ in range(_CHECKED_AT_ONCE):
            if self._implicit_size <= budget:
                return
            oldest = next(iter(self.implicit))
            if store.count(oldest or ALL, prefix_end(oldest)):
                self.implicit.move_to_end(oldest)
            else:
                self.remove(oldest)

    def drop_empty(self, store: Store) -> None:
        """Before machine version 4: drop the records of empty dicts if the number of records has doubled."""
        if len(self.prefixes) >= self._prune_at:
            for each in [each for each in self.prefixes if not store.count(each or ALL, prefix_end(each))]:
                self.remove(each)
            self._prune_at = 2 * len(self.prefixes) + _SPARE

    def add(self, prefix: bytes, *, is_implicit: bool = False) -> None:
        """Record a dict."""
        if prefix in self.prefixes:
            return
        self.prefixes.add(prefix)
        self.digest += hashed(prefix, None)
        self.size += len(prefix) + KEY_BYTES
        if is_implicit:
            self.implicit[prefix] = None
            self._implicit_size += len(prefix) + KEY_BYTES

    def make_explicit(self, prefix: bytes) -> None:
        """Exempt a record from `make_room`."""
        if prefix in self.implicit:
            del self.implicit[prefix]
            self._implicit_size -= len(prefix) + KEY_BYTES

    def remove(self, prefix: bytes) -> None:
        """Drop the record of a dict, if there is one."""
        if prefix in self.prefixes:
            self.make_explicit(prefix)
            self.prefixes.remove(prefix)
            self.digest -= hashed(prefix, None)
            self.size -= len(prefix) + KEY_BYTES

    def of(self, key: bytes, revision: int) -> str:
        """The format of the value that a key got at a revision: "text", "dict" or "raw"."""
        if (key, revision) in self.typed:
            return "text"
        lengths = range(min(len(key), MOST_PREFIX_BYTES) + 1) if self.prefixes else ()
        return "dict" if any(key[:length] in self.prefixes for length in lengths) else "raw"

    def prune(self, store: Store) -> None:
        """Drop the records of values that compaction has removed."""
        self.typed = {each: None for each in self.typed if store.at(*each)}

    def snapshot(self) -> list[Any]:
        """The constructor's positional arguments as plain data."""
        return [list(self.prefixes), [*map(list, self.typed)], self._prune_at]
