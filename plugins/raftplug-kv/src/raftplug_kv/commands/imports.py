"""Reads the output of `etcdctl get -w json` and `consul kv export`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from raftplug import reading
from raftplug.errors import InvalidArgument
from raftplug.kit.ops import short
from raftplug_kv.commands.dumps import Item
from raftplug_kv.encoding import utf8


def read(document: Any, omitted: Counter[str]) -> Iterator[Item]:
    """Yield the keys of a parsed etcd or Consul export, numbered from 1.

    Keys with a lease and Consul's flags are not imported.  They are counted in `omitted`, under a description.

    Raises:
        InvalidArgument: the export is invalid or incomplete.
    """
    is_etcd = type(document) is dict and ("header" in document or "kvs" in document)
    rows = document.get("kvs", []) if is_etcd else document
    if type(rows) is not list:
        raise InvalidArgument("unknown format: expected a kv dump, `etcdctl get -w json` or `consul kv export`")
    if is_etcd and document.get("more"):
        raise InvalidArgument('the etcd export is incomplete ("more": true): export it again without a limit')
    # etcd leaves out an empty value, so loading an export without values would empty every key.
    has_values = any(type(row) is not dict or row.get("value") is not None for row in rows)
    if is_etcd and (rows or document.get("count")) and not has_values:
        raise InvalidArgument(
            "the etcd export has no values: export it again without --keys-only or --count-only; if all values really "
            'are empty, add "value": "" to one entry'
        )
    seen: set[bytes] = set()
    for number, row in enumerate(rows, 1):
        where = f"entry {number}"
        if type(row) is not dict:
            raise InvalidArgument(f"{where}: expected an object, not {short(row)}")
        fields = {name.lower(): value for name, value in row.items()}  # Consul's HTTP API capitalizes them.
        if not is_etcd and not fields.keys() >= {"key", "flags", "value"}:
            raise InvalidArgument(f'{where}: an entry of a Consul export has "key", "flags" and "value"')
        key = (_base64 if is_etcd else utf8)(fields.get("key"), f"{where}: the key")
        value = b"" if fields.get("value") is None else _base64(fields["value"], f"{where}: the value")
        if not key or key in seen:
            raise InvalidArgument(f"{where}: the key {short(key)} is empty or a duplicate")
        seen.add(key)
        if fields.get("lease") not in (None, 0, "0"):
            omitted["keys with a lease"] += 1
            continue
        if fields.get("flags"):
            omitted["Consul flags (their keys are loaded)"] += 1
        yield Item(number, key, value, "imported")


def _base64(value: Any, what: str) -> bytes:
    data = utf8(value, what)
    try:
        return reading.base64(data)
    except InvalidArgument:
        raise InvalidArgument(f"{what} is not base64") from None
