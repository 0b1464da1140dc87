"""Lists a group's timers as JSON data, and stops, retries or discards timers, without needing the objects' class."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

from raftplug.classes import calls
from raftplug.classes.calling.failed_timer_calls import FailedTimer, FailedTimerSteps
from raftplug.classes.calling.proxies import Calls
from raftplug.classes.stored.json_forms import plain_to_json
from raftplug.client.client import Client
from raftplug.client.objects.export import addressed, show_object, timers_of_all_objects
from raftplug.client.objects.protocols import awaiting_protocol_10
from raftplug.errors import InvalidArgument, QueryFailed
from raftplug.facade import Steps, sync
from raftplug.inspection.foreign import short


class _PlainCalls:
    """Sends requests like a proxy's `Calls`, but returns the responses as plain data instead of decoding them."""

    def __init__(self, client: Client, timeout: float) -> None:
        self._client = client
        self._timeout = timeout

    def read(self, request: Any) -> Steps[Any]:
        return (yield self._client.read_async(request, self._timeout))

    def propose(self, request: Any) -> Steps[Any]:
        return (yield self._client.propose_async(request, self._timeout))

    propose_for_any_class = propose

    def await_protocol_10(self, what: str) -> Steps[Any]:
        return awaiting_protocol_10(self._client, self._timeout, what)


class GroupTimers(FailedTimerSteps):
    """Lists and manages the timers of one group.  In methods that take a key, None means all objects."""

    def __init__(self, client: Client, timeout: float, secrets: bool) -> None:
        self._group = cast("Calls", _PlainCalls(client, timeout))
        self._client = client
        self._timeout = timeout
        self._secrets = secrets

    _list_failures = sync(FailedTimerSteps._failed_timers)
    retry = sync(FailedTimerSteps._retry_timer)
    discard = sync(FailedTimerSteps._discard_timer)
    retry_all = sync(FailedTimerSteps._retry_failed_timers)
    discard_all = sync(FailedTimerSteps._discard_failed_timers)
    stop = sync(FailedTimerSteps._stop_timers)

    def failures(self, key: str | None, limit: int | None = None) -> list[FailedTimer]:
        """Return the failed timers, the oldest first."""
        if key is None:
            return self._list_failures(limit=limit)
        return [failure for failure in self._list_failures() if failure.key == key][:limit]

    def failed(self, key: str | None, limit: int) -> Iterator[dict[str, Any]]:
        """Yield the failed timers as JSON data.  Each "id" identifies a failure, for `retry` and `discard`."""
        for failure in self.failures(key, limit):
            args, kwargs = self._arguments(failure)
            call = {"method": failure.method, "args": args, "kwargs": kwargs}
            head = {"key": failure.key or None, "status": "failed", "id": failure.id}
            yield head | call | {"time": failure.time.isoformat(), "error": failure.error}

    def _arguments(self, failure: FailedTimer) -> Any:
        """Return the positional and the keyword arguments of a failed timer; None for both if they are not known."""
        request = addressed(failure.key or None, {calls.TIMER_ARGUMENTS: failure.id})
        try:
            arguments = self._client.read(request, self._timeout)
        except QueryFailed:  # The object is incompatible with the code.
            arguments = None
        return [None, None] if arguments is None else plain_to_json(arguments, self._secrets)

    def pending(self, key: str | None, is_keyed: bool) -> Iterator[dict[str, Any]]:
        """Yield the pending timers as JSON data, in the order of their objects' keys.

        `is_keyed` says whether the group has one object per key, rather than a single instance.
        """
        found: Any
        if is_keyed and key is None:
            found = timers_of_all_objects(self._client, secrets=self._secrets, timeout=self._timeout)
        else:
            shown = show_object(self._client, key, secrets=self._secrets, timeout=self._timeout)
            if shown is None:
                raise InvalidArgument(f"no object has the key {short(key)}")
            found = [(key, shown["timers"])]
        for owner, timers in found:
            for timer in timers:
                if timer["status"] == "pending":
                    call = {name: timer[name] for name in ("method", "args", "kwargs")}
                    yield {"key": owner, "status": "pending", "id": None} | call | {"time": timer["due"], "error": None}
