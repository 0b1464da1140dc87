"""Breaks down the differences at one path by dict key, so that changes to one record field do not mask another's.

The stored data does not say whether a dict is a record, like `{"at": 1, "amount": 5}`, or a table, like balances by
name.  So each string key counts as a field, until too many distinct keys have been seen for that `[*]` in the path.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Final

from raftplug.classes.stored.json_forms import HIDDEN
from raftplug.offline.rehearsal.examples import Examples
from raftplug.offline.rehearsal.sides import Side, counted, merged

MOST_KEYS: Final = 50
_MAX_FIELDS: Final = 200  # Also limit the total, since the key counts of nested dicts multiply.

Keys = tuple[tuple[int, str], ...]
"""The dict keys that lead to a value, as pairs of (offset of the key's `*` in the path, key)."""


@dataclass(slots=True)
class Field:
    """The differences that share the same dict keys, with a path such as `history[*]["amount"]`."""

    path: str = ""
    before: Side | None = None
    after: Side | None = None
    values: int = 0


class FieldTotals:
    """Totals the differences of one kind at one path, grouped by their dict keys."""

    def __init__(self) -> None:
        self._fields: dict[Keys, Field] = {}
        self._keys: dict[int, dict[str, bool]] = {}  # For each offset, the keys seen and whether to hide each.
        self._tables: set[int] = set()  # The offsets with too many distinct keys to be record fields.

    def add(self, keys: Keys, old: Any, new: Any, examples: Examples, is_secret: bool) -> None:
        """Count one difference."""
        for offset, key in self._of_records(keys):
            seen = self._keys.setdefault(offset, {})
            seen[key] = seen.get(key) or examples.hides_key(key)
            if len(seen) > MOST_KEYS:
                self._treat_as_table(offset)
        field = self._fields.setdefault(self._of_records(keys), Field())
        field.before = counted(field.before, old, examples, is_secret)
        field.after = counted(field.after, new, examples, is_secret)
        field.values += 1
        while len(self._fields) > _MAX_FIELDS:
            # Merge the outermost key first, since tables of records are more common than records of tables.
            self._treat_as_table(min(self._keys))

    def total(self) -> Field:
        """Return the sum of all fields, with the example of the first difference."""
        total = Field()
        for field in self._fields.values():
            total = _sum(total, field)
        return total

    def fields(self, path: str) -> list[Field]:
        """Return the fields, sorted by their keys, or an empty list if the path does not pass through a record."""
        if not self._keys:
            return []
        for keys, field in self._fields.items():
            characters = list(path)
            for offset, key in keys:
                characters[offset] = json.dumps(HIDDEN if self._keys[offset][key] else key, ensure_ascii=False)
            field.path = "".join(characters)
        return [self._fields[keys] for keys in sorted(self._fields)]

    def _of_records(self, keys: Keys) -> Keys:
        return tuple((offset, key) for offset, key in keys if offset not in self._tables)

    def _treat_as_table(self, offset: int) -> None:
        """Merge the fields that differ only in the key at this offset."""
        self._tables.add(offset)
        del self._keys[offset]
        fields: dict[Keys, Field] = {}
        for keys, field in self._fields.items():
            remaining = self._of_records(keys)
            fields[remaining] = _sum(fields.get(remaining, Field()), field)
        self._fields = fields


def _sum(first: Field, second: Field) -> Field:
    before = merged(first.before, second.before)
    after = merged(first.after, second.after)
    return Field(before=before, after=after, values=first.values + second.values)
