"""The digest by which a receipt of release 0.4.0, or of its rules, knows its call."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from hashlib import blake2b
from inspect import Signature
from itertools import chain, combinations, islice
from typing import Any, Final

from raftplug import codec
from raftplug.classes.ledger.marks import defaults_of, ordered
from raftplug.typed.types import Types

DIGEST_BYTES: Final = 16
_SEARCHED_BYTES: Final = 32 << 10

_Part = tuple[str, Any]  # A class and its field; or an empty name and a parameter.


def digests_of(
    name: str, signature: Signature, types: Types, args: list[Any], kwargs: Any, marks: Any = None
) -> Iterator[bytes]:
    """Yield the digest of a call, then those that it may have had before an edit.

    An edit may have added any field that has its default here, and changed the default of any parameter.  It may
    also have moved the parameters that the call names.  The call's `marks` list their order in the caller's code.
    """
    given = signature.bind(*args, **kwargs).arguments
    yield from _digests(name, signature, types, given, [])
    match marks:
        case [[_, list(callers_order), *_]] if kwargs:
            yield from _digests(name, signature, types, given, callers_order)


def _digests(name: str, signature: Signature, types: Types, given: Any, order: list[Any]) -> Iterator[bytes]:
    """Yield the digests of a call with these bound arguments.  The parameters in `order` have their places in it."""
    places = {
        key: key if parameter.kind is parameter.KEYWORD_ONLY else position
        for position, (key, parameter) in enumerate(signature.parameters.items())
    }
    moved = {key: position for position, key in enumerate(order) if type(key) is str and key in places}
    values = {key: moved.get(key, places[key]) for key in {**moved, **places} if key in given}
    defaults = {key: signature.parameters[key].default for key in values}
    usual = {key for key, default in defaults.items() if type(given[key]) is type(default) and given[key] == default}

    def data(keeps: Callable[[str, Any, Any], bool], changed: tuple[_Part, ...] = ()) -> bytes:
        sent = [key for key in values if (key in usual) == (("", key) in changed)]
        return codec.encode([name, [[values[key], _sorted(given[key], keeps)] for key in sent]], codec.SNAPSHOT_DEPTH)

    def note(kind: str, field: Any, value: Any) -> bool:
        if defaults_of(types, kind).get(field) == codec.encode(ordered(value), codec.SNAPSHOT_DEPTH):
            fields[kind, field] = codec.encode(value)
        return True

    first = data(lambda *_: True)
    yield blake2b(first, digest_size=DIGEST_BYTES).digest()
    if len(first) > _SEARCHED_BYTES:
        return
    fields: dict[_Part, bytes] = {}
    data(note)
    parts = [*fields, *(("", key) for key in values if key in usual)]
    edits = chain.from_iterable(combinations(parts, count) for count in range(1, len(parts) + 1))
    for edit in islice(edits, _SEARCHED_BYTES // len(first)):
        added = {each: fields.get(each) for each in edit}
        earlier = data(lambda kind, field, value: added.get((kind, field)) != codec.encode(value), edit)  # noqa: B023
        yield blake2b(earlier, digest_size=DIGEST_BYTES).digest()


def _sorted(plain: Any, keeps: Callable[[str, Any, Any], bool]) -> Any:
    match plain:
        case {"~object": [str(kind), dict(fields)]} if len(plain) == 1:
            kept = {key: each for key, each in fields.items() if keeps(kind, key, each)}
            if type(unset := kept.get("~unset")) is dict and len(kept) < len(fields):  # Of a pydantic model.
                kept["~unset"] = {"~tuple": [each for each in unset.get("~tuple", ()) if each in kept]}
                if not kept["~unset"]["~tuple"]:
                    del kept["~unset"]
            return {"~object": [kind, _sorted(kept, keeps)]}
        case dict():
            return {key: _sorted(plain[key], keeps) for key in sorted(plain, key=codec.encode)}
    return [_sorted(each, keeps) for each in plain] if type(plain) in (list, tuple) else plain
