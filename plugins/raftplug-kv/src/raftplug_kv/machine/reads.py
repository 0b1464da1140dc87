"""Reads a `Store` as etcd's API does: ranges of keys, the compares of a transaction, and the events of a watch.

The store yields *items*: a key and its record (records.py).  A response represents each item as a *row*, a list of
these fields.

A request can select the whole store, but must not stall a replica or exhaust its memory.  So a response that cannot be
split raises `ResponseTooLarge` as soon as it exceeds its size limit (`room`), while `page` and `events` stop early and
say where to continue.  Transactions use these functions too, so the estimates of sizes and of visited keys determine
the outcomes of log entries.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import compress, islice, repeat
from typing import Any, Final

from raftplug_kv.errors import ResponseTooLarge
from raftplug_kv.machine.records import FIELDS, HEAD, deletion, numbers, row, stamp
from raftplug_kv.machine.store import Event, Store
from raftplug_kv.requests import Request

PAGE_BYTES: Final = 1 << 20
"""A page or a watch fragment ends with the item that takes it over this size."""
ANSWER_BYTES: Final = 8 << 20
"""The size of the largest response that can be delivered."""
_ROW_BYTES: Final = 9  # Minimum size of a row in a response, not counting the key and its value.
_MAX_REVISIONS: Final = 5_000  # Revisions visited per watch response.
_MAX_KEYS: Final = 50_000  # Changed keys in the revisions visited for one watch response.
_FILTERED_KEYS: Final = 10_000  # Keys examined per filtered page.
_RUN: Final = 10_000  # Keys per `sorted` call, which holds the GIL.
_SAMPLE: Final = 8  # For a sorted range with a small limit, every eighth key is sorted first to find a cutoff.
_KEYS_PER_SIZE_CHECK: Final = 1_000
_COUNTED_PER_VISIT: Final = 100  # Counting this many keys is charged as one visit.
_NO_LIMIT: Final = 1 << 62  # `islice` refuses a number beyond `sys.maxsize`.
_NO_REVISION: Final = 1 << 63  # Above all revisions.
_record: Final = operator.itemgetter(1)
_BOUNDS: Final = (
    ("min_mod_revision", "max_mod_revision", FIELDS["MOD"]),
    ("min_create_revision", "max_create_revision", FIELDS["CREATE"]),
)
"""The revision filters of a range: the request's minimum and maximum (0 means no bound), and the record's field."""
_bounds: Final = operator.itemgetter(*(name for least, most, _ in _BOUNDS for name in (least, most)))
_RESULTS: Final = {"EQUAL": operator.eq, "NOT_EQUAL": operator.ne, "GREATER": operator.gt, "LESS": operator.lt}

Item = tuple[bytes, bytes]


def ranged(store: Store, request: Request, room: int | None) -> Request:
    """Answer a range request.  Raises ResponseTooLarge if the response exceeds `room` bytes; None means no limit.

    "count" is the number of keys in the whole range, regardless of the limit and the filters.  In a transaction that
    has already written, "revision" is the revision that those writes will get.
    """
    store.check_revision(request["revision"])
    found, more = selected(store, request, room)
    count = 1 if found and not request["range_end"] else store.count(*_interval(request))
    has_value = not request["keys_only"]
    kvs = [row(key, record, has_value) for key, record in found]
    return {"revision": store.revision + store.is_changing(), "count": count, "more": more, "kvs": kvs}


def selected(store: Store, request: Request, room: int | None) -> tuple[list[Item], bool]:
    """Return the `(key, record)` pairs that a range request selects, in its order, and whether its limit cut any off.

    A record is a key's encoded value and metadata.  Raises ResponseTooLarge if the pairs would take more than `room`
    bytes in the response; None means no limit.
    """
    if request["count_only"]:
        return [], False
    limit = min(request["limit"], _NO_LIMIT)
    order = request["sort_order"]
    target = request["sort_target"]
    found: Iterable[Item] = store.range(*_interval(request), reverse=order == "DESCEND" and target == "KEY")
    if any(_bounds(request)):
        found = _matching(found, request)
    elif not request["range_end"]:  # A single key.
        return list(found), False
    elif limit > 0 and order == "NONE":
        found = islice(found, limit + 1)  # As in etcd, without a sort order the limit applies before sorting.
    if target != "KEY":
        if limit <= 0:  # Every item will be in the response, so check the size before sorting.
            found = _fitting(found, request, room)
        found = _sorted(found, target, reverse=order == "DESCEND", limit=limit)
    rest = iter(found)
    items = _fitting(islice(rest, limit) if limit > 0 else rest, request, room)
    return items, next(rest, None) is not None


def _sorted(items: Iterable[Item], target: str, reverse: bool, limit: int) -> Iterator[Item]:
    """Sort `(key, record)` pairs by `target`, a field of the encoded record such as "MOD" or "VALUE".

    If `limit` is positive, only the first `limit` + 1 pairs of the result are reliable; later ones may be omitted.
    """
    found = list(items)
    field = FIELDS[target]
    values: list[Any] = [each[field] if target == "VALUE" else int.from_bytes(each[field]) for _, each in found]
    positions: Iterable[int] = range(len(found))
    if 0 < limit < len(found) // _SAMPLE:
        # Sort a sample first.  It alone has `limit` + 1 values up to `cutoff`, so no value beyond `cutoff` can be among
        # the first `limit` + 1, and those values need no sorting.
        cutoff = sorted(values[::_SAMPLE], reverse=reverse)[limit]
        positions = compress(positions, map(operator.ge if reverse else operator.le, values, repeat(cutoff)))
    # One long `sorted` call would hold the GIL and block the node's event loop.  So sort short runs, and merge them.
    rest = iter(positions)
    runs = []
    while run := sorted(islice(rest, _RUN), key=values.__getitem__, reverse=reverse):
        runs.append(run)
    return map(found.__getitem__, merge(*runs, key=values.__getitem__, reverse=reverse))


def _interval(request: Request) -> tuple[bytes, bytes, int]:
    """Return a request's arguments for `Store.range` and `Store.count`.  Revision 0 means the current one."""
    return request["key"], request["range_end"], max(0, request["revision"])


def _matching(items: Iterable[Item], request: Request) -> Iterable[Item]:
    """Return the `(key, record)` pairs within the request's minimum and maximum mod and create revisions."""
    for least, most, field in _BOUNDS:
        if request[least] or request[most]:
            items = _filtered(items, field, request[least], request[most] or _NO_REVISION)
    return items


def _filtered(items: Iterable[Item], field: slice, least: int, most: int) -> Iterator[Item]:
    """Return the `(key, record)` pairs whose revision, the slice `field` of the record, is in [least, most]."""
    # Revisions are stored big-endian, so their bytes can be compared without decoding them.
    low = stamp(max(0, least))
    high = stamp(max(0, most))
    return (item for item in items if low <= item[1][field] <= high)


def _fitting(items: Iterable[Item], request: Request, room: int | None) -> list[Item]:
    """Collect `(key, record)` pairs in a list.  Raise ResponseTooLarge if they need over `room` bytes in the response.

    The size is checked after each chunk, so that a huge range fails early.  A `room` of None means no limit.
    """
    if room is None:
        return list(items)
    found: list[Item] = []
    rest = iter(items)
    while part := list(islice(rest, _KEYS_PER_SIZE_CHECK)):
        room -= answer_bytes(part, request)
        if room < 0:
            raise ResponseTooLarge
        found += part
    return found


def answer_bytes(items: list[Item], request: Request) -> int:
    """Return a lower bound on the bytes that these keys and their values take in the response to `request`."""
    if request.get("keys_only"):
        return sum([len(key) for key, _ in items]) + _ROW_BYTES * len(items)
    return sum([len(key) + len(record) for key, record in items]) + (_ROW_BYTES - HEAD) * len(items)


def check_answers(store: Store, requests: Iterable[Request], room: int) -> None:
    """Raise ResponseTooLarge if the responses to these puts, deletes and ranges would exceed `room` bytes in total.

    The estimate is based on the state before any of the requests is executed.
    """
    for request in requests:
        if request["op"] == "range":
            items, _ = selected(store, request, room)
            room -= answer_bytes(items, request)
        elif request["prev_kv"]:  # A put or a delete that returns what it replaces.
            items = _fitting(store.range(request["key"], request.get("range_end", b"")), request, room)
            room -= answer_bytes(items, request)
        if room < 0:
            raise ResponseTooLarge


def visits(store: Store, request: Request) -> int:
    """Estimate the cost of a range request or a compare, as the number of keys that it has to scan.

    A request for a single key costs nothing.  Merely counting keys is much cheaper than reading them.
    """
    if not request["range_end"]:
        return 0
    count = store.count(request["key"], request["range_end"])
    if request["op"] != "range" or request["revision"] > 0 or request["sort_target"] != "KEY" or any(_bounds(request)):
        return count  # A compare, or a range with a revision, sort field or filter, scans every key despite a limit.
    counting = count // _COUNTED_PER_VISIT
    if request["count_only"]:
        return counting
    limit: int = request["limit"]
    return counting + (min(count, limit) if limit > 0 else count)


def holds(store: Store, compare: Request) -> bool:
    """Return whether a compare is true for all keys of its range.

    As in etcd, if the range is empty, a compare of the value fails, and the version, revisions and lease count as 0.
    """
    test = _RESULTS[compare["result"]]
    value = compare["value"]
    records = [*map(_record, store.range(compare["key"], compare["range_end"]))]
    if compare["target"] == "VALUE":
        return bool(records) and all(test(record[HEAD:], value) for record in records)
    get_target = operator.itemgetter([*FIELDS].index(compare["target"]))  # `numbers` has the order of `FIELDS`.
    targets = map(get_target, map(numbers, records or [deletion(0)]))
    return all(map(test, targets, repeat(value)))


def page(store: Store, request: Request) -> Request:
    """Return the first keys of a range, up to its limit and about `PAGE_BYTES`.  "more" says whether keys may follow.

    Unlike a range response, a page has no total count.  If the request filters by revision, only a bounded number of
    keys is examined, so the page may end early.  "last" is then the last examined key, after which to continue.
    """
    store.check_revision(request["revision"])
    answer: Request = {"revision": store.revision, "more": False, "kvs": []}
    size = 0
    has_value = not request["keys_only"]
    rest = store.range(*_interval(request), reverse=request["sort_order"] == "DESCEND")
    examined = list(islice(rest, _FILTERED_KEYS)) if any(_bounds(request)) else []
    limit = request["limit"]
    for key, record in _matching(examined or rest, request):
        if size > PAGE_BYTES or 0 < limit <= len(answer["kvs"]):
            return {**answer, "more": True}
        answer["kvs"].append(row(key, record, has_value))
        size += len(key) + (len(record) if has_value else HEAD)
    return {**answer, "more": True, "last": examined[-1][0]} if next(rest, None) else answer


def events(store: Store, watch: Request, first: int, start: int) -> tuple[list[Any], list[int]]:
    """Return the next events for the watch request `watch`, and the cursor from which to continue.

    Reading starts at revision `first`, at index `start` among that revision's changes.  An event is a pair of the key's
    new state and its previous state (or None), each as a list of the fields of a `KeyValue`.

    The cursor is normally `[revision]`.  If the watch allows a response to end in the middle of a revision
    ("fragment"), it may be `[revision, index]`.
    """
    found, cursor = _events(store, watch, first, start)
    return [[row(key, record), previous and row(key, previous)] for key, record, previous in found], cursor


def _events(store: Store, watch: Request, first: int, start: int) -> tuple[list[Event], list[int]]:
    """Collect one response's worth of a watch's events, and return them with the cursor from which to continue.

    Reading starts at revision `first`, at index `start` among that revision's changes.  An event is `(key, record,
    previous record)`, where a record is an encoded version of the key.  The cursor is `[revision]`, or `[revision,
    index]` if the response ends in the middle of a revision, which only a watch with "fragment" allows.
    """
    range_start = watch["key"]
    range_end = watch["range_end"]
    found: list[Event] = []
    read_bytes = 0  # Size of the range's events, including those that the watch filters out.
    found_bytes = 0  # A lower bound on the size of the response.
    changed_keys = 0  # Keys changed by the visited revisions, including keys outside the range.
    revisions = store.changed_at(range_start, range_end, first, _MAX_REVISIONS) if first else ()
    for visited, revision in enumerate(revisions, 1):
        of_earlier_revisions = len(found)
        first_position = start if revision == first else 0
        for position, (key, record, previous) in store.events(revision, range_start, range_end, first_position):
            if read_bytes >= PAGE_BYTES and watch["fragment"]:
                return found, [revision, position]
            read_bytes += len(key) + len(record) + (len(key) + len(previous) if previous else 0)
            if watch["no_put" if len(record) >= HEAD else "no_delete"]:  # The record of a deletion is shorter.
                continue
            found.append((key, record, previous))
            found_bytes += len(key) + max(0, len(record) - HEAD) + _ROW_BYTES
            if previous:
                found_bytes += len(key) + len(previous) - HEAD + _ROW_BYTES
            if of_earlier_revisions and found_bytes > 2 * PAGE_BYTES:  # Send a large revision in a separate response.
                return found[:of_earlier_revisions], [revision]
            if found_bytes > ANSWER_BYTES and not watch["fragment"]:
                raise ResponseTooLarge("the events of one revision exceed 8 MiB: watch with fragments")
        changed_keys += len(store.changed(revision))
        if read_bytes >= PAGE_BYTES or visited == _MAX_REVISIONS or changed_keys > _MAX_KEYS:
            return found, [revision + 1]
    return found, [max(first, store.revision + 1)]
