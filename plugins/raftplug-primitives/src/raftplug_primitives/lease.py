"""`Lease` and `AsyncLease`: a time-limited exclusive right that is obtained without waiting."""

from __future__ import annotations

import math
from functools import cache
from typing import Any

from raftplug import Client
from raftplug.errors import QuotaExceeded, TransitionFailed
from raftplug.facade import Steps, coroutine, sync
from raftplug.kit.keepalive import BELIEF, clock
from raftplug.outcomes import may_take_effect
from raftplug_primitives.arguments import Duration, check_place, holder_of, seconds_of, ttl_of
from raftplug_primitives.errors import NotHeld
from raftplug_primitives.machine.fields import lease_ticket
from raftplug_primitives.ownership.callers import process_identity
from raftplug_primitives.requests import REQUEST_S, proposed, read
from raftplug_primitives.shares import Claim, changing


@cache
def _default_holder(process: str) -> str:
    """Return the default holder name: the host name, the process id and `process`, a random string for this process.

    The name is cached, because a lease belongs to a holder name.  Otherwise, renaming the host would make this process
    lose its leases.
    """
    return f"{holder_of(None)}:{process}"


class _Lease:
    """A lease.  While it lasts, other holders are refused, including those that use a `Lock` of the same name.

    Args:
        client: a client of a group that runs the state machine "primitives".
        name: the lease's name.
        ttl: how long the lease lasts after each `obtain`; 1 to 86,400 seconds.
        holder: the holder's name.  Objects with the same holder name share the lease.  The default is unique to this
            process, and consists of the host name, the process id and a random part.
        timeout: the timeout of each request, in seconds; None means no limit.

    Raises:
        InvalidArgument: an argument is invalid.
    """

    def __init__(
        self,
        client: Client,
        name: str,
        ttl: Duration = 10.0,
        holder: str | None = None,
        *,
        timeout: Duration | None = REQUEST_S,
    ) -> None:
        check_place(client, name)
        self.name = name
        self._client = client
        self._request_s = seconds_of(timeout)
        self._ttl = ttl_of(ttl)
        self._given_holder = None if holder is None else holder_of(holder)
        self._token = 0
        # The fencing token from the last `obtain`.  Unlike `_token`, it is kept if `release` fails, for the next try.
        self._unreleased = 0
        self._claim: Claim | None = None
        self._process = process_identity()

    def __repr__(self) -> str:
        state = f"held with token {self._token}" if self.is_held() else "not held"
        return f"<{type(self).__name__} {self.name!r}, {state}>"

    @property
    def _holder(self) -> str:
        if self._given_holder is not None:
            return self._given_holder
        return _default_holder(process_identity())

    @property
    def _ticket(self) -> int:
        return lease_ticket(self.name, self._holder)

    def is_held(self) -> bool:
        """Whether this holder is certain to have the lease.  This is a local check that sends no request."""
        if not self._token or self._claim is None:
            return False
        return clock(self._client) < self._claim.deadline and process_identity() == self._process

    @property
    def token(self) -> int:
        """The fencing token: higher than that of every earlier holder.

        Raises:
            NotHeld: the lease was not obtained, or was released.
        """
        if not self._token:
            raise NotHeld(self.name)
        return self._token

    def _obtain(self) -> Steps[bool]:
        """Obtain the lease, or renew it if this holder already has it.  Return whether this holder now has the lease.

        If another holder has the lease, return False without waiting.

        Raises:
            ClusterError: the group cannot be reached.
        """
        self._unreleased = 0
        yield from self._find_cluster()
        with changing(self._client, self._ticket, clock(self._client) + BELIEF * self._ttl) as claim:
            self._token = yield from self._take_or_extend()
        self._unreleased = self._token
        self._claim = claim
        self._process = process_identity()
        return bool(self._token) and clock(self._client) < claim.end

    def _find_cluster(self) -> Steps[None]:
        """Send a read if the client does not know its cluster id yet, so that it learns the id.

        The id distinguishes this lease from leases of the same name in other clusters.
        """
        if self._client.cluster_id is None:
            yield from read(self._client, {"op": "ticket", "ticket": self._ticket}, self._request_s)

    def _take_or_extend(self) -> Steps[int]:
        """Extend or acquire the lease.  Return its fencing token, or 0 if another holder has the lease."""
        acquire = {
            "op": "acquire",
            "kind": "lock",
            "name": self.name,
            "ticket": self._ticket,
            "ttl": self._ttl,
            "limit": 1,
            "holder": self._holder,
            "value": None,
            "wait": False,
        }
        answer: dict[str, Any] | None = None
        while answer is None:
            if (
                yield from proposed(
                    self._client, {"op": "extend", "ticket": self._ticket, "ttl": self._ttl}, self._request_s
                )
            ):
                with may_take_effect("the lease was extended"):
                    answer = yield from read(self._client, {"op": "ticket", "ticket": self._ticket}, self._request_s)
            else:
                try:
                    answer = yield self._client.propose_async(acquire, self._request_s)
                except QuotaExceeded:
                    raise
                # The `acquire` is rejected if another process with the same holder name has just obtained the lease.
                # Start over, and extend that lease.
                except TransitionFailed:
                    continue
        return answer["token"] or 0

    def _release(self) -> Steps[bool]:
        """Release the lease.  Return False if this holder no longer had it.

        Raises:
            ClusterError: the group cannot be reached; the lease expires after its TTL.
        """
        if self._token and self._process != process_identity():  # Obtained before a fork, so the parent owns it.
            return False
        may_be_replaced = self._given_holder is None and self._unreleased and not self.is_held()
        self._token = 0
        # With the default holder name, all `Lease` objects of this name in the process share the lease.  If this object
        # no longer has it, unrelated code may have obtained it since.  So release it only if the token is unchanged.
        if may_be_replaced:
            found = yield from read(self._client, {"op": "ticket", "ticket": self._ticket}, self._request_s)
            if found is None or found["token"] != self._unreleased:
                return False
        yield from self._find_cluster()
        with changing(self._client, self._ticket, -math.inf):
            was_held = yield from proposed(self._client, {"op": "release", "ticket": self._ticket}, self._request_s)
        self._unreleased = 0
        return bool(was_held)


class Lease(_Lease):
    """A named lease that is not renewed in the background::

    lease = Lease(client, "cleanup", ttl=3600)
    if lease.obtain():
        clean_up()        # Runs at each call in one process, until that stops calling for an hour.
    """

    obtain = sync(_Lease._obtain)
    release = sync(_Lease._release)


class AsyncLease(_Lease):
    """The asyncio version of `Lease`."""

    obtain = coroutine(_Lease._obtain)
    release = coroutine(_Lease._release)
