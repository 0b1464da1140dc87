"""What processes report about their cluster keys, and whether their traffic is encrypted.  Reports hold no secrets."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from raftplug.base.ids import listed
from raftplug.wire.cluster_key import Key


class KeyReport(TypedDict):
    """One of a process's keys, as shown in its status and its discovery record."""

    id: int
    encrypts: bool


Reports = Mapping[str, list[KeyReport] | None]
"""The keys of each process, by its name; None if they are unknown."""


def report_keys(keys: Sequence[Key]) -> list[KeyReport]:
    """Return the "keys" field for a status or a discovery record.  The first key is the one used for sending."""
    return [KeyReport(id=key.id, encrypts=key.cipher is not None) for key in keys]


def keys_in(fields: Mapping[str, Any]) -> list[KeyReport] | None:
    """Parse the "keys" field.  Return None if it is invalid or missing."""
    if not isinstance(fields.get("keys"), list):
        return None
    keys = []
    for each in fields["keys"]:
        match each:
            case {"id": int(id), "encrypts": bool(encrypts)}:
                keys.append(KeyReport(id=id, encrypts=encrypts))
            case _:
                return None
    return keys


def describe_traffic(reports: Reports) -> str:
    """Describe whether traffic is encrypted.

    It is not fully encrypted while any process accepts a key that only signs, since a client may still use that key.
    """
    unknown = [name for name, keys in reports.items() if keys is None]
    encrypts = [key["encrypts"] for keys in reports.values() for key in keys or ()]
    known = [name for name in reports if name not in unknown]
    if not known:
        return "unknown"
    if not encrypts:
        text = "neither signed nor encrypted"
    elif all(encrypts):
        text = "encrypted"
    elif any(encrypts):
        text = "not fully encrypted"
    else:
        text = "signed, not encrypted"
    return f"unknown at {listed(unknown)}; {text} at {listed(known)}" if unknown else text


def describe_rotation(reports: Reports) -> str | None:
    """Describe which process has which keys.  Return None unless a process has two keys or the keys differ."""
    holders: dict[tuple[str, ...], list[str]] = {}
    for name, keys in reports.items():
        if keys:
            labels = tuple(f"{key['id']} ({'encrypts' if key['encrypts'] else 'signs'})" for key in keys)
            holders.setdefault(labels, []).append(name)
    if sum(map(len, holders)) <= 1:
        return None
    return "; ".join(f"key {', then '.join(labels)} at {listed(names)}" for labels, names in holders.items())
