"""`mirror`: a local copy of the result of one read of a `Replicated` class."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Generic, NamedTuple, TypeVar, TypeVarTuple, overload

from raftplug import codec
from raftplug.arguments import seconds, whole
from raftplug.base.constants import LARGEST_RESULT
from raftplug.classes.calling.proxies import read_of
from raftplug.classes.calls import WAIT
from raftplug.classes.tracking.containers import tracked_copy
from raftplug.classes.tracking.current import MIRRORED
from raftplug.core import Future
from raftplug.errors import QueryFailed, TooLarge, Unavailable, UpgradePending
from raftplug.kit.mirror.base import Mirror
from raftplug.kit.mirror.follower import WatchSource
from raftplug.typed.exceptions import as_declared

R = TypeVar("R")
Ts = TypeVarTuple("Ts")

_NO_DEFAULT: Final[Any] = ...


class _Result(NamedTuple):
    digest: bytes
    value: Any


class _Read(WatchSource[_Result]):
    """The `Source` of a read method's result."""

    def __init__(self, method: Any, args: tuple[Any, ...], max_bytes: int) -> None:
        calls, request = read_of(method, args)
        self.client, self.name = calls.route.target, f"{calls.route.machine.__name__}.{method.__name__}"
        self._request = codec.decode(codec.encode(request))  # The caller may change its arguments.
        self._types, self._addressed = calls.definition.types, calls.addressed
        self._options = {} if calls.route.group is None else {"group": calls.route.group}
        self._max_bytes = whole(max_bytes, "max_bytes", 1, sys.maxsize)

    def fetch(self, client: Any, copy: _Result | None, timeout: float) -> _Result:
        copy = copy or _Result(b"", None)
        try:
            answer = client.read(self.query(copy), timeout=timeout, **self._options)
        except QueryFailed as error:
            if error.kind == UpgradePending.__name__:
                raise Unavailable(error.message) from None
            raise as_declared(error, self._types) from None
        return copy if answer is None else self.advance(client, copy, answer, timeout)

    def query(self, copy: _Result) -> Any:
        return self._addressed({WAIT: [self._request, copy.digest]})

    def wait(self, client: Any, copy: _Result, timeout: float) -> Future:
        future: Future = client.wait_async(self.query(copy), timeout=timeout, **self._options)
        return future

    def advance(self, client: Any, copy: _Result, answer: Any, timeout: float) -> _Result:
        digest, plain = answer
        if (size := len(codec.encode(plain))) > self._max_bytes:
            raise TooLarge(f"the result of {self.name} has {size} bytes; its mirror's max_bytes is {self._max_bytes}")
        return self.result(self._types.decode(plain), digest)

    def result(self, value: Any, digest: bytes = b"") -> _Result:
        return _Result(digest, tracked_copy(value, MIRRORED, self._types))


class MirroredRead(Mirror[_Result], Generic[R]):
    """The result of a read method, kept current in this process.  Create one with `raftplug.mirror`."""

    @property
    def value(self) -> R:
        """The latest result, read locally without a request.

        The returned object is read-only and never changes.  Use `copy.deepcopy` to get a mutable copy.

        Raises:
            Stale: the mirror may be older than `max_age`.
            TooLarge: the result exceeds `max_bytes`.
            QueryFailed: the method raises in the current state.
            Unavailable: the mirror is closed.
        """
        return self._current().value  # type: ignore[no-any-return]


@overload
def mirror(  # type: ignore[overload-overlap]
    method: Callable[[*Ts], Awaitable[R]],
    /,
    *args: *Ts,
    max_age: float | None = 10.0,
    max_bytes: int = LARGEST_RESULT,
    timeout: float | None = 10.0,
    default: R = ...,
) -> Coroutine[Any, Any, MirroredRead[R]]: ...
@overload
def mirror(
    method: Callable[[*Ts], R],
    /,
    *args: *Ts,
    max_age: float | None = 10.0,
    max_bytes: int = LARGEST_RESULT,
    timeout: float | None = 10.0,
    default: R = ...,
) -> MirroredRead[R]: ...
def mirror(
    method: Any,
    /,
    *args: *Ts,
    max_age: float | None = 10.0,
    max_bytes: int = LARGEST_RESULT,
    timeout: float | None = 10.0,
    default: Any = _NO_DEFAULT,
) -> Any:
    """Load the result of a read method, and keep it current in this process.

    Args:
        method: a proxy's method, as in `raftplug.mirror(stock.count, "apples")`; with an `AsyncProxy`, await the call.
        args: the method's arguments.
        max_age: the age in seconds beyond which `value` raises Stale; at least 0.1, or None for no limit.
        max_bytes: the encoded size beyond which `value` raises TooLarge.
        timeout: seconds to wait for the first result; None means no limit.
        default: the `value` until the first result arrives, for up to `max_age`.  If given, the call waits for at most
            2 seconds, and does not raise during an outage.
    """
    source = _Read(method, args, max_bytes)
    defaults = None if default is _NO_DEFAULT else source.result(default)
    made: MirroredRead[Any] = MirroredRead(source.client, source, source.name, max_age, defaults)
    is_async = inspect.iscoroutinefunction(method)
    return (made.load_async if is_async else made.load)(seconds(timeout))
