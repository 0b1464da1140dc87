"""`Backend`: presents one group of a node as a member of an etcd cluster."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Collection, Mapping
from functools import partial
from hashlib import blake2b
from typing import Any, Final
from zlib import crc32

from raftplug import Node
from raftplug.errors import ClusterError, RaftplugError, TransitionFailed
from raftplug.kit.batching import Batcher, Ended, Waits, counted_as, nothing, reads
from raftplug.kit.listener import Listener
from raftplug.outcomes import set_executed
from raftplug.problems import problems_in
from raftplug_kv.errors import InvalidRequest
from raftplug_kv.etcd.addresses import client_urls
from raftplug_kv.etcd.buffers import Budget
from raftplug_kv.etcd.fanout import Fanout
from raftplug_kv.etcd.limits import Limits
from raftplug_kv.etcd.own_writes import OwnWrites
from raftplug_kv.etcd.renewals import Renewals
from raftplug_kv.etcd.requests import Json
from raftplug_kv.etcd.responses import AuthenticationOff, Responses, Unimplemented
from raftplug_kv.machine.machine import QUERIES
from raftplug_kv.requests import complete
from raftplug_kv.together import outcome, several

VERSION: Final = "3.6.8"
"""The etcd version that is reported to clients.  kubeadm requires 3.5.24, and etcd 3.7's Go client 3.6."""
VERSIONS: Final = {"etcdserver": VERSION, "etcdcluster": "3.6.0", "storage": "3.6.0"}
"""The response to GET /version."""
_CHECKED: Final = ("put", "delete_range", "txn")
_PLAIN_PUT: Final = frozenset(("op", "key", "value", "lease"))
_STATUS_S: Final = 1.0
_NUMBER: Final = (1 << 63) - 1


class Backend:
    """Batches etcd API requests to a group that runs "kv", and builds response messages with the builder `form`."""

    def __init__(self, node: Node, group: str, form: Responses, budget: Budget, limits: Limits | None = None) -> None:
        """Serve `group` through `node`.  `budget` limits the memory of large messages; `limits` are service options."""
        self.form = form
        self.limits = limits or Limits()
        self.renewals = Renewals(partial(node.propose, group=group), node.settings.max_transition_bytes)
        self.fanout = Fanout(self)
        self._salt = ""
        self.budget = budget
        self.watches = 0
        self._node = node
        self._group = group
        self._reads = reads(node, group)
        self._changes = Batcher(partial(node.propose, group=group), several, partial(outcome, TransitionFailed))
        self._own_writes = OwnWrites(node, group)
        self.waits = Waits(node, group)
        self._status: Json = {}
        self.own: Json = {}  # The cached fields of etcd's response header: cluster id, member id and Raft term.
        self._looked_at = -math.inf
        self._look: asyncio.Task[None] | None = None
        self._catching_up: asyncio.Task[None] | None = None
        self._has_caught_up = False

    def submit(self, op: str, request: Any, ended: Ended, *, size: int = 0, is_stale: bool = False) -> None:
        """Send a request to the state machine, and later call `ended` with the response or with an exception.

        `op` is the request's operation, and `size` its size in bytes, for batching.  With `is_stale`, a query reads
        this node's local state instead of being linearizable.  A range then still sees the node's acknowledged writes.
        """
        if op not in QUERIES:
            ended = partial(self._acknowledge, ended)
        if op in _CHECKED and not (op == "put" and request.get("key") and _PLAIN_PUT.issuperset(request)):
            try:
                self._check(request)
            except InvalidRequest as error:  # Invalid in any state, so do not propose it.
                asyncio.get_running_loop().call_soon(ended, error)
                return
        if op == "lease_keepalive":
            id = request.get("id", 0)
            self.renewals.renew([id]).add_done_callback(lambda done: done.cancelled() or ended(_renewal(id, done)))
        # A "lease" query reports the remaining TTL.  The state machine's clock advances only through log entries, so
        # commit an empty txn first to make that TTL accurate.
        elif op == "lease":
            self._changes.submit({"op": "txn"}, lambda _: self._reads.submit(request, ended, size), size)
        elif op in QUERIES and not is_stale:
            self._reads.submit(request, ended, size)
        elif op == "range" and (pending := self._own_writes.pending()):
            pending.add_done_callback(lambda _: self._read_after_wait(request, ended))
        elif op in QUERIES:
            self._read_locally(request, ended)
        elif _has_small_answer(request):
            self._changes.submit(request, ended, size)
        else:
            self._changes.follow(self._node.propose(request, group=self._group), ended)

    def _acknowledge(self, ended: Ended, found: Any) -> None:
        if type(found) is dict:
            self._own_writes.note(found.get("revision", 0))
        ended(found)

    def _read_locally(self, request: Any, ended: Ended) -> None:
        self._reads.follow(self._node.read_async(request, group=self._group, consistency="stale"), ended)

    def _read_after_wait(self, request: Any, ended: Ended) -> None:
        try:
            self._read_locally(request, ended)
        except RaftplugError as error:  # The node is stopping or overloaded, and `submit` has already returned.
            ended(error)

    def _check(self, request: Json) -> None:
        """Validate a transition.  Raises InvalidRequest.

        This service may be configured to allow more operations per transaction than the default (`txn_ops`).  If the
        request needs that, the higher limit is added to it, so that the state machine accepts it too.
        """
        try:
            complete(request)
        except InvalidRequest:  # Add the limit only if needed: only a txn has this field, from machine version 3 on.
            complete(request, self.limits.txn_ops)
            request["most_operations"] = self.limits.txn_ops

    def outcome(self, op: str, request: Any, size: int = 0, is_stale: bool = False) -> asyncio.Future[Any]:
        """Send a request to the state machine, and return a future for the response.

        If the request fails, the exception becomes the future's result instead of being raised.  `size` is the
        request's size in bytes, for batching.  With `is_stale`, a query reads this node's local state.
        """
        future = asyncio.get_running_loop().create_future()
        self.submit(op, request, partial(settle, future), size=size, is_stale=is_stale)
        return future

    def insist(self, transition: Json) -> asyncio.Future[Any]:
        """Propose a transition without a timeout, so that it waits out an outage, and return a future for the response.

        If the proposal fails, the exception becomes the future's result instead of being raised.
        """
        future = asyncio.get_running_loop().create_future()
        try:
            self._changes.follow(self._node.propose(transition, group=self._group, timeout=None), future.set_result)
        except RaftplugError as error:
            future.set_result(error)
        return future

    async def ask(self, request: Json, *, is_stale: bool = False) -> Any:
        """Send a request, and return the state machine's response or raise its error.

        With `is_stale`, a query reads this node's local state instead of being linearizable.
        """
        return checked(await self.outcome(request["op"], request, is_stale=is_stale))

    async def response(self, revision: int, **fields: Any) -> Json:
        """Build a response message with a header."""
        self._own_writes.note(revision)  # The responses about locks, elections and renewals do not come from `submit`.
        return {"header": {**await self.header(), "revision": self.form.scalar(revision)}, **self.form.fields(fields)}

    async def header(self) -> Json:
        """Return the header fields other than the revision: the cluster id, the member id and a recent term."""
        look = self.refresh_term()
        if look is not None:
            await asyncio.shield(look)
        return self.own

    def refresh_term(self) -> asyncio.Task[None] | None:
        """Start refreshing the cached header fields, such as the term, if they are over a second old.

        Returns the refresh task if the cache is so old that the request must wait for it, and otherwise None.
        """
        age_s = time.monotonic() - self._looked_at
        if age_s <= _STATUS_S:
            return None
        if self._look is None or self._look.done():
            self._look = asyncio.create_task(self._refresh())
        return self._look if age_s > 2 * _STATUS_S else None

    async def _catch_up(self) -> None:
        with contextlib.suppress(RaftplugError):
            await self._node.read_async(nothing, group=self._group)
            self._has_caught_up = True

    async def _refresh(self) -> None:
        """Read the node's status, and update the cached header fields: the cluster id, the member id and the term."""
        # The header depends on the "epoch", an offset that a restore from a backup sets through a log entry.  A node
        # that has just started may not have applied that entry, so do not cache its status until it has caught up.
        may_cache = self._has_caught_up
        if not may_cache and (self._catching_up is None or self._catching_up.done()):
            self._catching_up = asyncio.create_task(self._catch_up())
        try:
            status = await asyncio.to_thread(self._node.status, self._group)
            if not self._salt and status.get("machine_version", 0) > 2:
                with contextlib.suppress(RaftplugError), counted_as(0):
                    self._salt = await self._node.read_async(_salt_of, group=self._group, consistency="stale")
        except ClusterError as error:
            if self.own:
                return
            # Mark the error as "unknown whether executed": the header may be for the response to a successful write.
            set_executed(error, None)
            raise
        self._status, self._looked_at = (
            status,
            time.monotonic() if may_cache and not self._is_founding(status) else -math.inf,
        )
        # A restore sets the Raft term back, and clients such as Patroni avoid a node whose term is below one that they
        # have seen.  Adding the epoch keeps the reported term increasing.
        epoch = status.get("epoch") or 0
        self.own = {
            "cluster_id": self.form.scalar(self._number(f"{self._group}/{epoch}" if epoch else self._group)),
            "member_id": self.form.scalar(self._number(self._node.id)),
            "raft_term": self.form.scalar(epoch + status["term"]),
        }

    def _is_founding(self, status: Json) -> bool:
        """Return whether the group is new and empty, so that its etcd cluster and member ids may still change.

        The ids are hashed with a random salt, which an empty store gets when it leaves state machine version 1.
        """
        return status.get("machine_version", 1) == 1 and not status["sizes"].get("state")

    def _number(self, name: Any) -> int:
        """Derive an etcd cluster or member id, a 63-bit number, by hashing a name.

        The hash includes the store's salt, a random string that makes the ids differ between clusters.
        """
        return int.from_bytes(blake2b(f"{self._salt}{name}".encode(), digest_size=8).digest()) & _NUMBER

    async def members_of(self, listener: Listener, schemes: Collection[str], local: Any) -> Json:
        """Return the member list, with each member's URL for the same kind of service as `listener`.

        `local` is the address at which the client reached `listener`.
        """
        await self._refresh()
        found = client_urls(self._status.get("addresses", {}), str(self._node.id), listener, schemes, local)
        ids = *self._status["voters"], *self._status.get("learners", ())
        return await self.members({id: found[str(id)] for id in ids if str(id) in found})

    async def members(self, urls: Mapping[Any, str]) -> Json:
        """Return the voters and learners, each with its URL if known."""
        header, learners = await self.header(), self._status.get("learners", ())
        members = [
            self.form.fields({"ID": self._number(id), "name": str(id), "isLearner": id in learners})
            | {"peerURLs": [], "clientURLs": [urls[id]] if id in urls else []}
            for id in (*self._status["voters"], *learners)
        ]
        return {"header": header, "members": members}

    async def authenticate(self, password: Any, tokens: Collection[str]) -> Json:
        """Answer etcd's Authenticate: accept a password that is one of `tokens`, and return it as the auth token."""
        if not tokens:
            raise AuthenticationOff("etcdserver: authentication is not enabled")
        # If `tokens` is one string, `in` would accept any part of it.
        if type(password) is not str or password not in ([tokens] if isinstance(tokens, str) else tokens):
            raise InvalidRequest("etcdserver: authentication failed, invalid user ID or password")
        return {"header": await self.header(), "token": password}

    async def status(self) -> Json:
        """Return this node's local status.  It needs no leader."""
        await self._refresh()
        found, status = await self.ask({"op": "status"}, is_stale=True), self._status
        sizes, leader = status["sizes"], status["leader"]
        errors = [f"memberID:{each['memberID']} alarm:NOSPACE " for each in self._alarms()]
        return await self.response(
            found["revision"],
            version=VERSION,
            raftIndex=status["commit"],
            raftTerm=self.own["raft_term"],
            raftAppliedIndex=status["applied"],
            dbSize=max(1, sizes.get("state", 0) + sizes.get("history", 0)),  # Clients divide by it.
            dbSizeInUse=sizes.get("state", 0),
            isLearner=self._node.id in status.get("learners", ()),
            errors=["etcdserver: no leader", *errors] if leader is None else errors,
        ) | {"leader": self.form.scalar(0 if leader is None else self._number(leader))}

    async def alarm(self, request: Json) -> Json:
        """Report NOSPACE while the state is at its quota.  The alarm clears by itself, so disarming has no effect."""
        if request.get("action") == "ACTIVATE":
            raise Unimplemented("alarms follow the setting max_state_bytes: see `raftplug status`")
        found = await self.ask({"op": "status"})
        await self._refresh()
        alarms = [] if request.get("action") == "DEACTIVATE" else self._alarms()
        return await self.response(found["revision"], alarms=alarms)

    def _alarms(self) -> list[Json]:
        is_full = any(each.code == "quota_reached" for each in problems_in(self._status))
        return [{"memberID": self.own["member_id"], "alarm": "NOSPACE"}] if is_full else []

    async def hash(self, revision: int | None = None) -> Json:
        """Answer etcd's Hash, or HashKV if `revision` is given, with a state hash that is comparable between nodes."""
        digest, found = await self._node.read_async(
            lambda machine: [machine.digest(), machine.query({"op": "status"})], group=self._group
        )
        if revision and revision != found["revision"]:
            raise Unimplemented("only the current revision has a hash; `raftplug status` reports diverged replicas")
        compacted = revision is not None and found["compacted"]
        return await self.response(found["revision"], compact_revision=compacted) | {"hash": crc32(digest)}


def settle(waiter: asyncio.Future[Any], value: Any) -> None:
    """Set a future's result, unless it is already done, for example because it was cancelled."""
    if not waiter.done():
        waiter.set_result(value)


def checked(found: Any) -> Any:
    """Raise `found` if it is an exception; otherwise return it."""
    if isinstance(found, BaseException):
        raise found
    return found


def _salt_of(machine: Any) -> str:
    return str(getattr(machine, "salt", ""))


def _renewal(id: int, done: asyncio.Future[Any]) -> Any:
    if (error := done.exception()) is not None:
        return error
    revision, ttls = done.result()
    return {"revision": revision, "id": id, "ttl": ttls[id]}


def _has_small_answer(transition: Json) -> bool:
    """Return whether a transition's response is certain to be small, so that the transition can be batched."""
    changes = [transition]
    if transition["op"] == "txn":
        changes = [*transition.get("success", ()), *transition.get("failure", ())]
    return all(each["op"] in ("put", "delete_range") and not each.get("prev_kv") for each in changes)
