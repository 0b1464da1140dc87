"""`Catalog`: client access to the store's value formats (msgpack, text or raw) and to its separate string keys."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from raftplug.errors import InvalidArgument
from raftplug.kit.batching import batches
from raftplug.kit.ops import short
from raftplug_kv.client import KV, KeyValue
from raftplug_kv.encoding import (
    changes_meaning,
    decoded,
    encoded,
    from_text,
    is_misleading,
    may_be_text,
    to_json,
    to_text,
)
from raftplug_kv.errors import InvalidValue
from raftplug_kv.requests import Request

_MAX_KEYS: Final = 1_000  # Per "formats" query.
_MAX_BYTES: Final = 64 << 10


class Catalog:
    """Converts values between the text that users type and the msgpack that a `DistributedDict` stores.

    With `raw`, values are never converted.
    """

    def __init__(self, kv: KV, raw: bool = False) -> None:
        self._kv = kv
        self._raw = raw

    def record(self, prefix: bytes, *, waits: bool = True) -> None:
        """Record in the store that a key prefix belongs to a `DistributedDict`, so that its values count as msgpack.

        Does nothing if this prefix, or a shorter one that covers it, is already recorded.

        Raises:
            Unsupported: the group is below state machine version 5.  With `waits`, only after the timeout.
        """
        if self._formats([[prefix, 0]]) != ["dict"]:
            change = self._kv.change if waits else self._kv._change_now
            change({"op": "use_dict", "prefix": prefix})

    def dicts(self) -> Iterator[bytes]:
        """Yield the recorded `DistributedDict` prefixes, sorted."""
        start = b""
        while found := self._kv.ask({"op": "dicts", "start": start})["items"]:
            yield from found
            start = found[-1] + b"\0"

    def texts(self, prefix: str = "") -> Iterator[list[Any]]:
        """Yield `[key, value]` for the text keys under `prefix`, sorted.

        Text keys are a separate key space of the store, with strings as keys and plain data as values.
        """
        start = prefix
        while found := self._kv.ask({"op": "texts", "start": start, "prefix": prefix})["items"]:
            yield from found
            start = found[-1][0] + "\0"

    def typed(self, found: Sequence[KeyValue]) -> set[bytes]:
        """Return those keys in `found` whose values are stored as the text that a user entered, not as msgpack.

        That happens if a value is entered before its key's prefix is known to belong to a `DistributedDict`.
        """
        versions: list[list[Any]] = [[each.key, each.mod_revision] for each in found if may_be_text(each.value)]
        return {key for (key, _), format in zip(versions, self._formats(versions), strict=True) if format == "text"}

    def owned(self, found: Sequence[KeyValue]) -> set[bytes]:
        """Return the keys that lie under a recorded `DistributedDict` prefix."""
        formats = self._formats([[each.key, 0] for each in found])
        return {each.key for each, format in zip(found, formats, strict=True) if format == "dict"}

    def shown(self, found: Sequence[KeyValue], quoted: bool = False) -> list[KeyValue]:
        """Prepare keys for display: convert `DistributedDict` values to the text that a user would type.

        With `quoted`, the string values of a dict are shown in quotes, as JSON.
        """
        formats = self._formats([[each.key, each.mod_revision] for each in found])
        owned = self.owned(found) if quoted and "text" in formats else set()
        shown = []
        for each, format in zip(found, formats, strict=True):
            if format == "text" and each.key in owned:
                shown.append(as_text(each._replace(value=_stored(each.value)), quoted))
            else:
                shown.append(as_text(each, quoted) if format == "dict" else each)
        return shown

    def encode(self, requests: Sequence[Request], warn: Callable[[bytes], None] | None = None) -> list[bytes]:
        """Convert user-entered values to msgpack, in place, if their keys belong to a `DistributedDict`.

        Args:
            requests: puts and compares.
            warn: called with each key whose value is taken as a string although it looks like another type.  If it
                is given, a put into a dict raises InvalidArgument instead where the string would be misread.

        Returns:
            The keys outside any dict whose values are text.  Pass them to `txn`, which marks the values as text so that
            a dict created later reads them correctly.
        """
        if self._raw:
            return []
        typed = []
        for each, format in zip(requests, self._formats([[each["key"], 0] for each in requests]), strict=True):
            is_text = may_be_text(each["value"])
            if warn and is_text and is_misleading(each["value"].decode(), in_dict=format == "dict"):
                if format == "dict" and each.get("op") == "put":
                    _refuse_if_misread(each["value"].decode())
                warn(each["key"])
            if format == "dict":
                each["value"] = _stored(each["value"])
            elif is_text:
                typed.append(each["key"])
        return typed

    def txn(self, txn: Request, typed: list[bytes]) -> Any:
        """Execute a transaction, and have the store record that the values of the keys in `typed` were entered as text.

        A `DistributedDict` that later reads these values then does not mistake them for msgpack.
        """
        return self._kv.change({"op": "typed", "txn": txn, "keys": typed} if typed else txn)

    def _formats(self, versions: list[list[Any]]) -> list[str]:
        if self._raw:
            return ["raw"] * len(versions)
        return [each for query in format_queries(versions) for each in self._kv.ask(query)["formats"]]


def format_queries(versions: list[list[Any]]) -> Iterator[Request]:
    """Yield the queries that ask the store for the format of each value that is listed as `[key, mod revision]`.

    A long list is split, so that each query has a bounded size.
    """
    for part in batches(versions, lambda each: len(each[0]), _MAX_KEYS, _MAX_BYTES):
        yield {"op": "formats", "versions": part}


def _refuse_if_misread(text: str) -> None:
    if changes_meaning(text):
        raise InvalidArgument(
            f"{short(text)} is not JSON, so the dict would read it as a string, which is true: write JSON such as "
            """false, null, 0.5 or '["a"]', or '"…"' if you mean a string. In a transaction, put that JSON inside """
            "the value's string"
        )


def _stored(entered: bytes) -> bytes:
    """Convert user input to the msgpack that a `DistributedDict` stores.  Input that is not UTF-8 is unchanged."""
    try:
        return encoded(from_text(entered.decode()))
    except UnicodeDecodeError:
        return entered


def as_text(found: KeyValue, quoted: bool = False) -> KeyValue:
    """Return a `DistributedDict` item with its value as a user would type it, or unchanged if that is impossible."""
    try:
        text = (to_json if quoted else to_text)(decoded(found.key, found.value))
    except InvalidValue:
        return found
    return found if text is None else found._replace(value=text.encode())
