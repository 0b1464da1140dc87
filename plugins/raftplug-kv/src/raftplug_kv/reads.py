"""Ranges, pages, compares and events of a `Store`, as answers of bounded size."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import compress, islice, repeat
from typing import Any, Final

from raftplug_kv.errors import ResponseTooLarge
from raftplug_kv.records import FIELDS, HEAD, deletion, numbers, row, stamp
from raftplug_kv.requests import Request
from raftplug_kv.store import Event, Store

PAGE_BYTES: Final = 1 << 20
"""A page or a fragment ends with the item that exceeds this."""
ANSWER_BYTES: Final = 8 << 20
"""No larger answer can be delivered."""
_ROW_BYTES: Final = 9  # The least that an answer needs for a key, beside the key and its value.
_MOST_REVISIONS: Final = 5_000  # Visited for one answer to a watch.
_MOST_KEYS: Final = 50_000  # In these revisions.
_FILTERED_KEYS: Final = 10_000  # Visited for one page.
_RUN: Final = 10_000  # Keys sorted by one call, which holds the GIL.
_SAMPLE: Final = 8
_record: Final = operator.itemgetter(1)
_BOUNDS: Final = (
    ("min_mod_revision", "max_mod_revision", FIELDS["MOD"]),
    ("min_create_revision", "max_create_revision", FIELDS["CREATE"]),
)
_bounds: Final = operator.itemgetter(*(name for each in _BOUNDS for name in each[:2]))
_RESULTS: Final = {"EQUAL": operator.eq, "NOT_EQUAL": operator.ne, "GREATER": operator.gt, "LESS": operator.lt}

Item = tuple[bytes, bytes]


def ranged(store: Store, request: Request, room: int | None) -> Request:
    """The answer to a range, within `room` bytes unless that is None.  `count` is that of the whole range."""
    store.check_revision(request["revision"])
    found, more = selected(store, request, room)
    count = 1 if found and not request["range_end"] else store.count(*_interval(request))
    has_value = not request["keys_only"]
    kvs = [row(key, record, has_value) for key, record in found]
    return {"revision": store.revision + store.is_changing(), "count": count, "more": more, "kvs": kvs}


def selected(store: Store, request: Request, room: int | None) -> tuple[list[Item], bool]:
    """The items of a range, and whether its limit cut some off.  Raises ResponseTooLarge."""
    if request["count_only"]:
        return [], False
    limit, order, target = min(request["limit"], 1 << 62), request["sort_order"], request["sort_target"]
    found: Iterable[Item] = store.range(*_interval(request), reverse=order == "DESCEND" and target == "KEY")
    if any(_bounds(request)):
        found = _matching(found, request)
    elif not request["range_end"]:
        return list(found), False
    elif limit > 0 and order == "NONE":
        found = islice(found, limit + 1)  # As in etcd, only these are sorted then.
    if target != "KEY":
        found = _sorted(found if limit > 0 else _fitting(found, request, room), target, order == "DESCEND", limit)
    rest = iter(found)
    return _fitting(islice(rest, limit) if limit > 0 else rest, request, room), next(rest, None) is not None


def _sorted(items: Iterable[Item], target: str, reverse: bool, limit: int) -> Iterator[Item]:
    found, field = list(items), FIELDS[target]
    values: list[Any] = [each[field] if target == "VALUE" else int.from_bytes(each[field]) for _, each in found]
    places: Iterable[int] = range(len(found))
    if 0 < limit < len(found) // _SAMPLE:  # Nothing beyond the limit of a sample is within the limit of all.
        edge = sorted(values[::_SAMPLE], reverse=reverse)[limit]
        places = compress(places, map(operator.ge if reverse else operator.le, values, repeat(edge)))
    rest, runs = iter(places), []
    while run := sorted(islice(rest, _RUN), key=values.__getitem__, reverse=reverse):
        runs.append(run)
    return map(found.__getitem__, merge(*runs, key=values.__getitem__, reverse=reverse))


def _interval(request: Request) -> tuple[bytes, bytes, int]:
    return request["key"], request["range_end"], max(0, request["revision"])


def _matching(items: Iterable[Item], request: Request) -> Iterable[Item]:
    for least, most, field in _BOUNDS:
        if request[least] or request[most]:
            items = _filtered(items, field, request[least], request[most] or 1 << 63)
    return items


def _filtered(items: Iterable[Item], field: slice, least: int, most: int) -> Iterator[Item]:
    low, high = stamp(max(0, least)), stamp(max(0, most))
    return (item for item in items if low <= item[1][field] <= high)


def _fitting(items: Iterable[Item], request: Request, room: int | None) -> list[Item]:
    if room is None:
        return list(items)
    found: list[Item] = []
    rest = iter(items)
    while part := list(islice(rest, 1_000)):
        room -= answer_bytes(part, request)
        if room < 0:
            raise ResponseTooLarge
        found += part
    return found


def answer_bytes(items: list[Item], request: Request) -> int:
    """The least size of items in the answer to a request."""
    if request.get("keys_only"):
        return sum([len(key) for key, _ in items]) + _ROW_BYTES * len(items)
    return sum([len(key) + len(record) for key, record in items]) + (_ROW_BYTES - HEAD) * len(items)


def check_answers(store: Store, requests: Iterable[Request], room: int) -> None:
    """Raise ResponseTooLarge if the answers to puts, deletes and ranges would not fit, judging by the present keys."""
    for each in requests:
        if each["op"] == "range":
            room -= answer_bytes(selected(store, each, room)[0], each)
        elif each["prev_kv"]:
            room -= answer_bytes(_fitting(store.range(each["key"], each.get("range_end", b"")), each, room), each)
        if room < 0:
            raise ResponseTooLarge


def visits(store: Store, request: Request) -> int:
    """About how many keys a range or a compare has to look at."""
    if not request["range_end"]:
        return 0
    count = store.count(request["key"], request["range_end"])
    if request["op"] != "range" or request["revision"] > 0 or request["sort_target"] != "KEY" or any(_bounds(request)):
        return count
    limit: int = request["limit"]
    return count // 100 + (0 if request["count_only"] else min(count, limit) if limit > 0 else count)


def holds(store: Store, compare: Request) -> bool:
    """Whether a compare is true for all keys of its range."""
    test, value = _RESULTS[compare["result"]], compare["value"]
    records = [*map(_record, store.range(compare["key"], compare["range_end"]))]
    if compare["target"] == "VALUE":
        return bool(records) and all(test(each[HEAD:], value) for each in records)
    place = [*FIELDS].index(compare["target"])
    return all(map(test, map(operator.itemgetter(place), map(numbers, records or [deletion(0)])), repeat(value)))


def page(store: Store, request: Request) -> Request:
    """The first keys of a range, as many as fit into a page.  Unlike `ranged` it counts nothing.

    A filtered page may end before it is full; `last` is then the last key that was examined.
    """
    store.check_revision(request["revision"])
    answer: Request = {"revision": store.revision, "more": False, "kvs": []}
    size, has_value = 0, not request["keys_only"]
    rest = store.range(*_interval(request), reverse=request["sort_order"] == "DESCEND")
    examined = list(islice(rest, _FILTERED_KEYS)) if any(_bounds(request)) else []
    for key, record in _matching(examined or rest, request):
        if size > PAGE_BYTES:
            return {**answer, "more": True}
        answer["kvs"].append(row(key, record, has_value))
        size += len(key) + (len(record) if has_value else HEAD)
    return {**answer, "more": True, "last": examined[-1][0]} if next(rest, None) else answer


def events(store: Store, watch: Request, first: int, start: int) -> tuple[list[Any], list[int]]:
    """A watch's events from a revision and a position in it, and the cursor of the next ones."""
    found, cursor = _events(store, watch, first, start)
    return [[row(key, now), before and row(key, before)] for key, now, before in found], cursor


def _events(store: Store, watch: Request, first: int, start: int) -> tuple[list[Event], list[int]]:
    key, end = watch["key"], watch["range_end"]
    found: list[Event] = []
    size = least = keys = 0
    for number, revision in enumerate(store.changed_at(key, end, first, _MOST_REVISIONS) if first else (), 1):
        whole = len(found)
        for position, (each, now, before) in store.events(revision, key, end, start if revision == first else 0):
            if size >= PAGE_BYTES and watch["fragment"]:
                return found, [revision, position]
            size += len(each) + len(now) + (len(each) + len(before) if before else 0)
            if not watch["no_put" if len(now) >= HEAD else "no_delete"]:
                found.append((each, now, before))
                least += len(each) + max(0, len(now) - HEAD) + _ROW_BYTES
                if before:
                    least += len(each) + len(before) - HEAD + _ROW_BYTES
                if whole and least > 2 * PAGE_BYTES:  # A large revision gets an answer of its own.
                    return found[:whole], [revision]
                if least > ANSWER_BYTES and not watch["fragment"]:
                    raise ResponseTooLarge("the events of one revision exceed 8 MiB: watch with fragments")
        keys += len(store.changed(revision))
        if size >= PAGE_BYTES or number == _MOST_REVISIONS or keys > _MOST_KEYS:
            return found, [revision + 1]
    return found, [max(first, store.revision + 1)]
