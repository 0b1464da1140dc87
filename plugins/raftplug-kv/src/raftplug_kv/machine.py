"""`Machine`: the state machine "kv"."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future
from functools import partial
from itertools import chain
from random import Random
from typing import Any, Final

import msgpack

from raftplug import ApplyContext, Snapshot, StateMachine, Wait
from raftplug.errors import QuotaExceeded
from raftplug.kit.ops import short
from raftplug.kit.state import digest_of
from raftplug.leases import LeaseExists, Leases, UnknownLease
from raftplug_kv import background, errors, quota, reads, snapshots, values
from raftplug_kv.formats import MOST_PREFIX_BYTES, Formats
from raftplug_kv.records import HEAD, numbers, pack_with_crc, row
from raftplug_kv.requests import Request, complete
from raftplug_kv.store import ALL, Store
from raftplug_kv.traces import Traces, common_prefix
from raftplug_kv.values import Values, kind

KEPT_REVISIONS: Final = 100_000
"""After so many further revisions, older versions are compacted, unless `history_bytes` was raised."""
LEAST_TTL_S: Final = 2
MOST_TTL_S: Final = 9_000_000_000

_USUAL_HISTORY_BYTES: Final = 64 << 20
_STEP: Final = KEPT_REVISIONS // 10
_PROGRESS: Final = 1_000  # After so many revisions a watch gets another cursor, also without events.
# A running watch is a round trip behind the writers.  This much compacted history stays for it, for this long.
_GRACE_BYTES: Final = 1 << 20
_GRACE_US: Final = 10_000_000
_SWEEP_KEYS: Final = 200  # Whose compacted versions one step frees.  More would count as a slow entry.
_SWEEP_US: Final = 5_000  # Between two steps.
_MOST_TOPICS: Final = 1_000  # A revision with more keys wakes all watches instead.
_MOST_VISITS: Final = 100_000  # Keys that the ranges and compares of a request may look at, beside one scan.
_SLOW_VISITS: Final = 25_000  # A range that looks at more keys is answered in another thread.
_COMPACTION: Final = "compaction"  # The topic of all watches: a str, as keys are bytes.
_CHANGES: Final = ("put", "delete_range", "txn", "compact", "lease_grant", "lease_revoke", "lease_keepalive")
_TRANSITIONS: Final = frozenset((*values.CHANGES, *_CHANGES, "several"))
_TRANSITIONS_2: Final = _TRANSITIONS | {"dict", "put_all", "typed"}
_KNOWN: Final = {1: _TRANSITIONS, 2: _TRANSITIONS_2, 3: _TRANSITIONS_2 | {"lease_keepalive_all"}}
_METHODS: Final = {op: sys.intern(f"_{op}") for op in _KNOWN[3]}  # Only interned names hit the method cache.
IN_SEVERAL: Final = frozenset(("put", "delete_range", "txn"))
QUERIES: Final = frozenset(
    ("get", "range", "page", "watch", "lease", "leases", "status", "several", "formats", "dicts", "texts")
)
_ASKS: Final = {op: sys.intern(f"_ask_{op}") for op in QUERIES}


class Machine(StateMachine):
    """The state machine "kv": byte keys with revisions, and text keys with plain data.  See docs/kv.md.

    Attributes:
        salt: tells the cluster and its members from those of others.  It is empty in a store that clients may have
            known before version 3.
    """

    stable_transitions = True
    version = 3

    def __init__(self) -> None:
        self._values = Values()
        self._store = Store()
        self._leases = Leases()
        self._time_us = 0  # Of the last entry.
        self._formats = Formats()
        self._version = 1  # At which the group applies.
        self.salt = ""
        self._grace_ends: int | None = None
        self._sweep_at = 0
        self._visits = 0  # Of the request that is being executed.

    def upgraded(self, at: ApplyContext) -> None:
        """Switch to the behaviour and the snapshot layout of the group's new version."""
        if self._version == 1 and at.version > 2 and self._store.revision == 1 and not self.size():
            self.salt = at.random().randbytes(8).hex()
        self._set_version(at.version)

    def _set_version(self, version: int) -> None:
        self._version = version
        if version > 2:
            self._store.pack = pack_with_crc

    def restored(self, at: ApplyContext) -> None:
        """Skip every revision that the group may have handed out before it was restored."""
        self._store.jump(max(at.serial, self._store.revision + 1))
        at.touch(_COMPACTION)

    # -- transitions -----------------------------------------------------------------------------------------------

    def apply_at(self, transition: Any, at: ApplyContext) -> Any:
        """Apply a transition.

        Raises:
            ValueError: the transition is invalid, or conflicts with the state; nothing was changed.
        """
        if not at.wall_us and not at.time_us and at.client:  # Logged without time, so by a release with text keys only.
            _op(transition, frozenset(values.CHANGES))
            return self._values.apply(transition)
        if self._version > 2 and (answers := self._put_each([transition], at)):
            return answers[0]
        op = _op(transition, _KNOWN[self._version])
        if op in values.CHANGES and (op != "put" or type(transition.get("key")) is not bytes):
            return self._values.apply(transition, partial(self._admit, at=at) if self._version >= 2 else None)
        if op == "txn" and self._version > 2 and type(transition.get("most_operations")) is int:
            request = {**transition}
            most = request.pop("most_operations")
            answer = self._txn(complete(request, most), at)
        else:
            answer = getattr(self, _METHODS[op])(complete(transition), at)
        self._end(at)
        return answer

    def _several(self, several: Request, at: ApplyContext) -> list[Any]:
        """Apply transitions one after the other, as if each had come by itself."""
        if self._version > 2 and (answers := self._put_each(several["requests"], at)):
            return answers
        return self._each(several["requests"], IN_SEVERAL, lambda transition: self.apply_at(transition, at))

    def _each(self, requests: list[Any], known: frozenset[str], execute: Callable[[Any], Any]) -> list[Any]:
        """The answer to each request, or the name and the text of its error.

        Once there are too many bytes of answers, or too many keys were visited, the rest gets None and is not executed.
        """
        answers: list[Any] = []
        size = self._visits = 0
        pack = msgpack.Packer().pack
        for request in requests:
            answer = None
            if size <= reads.PAGE_BYTES and self._visits <= _MOST_VISITS // 4:
                try:
                    _op(request, known)
                    answer = execute(request)
                    size += len(pack(answer))
                except QuotaExceeded as error:
                    answer = [error.kind, error.message]
                except ValueError as error:
                    answer = [type(error).__name__, str(error)]
            answers.append(answer)
        return answers

    def _admit(self, growth: int, at: ApplyContext) -> None:
        if self._version >= 2:
            quota.admit(growth, self.size(), at.max_state_bytes)

    def _has_room(self, keys: Collection[bytes], values: Iterable[bytes], at: ApplyContext) -> bool:
        """Whether the quota would allow the puts even if all their keys were new."""
        most = sum(map(len, keys)) + sum(map(len, values)) + quota.KEY_BYTES * len(keys)
        return not 0 < at.max_state_bytes < self.size() + most

    def _admit_puts(self, requests: list[Request], at: ApplyContext) -> None:
        if not self._has_room([each["key"] for each in requests], [each.get("value", b"") for each in requests], at):
            self._admit(quota.growth(self._store, requests), at)

    def _put_each(self, requests: list[Any], at: ApplyContext) -> list[Any] | None:
        """Give each put a revision, and tend the history once.  None, unless all are plain and surely fit the quota."""
        keys, values = [], []
        for each in requests:
            if not _is_plain_put(each):
                return None
            keys.append(each["key"])
            values.append(each["value"])
        if not self._has_room(keys, values, at):
            return None
        first = self._store.revision + 1
        self._store_values(zip(keys, values, strict=True), apart=True)
        self._tend(keys, at)
        return [{"revision": revision} for revision in range(first, first + len(keys))]

    def _txn(self, txn: Request, at: ApplyContext) -> Request:
        """Execute one of two lists of requests."""
        most = self._visits + len(self._store) + _MOST_VISITS
        path = self._path(txn, most)
        requests = list(_taken(txn, iter(path)))
        ranges = [each for each in requests if each["op"] == "range"]
        for each in requests:  # Of several errors, etcd tells of the first put first.
            if each["op"] == "put":
                self._check_put(each)
        for each in ranges:
            if each["revision"] < min(0, self._store.compacted):  # Elsewhere that is the present one.
                raise errors.compacted()
            self._store.check_revision(each["revision"])
        if self._version >= 2:
            self._visit(ranges, most)
            reads.check_answers(self._store, requests)
            self._admit_puts(requests, at)
        return self._run_txn(txn, iter(path))

    def _put(self, put: Request, at: ApplyContext) -> Request:
        if put["lease"] and put["lease"] not in self._leases:  # As in etcd, the first error; in a txn it is the last.
            raise errors.LeaseNotFound
        self._check_put(put)
        self._admit_puts([put], at)
        return self._run_put(put)

    def _delete_range(self, request: Request, at: ApplyContext) -> Request:
        if self._version >= 2:
            reads.check_answers(self._store, [request])
        return self._run_delete(request)

    def _compact(self, request: Request, at: ApplyContext) -> Request:
        self._compact_to(request["revision"], at, _GRACE_BYTES)
        if self._version >= 2:
            self._grace_ends = at.time_us + _GRACE_US
        return {"revision": self._store.revision}

    def _compact_to(self, revision: int, at: ApplyContext, spare_bytes: int = 0) -> None:
        previous = self._store.compacted
        self._store.compact(revision)
        if self._version < 2:  # Its snapshots have no traces, so watches rely on history that is freed one step late.
            self._store.forget(previous)
            self._store.sweep(sys.maxsize)
            self._store.drop_traces()
        else:
            self._forget(at, spare_bytes)
        at.touch(_COMPACTION)

    def _forget(self, at: ApplyContext, spare_bytes: int = 0) -> None:
        self._store.forget(self._store.compacted, spare_bytes)
        self._sweep(at)

    def _sweep(self, at: ApplyContext, keys: int = 0) -> None:
        self._store.sweep(max(keys, _SWEEP_KEYS))
        self._sweep_at = at.time_us + _SWEEP_US
        if not self._store.unswept:
            self._formats.prune(self._store)

    def _dict(self, request: Request, at: ApplyContext) -> Request:
        """Record the prefix of a DistributedDict, or drop the record."""
        prefix = request["prefix"][:MOST_PREFIX_BYTES]
        if request["remove"]:
            self._formats.remove(prefix)
        elif prefix not in self._formats.prefixes:
            self._admit(len(prefix) + quota.KEY_BYTES, at)
            self._formats.add(prefix, self._store)
        return {"revision": self._store.revision}

    def _put_all(self, request: Request, at: ApplyContext) -> Request:
        """Store any number of `[key, value]` at one revision."""
        items = request["items"]
        are_pairs = {list}.issuperset(map(type, items)) and {2}.issuperset(map(len, items))
        are_bytes = are_pairs and {bytes}.issuperset(map(type, chain.from_iterable(items)))
        if not are_bytes or b"" in (found := dict(items)):
            raise errors.InvalidRequest("put_all: items must be a list of [key, value], with keys that are not empty")
        if not self._has_room(found, found.values(), at):
            self._admit_puts([{"op": "put", "key": key, "value": value} for key, value in found.items()], at)
        self._store_values(found.items())
        return {"revision": self._revision()}

    def _typed(self, request: Request, at: ApplyContext) -> Request:
        """Execute a txn, and record that the values which it gives these keys are text."""
        if any(type(key) is not bytes for key in request["keys"]):
            raise errors.InvalidRequest("typed: keys must be a list of bytes")
        answer = self._txn(complete({**request["txn"], "op": "txn"}), at)
        for key in request["keys"]:
            if (found := self._store.get(key)) and (mod := numbers(found)[0]) > self._store.revision:
                self._formats.typed[key, mod] = None
        return answer

    def _lease_grant(self, request: Request, at: ApplyContext) -> Request:
        """Grant a lease; without an id it gets one."""
        id, ttl, random = request["id"], max(request["ttl"], LEAST_TTL_S), at.random()
        if ttl > MOST_TTL_S:
            raise errors.OutOfRange("etcdserver: too large lease TTL")
        while not id or (id in self._leases and not request["id"]):
            id = random.getrandbits(62 if self._version < 2 else 53)  # Random, so a restore repeats none.
        self._admit(0 if id in self._leases else quota.LEASE_BYTES, at)
        try:
            self._leases.grant(id, ttl, at, **({"most_s": MOST_TTL_S} if self._version > 2 else {}))
        except LeaseExists:
            raise errors.LeaseExists from None
        return {"revision": self._store.revision, "id": id, "ttl": ttl}

    def _lease_revoke(self, request: Request, at: ApplyContext) -> Request:
        try:
            keys = self._leases.revoke(request["id"])
        except UnknownLease:
            raise errors.LeaseNotFound from None
        self._remove(keys)
        return {"revision": self._revision()}

    def _lease_keepalive(self, request: Request, at: ApplyContext) -> Request:
        """Let a lease begin again.  The answer has its TTL, or 0 if it has ended."""
        return {"revision": self._store.revision, "id": request["id"], "ttl": self._renew(request["id"], at)}

    def _lease_keepalive_all(self, request: Request, at: ApplyContext) -> Request:
        if not {int}.issuperset(map(type, request["ids"])):
            raise errors.InvalidRequest("lease_keepalive_all: ids must be a list of numbers")
        return {"revision": self._store.revision, "ttls": [self._renew(id, at) for id in request["ids"]]}

    def _renew(self, id: int, at: ApplyContext) -> int:
        if id not in self._leases:
            return 0
        self._leases.renew(id, at)
        return int(self._leases.ttl(id))

    def due(self) -> int | None:
        due, grace = self._leases.due(), self._grace_ends
        if self._store.unswept:
            due = self._sweep_at if due is None else min(due, self._sweep_at)
        return due if grace is None else grace if due is None else min(due, grace)

    def tick(self, at: ApplyContext) -> None:
        """Expire the leases that are due, and delete the keys of each in one revision."""
        if self._grace_ends is not None and self._grace_ends <= at.time_us:
            self._grace_ends = None
            self._forget(at)
        elif self._store.unswept and self._sweep_at <= at.time_us:
            self._sweep(at)
        for _, keys in self._leases.expire(at):
            self._remove(keys)
            self._end(at)

    # -- requests in a txn -----------------------------------------------------------------------------------------

    def _path(self, txn: Request, most_visits: int) -> list[bool]:
        """Whether the compares hold: those of the txn, then of each txn in the branch that is taken."""
        if self._version >= 2:
            self._visit(txn["compare"], most_visits)
        path = [all(reads.holds(self._store, each) for each in txn["compare"])]
        for request in txn["success" if path[0] else "failure"]:
            if request["op"] == "txn":
                path += self._path(request, most_visits)
        return path

    def _visit(self, requests: list[Request], most: int) -> None:
        for each in requests:
            self._visits += reads.visits(self._store, each)
            if self._visits > most:
                raise errors.InvalidRequest("the ranges and compares of this txn scan too many keys: split it")

    def _check_put(self, put: Request) -> None:
        if (put["ignore_value"] or put["ignore_lease"]) and self._store.get(put["key"]) is None:
            raise errors.InvalidRequest("etcdserver: key not found")
        if put["lease"] and put["lease"] not in self._leases:
            raise errors.LeaseNotFound

    def _run_txn(self, txn: Request, path: Iterator[bool]) -> Request:
        succeeded, responses = next(path), []
        run: dict[str, Callable[[Request], Request]] = {
            "range": lambda request: reads.ranged(self._store, request, None),
            "put": self._run_put,
            "delete_range": self._run_delete,
            "txn": lambda request: self._run_txn(request, path),
        }
        for request in txn["success" if succeeded else "failure"]:
            responses.append({"op": request["op"], **run[request["op"]](request)})
        return {"revision": self._revision(), "succeeded": succeeded, "responses": responses}

    def _run_put(self, put: Request) -> Request:
        key, value, lease = put["key"], put["value"], put["lease"]
        before = self._store.get(key) if put["prev_kv"] or put["ignore_value"] or put["ignore_lease"] else None
        if before:
            value = before[HEAD:] if put["ignore_value"] else value
            lease = numbers(before)[3] if put["ignore_lease"] else lease
        self._store_values([(key, value)], lease)
        if lease:
            self._leases.attach(lease, key)
        answer = {"revision": self._store.revision + 1}
        return {**answer, "prev_kv": row(key, before) if before else None} if put["prev_kv"] else answer

    def _store_values(self, items: Iterable[tuple[bytes, bytes]], lease: int = 0, apart: bool = False) -> None:
        for former, key in self._store.put(items, lease, apart):
            self._leases.detach(former, key)

    def _run_delete(self, request: Request) -> Request:
        store, key, end = self._store, request["key"], request["range_end"]
        before = {"prev_kvs": [row(*each) for each in store.range(key, end)]} if request["prev_kv"] else {}
        for leases, keys in store.leased(key, end):
            self._leases.detach_all(leases, keys)
        count = store.delete_range(key, end)
        return {"revision": self._revision(), "deleted": count, **before}

    def _remove(self, keys: list[Any]) -> None:
        """Remove the keys of a lease that has ended."""
        self._store.delete_all(sorted(keys))

    def _revision(self) -> int:
        """The revision of the changes so far."""
        return self._store.revision + self._store.is_changing()

    def _end(self, at: ApplyContext) -> None:
        """Give the changes a revision, and compact what is too old."""
        self._tend(self._store.end(), at)

    def _tend(self, changed: list[bytes], at: ApplyContext) -> None:
        self._time_us = at.time_us
        store = self._store
        at.touch(*(changed if len(changed) <= _MOST_TOPICS else [_COMPACTION]))
        is_batch = self._version > 2 and len(changed) > 1  # Its last revision says nothing of how many it has.
        if store.unswept and changed and (is_batch or not store.revision % max(1, _SWEEP_KEYS // 2 // len(changed))):
            self._sweep(
                at, min(2 * len(changed), 10 * _SWEEP_KEYS)
            )  # Keeps pace with the writes, however rare ticks are.
        if 0 < at.history_bytes * 9 // 8 < store.history and self._version >= 2:
            oldest = store.keeping(at.history_bytes)
            if oldest > max(store.compacted, store.first):
                self._compact_to(oldest, at)
        if store.revision - store.compacted >= KEPT_REVISIONS + _STEP:
            is_raised = self._version > 2 and at.history_bytes > _USUAL_HISTORY_BYTES
            kept = at.history_bytes // quota.KEY_BYTES if is_raised else KEPT_REVISIONS  # No change costs less.
            oldest = store.ordinal(store.revision) - kept
            if oldest - store.ordinal(store.compacted) >= _STEP:
                self._compact_to(store.numbered(oldest), at)

    # -- queries ---------------------------------------------------------------------------------------------------

    def query(self, request: Any) -> Any:
        """Answer a query.

        Raises:
            ValueError: the query is invalid, or names something that does not exist.
        """
        op = _op(request, QUERIES)
        return self._values.get(request) if op == "get" else getattr(self, _ASKS[op])(complete(request))

    def is_slow(self, request: Request) -> bool:
        """Whether `query` may answer this range with a future, because it scans many keys."""
        if not request.get("range_end"):
            return False
        store, request = self._store, complete(request)
        if 0 < request["revision"] < store.revision:
            return store.extent(request["key"], request["range_end"]) > _SLOW_VISITS
        return reads.visits(store, {**request, "revision": 0}) > _SLOW_VISITS

    def _ask_range(self, request: Request) -> Request | Future[Request]:
        if request["range_end"]:
            if self.is_slow(request):
                return background.answer(partial(reads.ranged, self._store.frozen(), request, reads.ANSWER_BYTES))
            self._visits += reads.visits(self._store, request)
        return reads.ranged(self._store, request, reads.ANSWER_BYTES)

    def _ask_several(self, several: Request) -> list[Any]:
        return self._each(several["requests"], frozenset(("range",)), self._batched_range)

    def _batched_range(self, request: Request) -> Any:
        """None for a slow or oversized range, which the client then sends alone."""
        try:
            return None if self.is_slow(request) else self.query(request)
        except errors.ResponseTooLarge:
            return None

    def _ask_page(self, request: Request) -> Request:
        return reads.page(self._store, request)

    def _ask_watch(self, request: Request) -> Any:
        """The events from a revision on, and a cursor for those that follow.

        An int as the cursor is the first revision, or 0 for the next one, and is answered at once.  A list is the
        cursor of an earlier answer, which waits for events.  With `fragment` an answer may end within a revision.
        """
        store, key, end, cursor = self._store, request["key"], request["range_end"], request["cursor"]
        is_first = type(cursor) is int
        first, start = (cursor, 0) if is_first else _position(cursor)
        if first and ((is_first and first < store.compacted) or store.has_missed(key, end, first)):
            raise errors.compacted()
        events, following = reads.events(store, request, first, start)
        if len(following) > 1:
            return [following, {"revision": following[0], "events": events, "fragment": True}]
        is_behind = following[0] <= store.revision or following[0] - first >= _PROGRESS or first <= store.compacted
        if events or is_first or start or is_behind:
            return [following, {"revision": min(following[0] - 1, store.revision), "events": events}]
        prefix = b"" if end == ALL else common_prefix(key, end)
        return Wait(_COMPACTION, *([] if end else [key]), prefixes=[prefix] if end else [])

    def _ask_lease(self, request: Request) -> Request:
        """The remaining and the whole TTL of a lease, in seconds, -1 if there is none; its keys, or a page of them."""
        id = request["id"]
        if id not in self._leases:
            return {"revision": self._store.revision, "id": id, "ttl": -1, "granted": 0, "keys": []}
        left = max(0, self._leases.expires_at(id) - self._time_us) // 1_000_000
        keys: list[Any] = self._leases.keys(id) if request["keys"] else []
        if request["start"]:
            keys = _page(iter(sorted([key for key in keys if key >= request["start"]])), 4 * reads.PAGE_BYTES)
        elif sum(map(len, keys)) > reads.ANSWER_BYTES:
            raise errors.ResponseTooLarge("the keys of the lease exceed 8 MiB: read them in pages")
        return {
            "revision": self._store.revision,
            "id": id,
            "ttl": left,
            "granted": int(self._leases.ttl(id)),
            "keys": sorted(keys),
        }

    def _ask_leases(self, request: Request) -> Request:
        return {"revision": self._store.revision, "leases": sorted(self._leases)}

    def _ask_status(self, request: Request) -> Request:
        store = self._store
        restored = store.gaps[-1][1] if store.gaps else 0
        counts = {"keys": len(store), "leases": len(self._leases)}
        return {"revision": store.revision, "compacted": store.compacted, "restored": restored, **counts}

    def _ask_formats(self, request: Request) -> Request:
        """The format of each `[key, mod revision]`."""
        if any(type(each) is not list or [*map(type, each)] != [bytes, int] for each in request["versions"]):
            raise errors.InvalidRequest("formats: versions must be a list of [key, revision]")
        return {"revision": self._store.revision, "formats": [self._formats.of(*each) for each in request["versions"]]}

    def _ask_dicts(self, request: Request) -> Request:
        """A page of the dicts' prefixes; it is empty after the last one."""
        return {"revision": self._store.revision, "items": _page(self._formats.prefixes.irange(request["start"]))}

    def _ask_texts(self, request: Request) -> Request:
        """A page of text keys with their values; it is empty after the last one."""
        items = self._values.items(request["start"], request["prefix"], request["limit"])
        return {"revision": self._store.revision, "items": _page(items)}

    # -- snapshots and digests -------------------------------------------------------------------------------------

    def digest(self) -> bytes:
        """Return a 16-byte hash of the state."""
        return digest_of(self._values.sum.value(), self._store.sum, self._store.revision, self._formats.digest)

    def size(self) -> int:
        """Return the bytes that count towards the quota: current keys, values and leases, without history."""
        return self._values.size + self._store.size + self._formats.size + quota.LEASE_BYTES * len(self._leases)

    def state_sizes(self) -> dict[str, int]:
        """Return the sizes of the current state and of the history."""
        return {"state": self.size(), "history": self._store.history}

    def create_snapshot(self, last_included_index: int, last_included_term: int) -> Snapshot:
        return Snapshot(last_included_index, last_included_term, snapshots.to_plain(self._capture()))

    def set_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the state with that of a snapshot.

        Raises:
            ValueError: the snapshot is invalid; nothing was changed.
        """
        self._adopt(snapshots.from_plain(snapshot.data))

    def stream_snapshot(self, last_included_index: int, last_included_term: int) -> Iterator[bytes]:
        return snapshots.to_stream(self._capture())

    def load_snapshot(self, last_included_index: int, last_included_term: int, pieces: Iterator[bytes]) -> None:
        """Replace the state with the output of `stream_snapshot`.

        Raises:
            ValueError: the snapshot is invalid.  The previous state is discarded first, to save memory.
        """
        self.__init__()  # type: ignore[misc]
        try:
            self._adopt(snapshots.from_stream(pieces))
        except (StopIteration, TypeError, ValueError, LookupError) as error:
            raise ValueError(f"the kv machine cannot load this snapshot: {str(error) or 'it is truncated'}") from None

    def _capture(self) -> snapshots.State:
        store, header = self._store, {}
        if self._version >= 2 or store.gaps:  # Until then a member may run a release that reads only layout 2.
            header = {
                "layout": snapshots.LAYOUT if self._version > 2 else 3,
                "version": self._version,
                "gaps": store.gaps,
                "traces": [store.traces.horizon, store.traces.spans],
                "grace_ends": self._grace_ends,
                "unswept": [self._sweep_at, [*map(list, store.unswept)]],
                "formats": self._formats.snapshot(),
            } | ({"salt": self.salt} if self.salt else {})
        leases = [self._time_us, self._leases.snapshot()]
        parts = store.raw_snapshot() if self._version > 2 else store.snapshot(split=bool(header))
        return snapshots.State(header, self._values.snapshot(), leases, parts)

    def _adopt(self, state: snapshots.State) -> None:
        header = state.header
        self._values.restore(state.values)
        self._time_us, leases = state.leases
        self._leases.restore(leases)
        self._store = Store()
        self._store.restore(state.store, header.get("gaps", []), header.get("layout", 0) > 3)
        self._sweep_at, unswept = header.get("unswept", (0, ()))
        self._store.unswept += map(tuple, unswept)
        self._grace_ends = header.get("grace_ends")
        self._set_version(header.get("version", 1))
        self.salt = header.get("salt", "")
        self._formats = Formats(*header.get("formats", ()))
        if header:
            self._store.traces = Traces(*header["traces"])

    # -- examples for raftplug.testing.kits.machine ----------------------------------------------------------------

    @staticmethod
    def demo_workload() -> object:
        """Return the workload of `raftplug demo`."""
        from raftplug_kv import demo  # Imported here: a node does not need it.

        return demo

    @staticmethod
    def __raftplug_load__(number: int) -> Any:
        """Return a transition of the typical load, for `raftplug bench`: a new value for one of 10,000 keys."""
        return {"op": "put", "key": f"key-{number % 10_000}", "value": f"value-{number}"}

    def example_transition(self, random: Random) -> Any:
        """Return a random transition for the contract kit; most are valid in the current state."""
        if random.random() < 0.2:
            name, value = random.choice("abcdef"), random.choice([None, 1, 0.5, "text", b"bytes", [1, [2]], {"a": [3]}])
            op = random.choice(values.CHANGES)
            fields: Request = {
                "put": {"value": value},
                "append": {"value": "more"},
                "cas": {"expect": None, "value": value},
            }
            return {"op": op, "key": name, **fields.get(op, {})}
        key, lease = random.choice((b"a", b"b", b"ba", b"c")), random.choice([0, 0, *self._leases])
        put = {"op": "put", "key": key, "value": random.randbytes(3), "lease": lease}
        delete = {"op": "delete_range", "key": key, "range_end": random.choice((b"", b"c")), "prev_kv": True}
        compare = {"key": key, "target": "VERSION", "result": "LESS", "value": 2}
        get = {"op": "range", "key": key}
        unknown = {**put, "lease": 99}
        inner = {"op": "txn", "success": [{"op": "put", "key": b"d"}], "compare": [compare]}
        return random.choice(
            [
                *[put] * 3,
                delete,
                {
                    "op": "txn",
                    "compare": [compare],
                    "success": [put, inner, get],
                    "failure": [delete],
                },
                {"op": "several", "requests": [put, unknown, delete, put]},
                {"op": "compact", "revision": self._store.revision - random.randrange(3)},
                {"op": "lease_grant", "ttl": random.randrange(4), "id": random.randrange(9)},
                {"op": "lease_keepalive", "id": lease},
                {"op": "lease_keepalive_all", "ids": [lease, 99]},
                {"op": "lease_revoke", "id": lease},
            ]
        )

    def example_query(self, random: Random) -> Any:
        """Return a random query for the contract kit; most depend on the state."""
        key, end = random.choice((b"a", b"b", b"ba", b"c")), random.choice((b"", b"c", ALL))
        watch = {"op": "watch", "key": key, "range_end": end}
        return random.choice(
            [
                {"op": "get", "key": random.choice("abcdef")},
                {"op": "range", "key": key, "range_end": end, "limit": random.randrange(3)},
                {"op": "range", "key": key, "range_end": end, "revision": self._store.revision - 1},
                {"op": "page", "key": key, "range_end": end},
                {**watch, "cursor": 0},
                {**watch, "cursor": [self._store.revision + random.randrange(2)]},
                {"op": "several", "requests": [{"op": "range", "key": key}, {"op": "range"}]},
                {"op": "leases"},
                {"op": "status"},
            ]
        )


def _op(request: Any, known: frozenset[str]) -> str:
    if type(request) is not dict:
        raise ValueError(f'a dict like {{"op": …, "key": …}} is wanted, not {kind(request)}')
    op = request.get("op")
    if type(op) is not str or op not in known:
        raise ValueError(f"op must be one of {', '.join(sorted(known))}, not {short(op)}")
    return op


def _is_plain_put(request: Any) -> bool:
    """Whether it is a valid put without a lease or an option."""
    return (
        type(request) is dict
        and request.get("op") == "put"
        and type(request.get("value")) is bytes
        and type(key := request.get("key")) is bytes
        and bool(key)
        and (len(request) == 3 or (len(request) == 4 and type(request.get("lease")) is int and not request["lease"]))
    )


def _taken(txn: Request, path: Iterator[bool]) -> Iterator[Request]:
    """The puts, deletes and ranges that a txn will execute."""
    for request in txn["success" if next(path) else "failure"]:
        if request["op"] == "txn":
            yield from _taken(request, path)
        else:
            yield request


def _position(cursor: Any) -> tuple[int, int]:
    """The revision of a cursor, and the position among its changes."""
    if type(cursor) is not list or [*map(type, cursor)] not in ([int], [int, int]) or min(cursor) < 1:
        raise errors.InvalidRequest(
            f"watch: the cursor is that of an earlier answer, or a revision, not {short(cursor)}"
        )
    return cursor[0], sum(cursor[1:])


def _page(items: Iterator[Any], most: int = reads.PAGE_BYTES) -> list[Any]:
    """The first items, as many as fit into an answer."""
    page, size, pack = [], 0, msgpack.Packer().pack
    for item in items:
        page.append(item)
        size += len(pack(item))
        if size > most:
            break
    return page
