"""`Counter` and `AsyncCounter`: a number that any client can change.  Each change is applied exactly once."""

from __future__ import annotations

from typing import Any

from raftplug import Client
from raftplug.facade import Steps, coroutine, sync
from raftplug_primitives.arguments import Duration, check_place, seconds_of
from raftplug_primitives.requests import REQUEST_S, proposed, read


class _Calls:
    """The methods of `Counter` and `AsyncCounter`.

    Args:
        client: a client of a group that runs the state machine "primitives".
        name: the counter's name.
        default: the value before the first change.  It also sets the counter's type: an int gives an integer counter,
            with a range of -2^63 to 2^64 - 1, and a float gives a float counter.
        timeout: the timeout of each request, in seconds; None means no limit.
    """

    def __init__(
        self, client: Client, name: str, default: int | float = 0, *, timeout: Duration | None = REQUEST_S
    ) -> None:
        check_place(client, name)
        self.name = name
        self._client = client
        self._request_s = seconds_of(timeout)
        self._default = default

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    def _add(self, amount: int | float = 1) -> Steps[int | float]:
        """Add `amount` to the counter, and return the new value.

        Raises:
            InvalidArgument: the amount's type differs from the counter's, or the sum is out of range; nothing changed.
            Unavailable, Overloaded: the group cannot be reached; nothing changed.
            OutcomeUnknown: the amount may or may not have been added.
        """
        _, after = yield from self._propose("counter_add", amount=amount)
        return after  # type: ignore[no-any-return]

    def _value(self) -> Steps[int | float]:
        """Return the current value, using a linearizable read."""
        value = yield from read(self._client, {"op": "counter", "name": self.name}, self._request_s)
        return self._default if value is None else value

    def _compare_and_set(self, expect: int | float, value: int | float) -> Steps[bool]:
        """Store `value` if the counter equals `expect`, and return whether it did.  Raises the errors of `add`."""
        return (yield from self._propose("counter_set", expect=expect, value=value))  # type: ignore[no-any-return]

    def _delete(self) -> Steps[bool]:
        """Delete the counter, which frees its space and resets it to its default.  Return whether it existed.

        Raises:
            UpgradePending: the group is still at a state machine version that cannot delete counters.
            ClusterError: as for `add`.
        """
        return bool((yield from proposed(self._client, {"op": "counter_delete", "name": self.name}, self._request_s)))

    def _propose(self, op: str, **fields: Any) -> Steps[Any]:
        transition = {"op": op, "name": self.name, "default": self._default, **fields}
        return (yield from proposed(self._client, transition, self._request_s))


class Counter(_Calls):
    """A counter that all clients share::

    hits = Counter(client, "hits")
    hits.add(5)
    """

    add = sync(_Calls._add)
    value = sync(_Calls._value)
    compare_and_set = sync(_Calls._compare_and_set)
    delete = sync(_Calls._delete)


class AsyncCounter(_Calls):
    """The asyncio version of `Counter`."""

    add = coroutine(_Calls._add)
    value = coroutine(_Calls._value)
    compare_and_set = coroutine(_Calls._compare_and_set)
    delete = coroutine(_Calls._delete)
