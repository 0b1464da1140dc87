"""The caller's side of a plain class: objects whose methods run on the nodes, and waiting for their answers."""

from __future__ import annotations

import inspect
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, cached_property, wraps
from types import MethodType
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, ParamSpec, TypeVar, TypeVarTuple, cast, overload

from raftplug import codec, core
from raftplug._base.constants import LINEARIZABLE, Consistency
from raftplug._compat import keywords
from raftplug._compat.class_rules import (
    awaiting_seals,
    awaiting_shapes,
    awaiting_transactions,
    lacking_feature,
    lacks_reserve,
)
from raftplug._util import threads
from raftplug._util.foreign import short
from raftplug._util.signatures import signature_of
from raftplug.arguments import check_consistency, finite, seconds
from raftplug.classes import bare
from raftplug.classes.base import Replicated
from raftplug.classes.calls import (
    ATOMICALLY,
    CALL,
    HANDLING,
    MARKS,
    ONCE,
    TYPED,
    VERSION,
    WAIT,
    checked_key,
    request_of,
)
from raftplug.classes.decorators import ORDER
from raftplug.classes.definition import OPERATORS, definition_of
from raftplug.classes.ledger.marks import marks_of
from raftplug.errors import (
    InvalidArgument,
    InvalidTransition,
    QueryFailed,
    QuotaExceeded,
    TransitionFailed,
    Unavailable,
    Unconfirmed,
    UpgradePending,
)
from raftplug.facade import Steps, coroutine, sync
from raftplug.typed.client import TypedClient
from raftplug.typed.earlier import tolerant
from raftplug.typed.types import ATOMS

if TYPE_CHECKING:
    from raftplug.client.client import Client
    from raftplug.node.node import Node

T = TypeVar("T")
R = TypeVar("R")
P = ParamSpec("P")
Ts = TypeVarTuple("Ts")

handled: ContextVar[str | None] = ContextVar("raftplug_handled", default=None)
"""The id of the message that this thread or task has received last, until it acknowledges that."""
_ORIGIN: Final = "_raftplug_origin"
"""The attribute of a proxy's method that holds the proxy's `Calls` and the method's name."""


def proxy(
    machine: type[T],
    client: Client | Node,
    timeout: float | None = 10.0,
    *,
    consistency: Consistency = LINEARIZABLE,
    group: str | None = None,
) -> T:
    """Return an object with the methods and properties of `machine`, which run on the nodes.

    A replicated method is a transition, and any other one a read.  Both block, and raise as `Client.propose` and
    `Client.read` do.  An exception of the method is a TransitionFailed or QueryFailed; if the class is `Replicated`
    and its code names the exception's class, it is an instance of that as well.

    Args:
        machine: a class with replicated methods, which the nodes run.
        client: a client of the group or, for a `Replicated` class, a node that hosts it.
        timeout: seconds for each call; None means no limit.
        consistency: the consistency level of the reads; see `Node.read`.
        group: the group's name, if `client` is a node; by default its first group.

    Raises:
        InvalidArgument: the class has no replicated method.
    """
    if isinstance(machine, type) and issubclass(machine, Replicated):
        return cast("T", proxy_class(Proxy, machine)(Calls(Route(machine, client, timeout, consistency, group))))
    if isinstance(machine, Replicated):
        raise InvalidArgument(f"proxy takes the class, not an instance: pass {type(machine).__name__}")
    if not getattr(machine, bare.NAMES, None):
        raise InvalidArgument(f"{short(machine)} has no replicated method: mark one with @raftplug.replicated; {ORDER}")
    return cast("T", _BareProxy(machine, client, timeout, consistency))


def async_proxy(
    machine: type[T],
    client: Client | Node,
    timeout: float | None = 10.0,
    *,
    consistency: Consistency = LINEARIZABLE,
    group: str | None = None,
) -> AsyncProxy[T]:
    """Return a proxy of a `Replicated` class whose methods are coroutine functions; the arguments are `proxy`'s."""
    if not (isinstance(machine, type) and issubclass(machine, Replicated)):
        raise InvalidArgument(f"async_proxy needs a subclass of raftplug.Replicated, not {short(machine)}")
    calls = Calls(Route(machine, client, timeout, consistency, group))
    return cast("AsyncProxy[T]", proxy_class(AsyncProxy, machine)(calls))


class Route:
    """The arguments of `proxy`, which the proxies of all keyed objects and idempotency keys share."""

    def __init__(self, machine: type, client: Any, timeout: Any, consistency: Any, group: str | None) -> None:
        self.machine, self.definition = machine, definition_of(machine)
        self.target, self.group = client, group
        self.client = TypedClient(self.definition.types, client, group=group)
        self.timeout, self.consistency = seconds(timeout), consistency
        check_consistency(consistency)

    @cached_property
    def tolerant_client(self) -> TypedClient:
        """For calls with an idempotency key: a kept result may be older than its classes."""
        return TypedClient(tolerant(self.definition.types, substitutes=True), self.target, group=self.group)


class Calls:
    """Turns calls into requests.

    Attributes:
        key: that of the object, in a group of keyed objects.
        once: the idempotency key of the calls, and its seconds.
        keeps_bugs: whether that key keeps the exception of a bug.
    """

    __slots__ = ("client", "definition", "keeps_bugs", "key", "once", "route")

    def __init__(
        self, route: Route, key: str | None = None, once: tuple[str, float] | None = None, keeps_bugs: bool = True
    ) -> None:
        self.route, self.key, self.once, self.keeps_bugs = route, key, once, keeps_bugs
        self.definition, self.client = route.definition, route.client if once is None else route.tolerant_client

    def addressed(self, request: Any) -> Any:
        return request if self.key is None else {"key": self.key, "call": request}

    def propose(self, request: Any) -> Steps[Any]:
        return self.in_version(self._proposing, self.addressed(request), self.route.timeout)

    def _proposing(self, request: Any, timeout: float | None) -> Steps[Any]:
        id = handled.get()
        return self.client.proposing(request, timeout) if id is None else self._handling(id, request, timeout)

    def _handling(self, id: str, request: Any, timeout: float | None) -> Steps[Any]:
        """If a request lacks room while this caller handles a message, send it again for the reserve of handlers."""
        left = self.countdown(timeout)
        try:
            return (yield from self.client.proposing(request, timeout))
        except QuotaExceeded as error:
            refusal = error
        try:
            return (yield from self.client.proposing({HANDLING: [id, request]}, left()))
        except TransitionFailed as error:
            raise refusal if lacks_reserve(error) else error from None

    def read(self, request: Any) -> Steps[Any]:
        return self.in_version(self._reading, self.addressed(request), self.route.timeout)

    def _reading(self, request: Any, timeout: float | None) -> Steps[Any]:
        return self.client.reading(request, timeout, self.route.consistency)

    def wait(self, request: Any, timeout: float | None) -> Steps[Any]:
        return self.in_version(self.client.waiting, self.addressed(request), timeout)

    def countdown(self, timeout: float | None) -> Callable[[], float | None]:
        """A function that returns the rest of a timeout."""
        clock = threads.clock_of(self.route.target)
        began = clock()
        return lambda: None if timeout is None else max(0.0, began + timeout - clock())

    def request(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        request: Any = [name, *args]
        if kwargs or len(args) not in self.definition.arities[name]:
            request = request_of(name, self.definition.writes.get(name) or self.definition.reads[name], args, kwargs)
        if type(request) is list and _are_scalars(request):
            return request
        encode = self.client.types.encode
        _, values, named = request[CALL] if type(request) is dict else (name, request[1:], {})
        call: list[Any] = [name, encode(values), {key: encode(each) for key, each in named.items()}]
        return request if _is_plain(request) and call[1:] == [values, named] else {TYPED: call}

    def call(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Steps[Any]:
        request = self.request(name, args, kwargs)
        try:
            if name in self.definition.writes:
                return (yield from self.propose(self.with_once(request)))
            return (yield from self.read(request))
        except InvalidTransition:
            _blame_argument(request)
            raise

    def atomically(self, requests: list[Any]) -> Steps[Any]:
        """Propose calls of several keyed objects; `key` is any of theirs."""

        def steps(whole: Any, timeout: float | None) -> Steps[Any]:
            left = self.countdown(timeout)
            try:
                return (yield from self._proposing(whole, timeout))
            except TransitionFailed as error:
                if not (yield from awaiting_transactions(error, self.client.waiting, left)):
                    raise
            return (yield from self._proposing(whole, left()))

        try:
            return (yield from self.in_version(steps, self.with_once({ATOMICALLY: requests}), self.route.timeout))
        except InvalidTransition:
            for each in requests:
                _blame_argument(each.get("call"))
            raise

    def with_once(self, request: Any) -> Any:
        if self.once is None:
            return request
        once = [*self.once, request] if self.keeps_bugs else [*self.once, request, False]
        return {ONCE: once, MARKS: marks_of(request, self.definition)}

    def in_version(
        self, steps: Callable[[Any, float | None], Steps[Any]], request: Any, timeout: float | None
    ) -> Steps[Any]:
        """Run a request; if it needs the class's version or raftplug's, once more when that is in effect."""
        left = self.countdown(timeout)
        try:
            return (yield from steps(request, timeout))
        except (TransitionFailed, QueryFailed) as error:
            is_ready = False
            if feature := lacking_feature(error, self.keeps_bugs):
                is_ready = yield from awaiting_shapes(feature, self.client.waiting, left, self.key)
            elif error.kind == UpgradePending.__name__:
                with suppress(QueryFailed):  # A member without the base class does not know the query.
                    version = max(self.definition.version, _version_needed(error.message))
                    is_ready = yield from self.client.waiting(self.addressed({VERSION: version}), left())
            elif self.key is None:
                is_ready = yield from awaiting_seals(error, self.once is not None, self.client.waiting, left)
            if not is_ready:
                raise
        return (yield from steps(request, left()))


def _version_needed(refusal: str) -> int:
    """Return the version that an `UpgradePending` names, or 0.  It may be later than that of the caller's class."""
    found = re.search(r" needs version (\d+) of ", refusal)
    return int(found[1]) if found else 0


def _are_scalars(values: list[Any]) -> bool:
    for each in values:  # noqa: SIM110
        if type(each) not in ATOMS and (type(each) is not int or abs(each) >> 63):
            return False
    return True


def _is_plain(request: Any) -> bool:
    try:
        core.encode(request)
    except InvalidTransition:
        return False
    return True


def _blame_argument(request: Any) -> None:
    """Raise InvalidTransition for the first argument of a call that cannot be sent, if there is one."""
    if type(request) is list:
        request = {TYPED: [request[0], request[1:], {}]}
    name, args, kwargs = request[TYPED] if type(request) is dict and TYPED in request else ("", [], {})
    for place, each in (*enumerate(args, 1), *kwargs.items()):
        try:
            codec.encode(each)
        except InvalidTransition as error:
            raise InvalidTransition(f"argument {place} of {name}: {error}") from None


class _NoAttributes:
    __slots__ = ()

    def __setattr__(self, name: str, value: Any) -> None:
        if not name.startswith("_"):
            raise AttributeError(f"cannot assign to {name!r} through a proxy: call a replicated method that does it")
        object.__setattr__(self, name, value)


class _Method:
    """A method of a class's proxies, blocking or for asyncio.

    Each proxy gets a plain function for it, not a bound method.  Libraries copy their callbacks and set attributes on
    them: a bound method takes no attributes, and a deep copy of it would copy the proxy with its client.
    """

    def __init__(self, form: Callable[..., Any], machine: type, name: str) -> None:
        definition = definition_of(machine)
        self._signature = definition.writes.get(name) or definition.reads.get(name)
        if self._signature is None:
            raise _no_method(machine, name)
        original = getattr(machine, name)
        self._name = name
        self._qualname = getattr(original, "__qualname__", name)
        self._doc = original.__doc__
        self._run = form(Calls.call)
        self._run.__name__ = name  # For the error in a thread that must not wait.
        self._is_async = inspect.iscoroutinefunction(self._run)

    def __get__(self, proxy: Proxy | None, owner: type | None = None) -> Any:
        if proxy is None:
            return self
        attributes = proxy.__dict__
        if self._name not in attributes:
            # The function lives as long as its proxy, and so do its attributes and weak references to it.
            attributes[self._name] = self.function_for(proxy._calls)
        return attributes[self._name]

    def function_for(self, calls: Calls) -> Callable[..., Any]:
        """Return a new function that makes this call, with the name, docstring and signature of the class's method."""
        run = self._run
        name = self._name
        function: Any
        if self._is_async:

            async def function(*args: Any, **kwargs: Any) -> Any:
                return await run(calls, name, args, kwargs)
        else:

            def function(*args: Any, **kwargs: Any) -> Any:
                return run(calls, name, args, kwargs)

        function.__name__ = name
        function.__qualname__ = self._qualname
        function.__doc__ = self._doc
        function.__dict__ = {"__signature__": self._signature, _ORIGIN: (calls, name)}
        return function  # type: ignore[no-any-return]


_method_of = cache(_Method)


@cache
def proxy_class(base: type[Proxy], machine: type) -> Callable[[Calls], Any]:
    """The class of a machine's proxies.  Python looks for special methods there; of those, only `[]` can be awaited."""
    definition = definition_of(machine)
    wanted = ("__getitem__",) if issubclass(base, AsyncProxy) else (*OPERATORS, "__setitem__", "__delitem__")
    names = [name for name in definition.arities if name in wanted or not name.startswith("_")]
    members: dict[str, Any] = {
        name: _method_of(base._form, machine, name) for name in names if name not in definition.properties
    }
    if not set(wanted).isdisjoint(names):
        members["__iter__"] = (lambda self: iter(self._method("__iter__")())) if "__iter__" in names else None
    return type(base.__name__, (base,), {**members, "__bool__": lambda _: True})


class Proxy(_NoAttributes):
    """Has the methods and properties of a `Replicated` class."""

    _form: Any = staticmethod(sync)
    _calls: Calls

    def __init__(self, calls: Calls, form: Callable[..., Any] | None = None) -> None:
        object.__setattr__(self, "_calls", calls)
        if form is not None:
            self._form = form

    def __getattr__(self, name: str) -> Any:
        method = self._method(name)
        if name in self._calls.definition.properties:
            return method()
        return vars(self).setdefault(name, method)

    def _method(self, name: str) -> Callable[..., Any]:
        if name == "_calls":  # As in a copy that is being made.
            raise _no_method(type(self), name)
        return _method_of(self._form, self._calls.route.machine, name).function_for(self._calls)

    def __dir__(self) -> list[str]:
        return [*self._calls.definition.writes, *self._calls.definition.reads]


class AsyncProxy(Proxy, Generic[T]):
    """The proxy for asyncio: `await stock.add("apples", 3)`.

    A type checker cannot turn methods into coroutine functions.  It checks this equivalent form, arguments and result:
    `await stock(Stock.add, "apples", 3)`.  A property is read with `await stock.total` or `await stock(Stock.total)`.
    """

    _form = staticmethod(coroutine)

    @overload
    def __call__(
        self, method: Callable[Concatenate[T, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def __call__(self, method: property, /) -> Coroutine[Any, Any, Any]: ...
    def __call__(self, method: Any, /, *args: Any, **kwargs: Any) -> Any:
        if isinstance(method, property):
            return getter(self, method)(*args, **kwargs)
        return getattr(self, method.__name__)(*args, **kwargs)


class Keyed:
    """The base of a group's keyed objects."""

    def __init__(self, group: Calls) -> None:
        self._calls = group


class _BareProxy(_NoAttributes):
    def __init__(self, machine: type, client: Any, timeout: float | None, consistency: Consistency) -> None:
        self._machine = machine
        self._client = client
        self._timeout = seconds(timeout)
        self._options = {} if check_consistency(consistency) == LINEARIZABLE else {"consistency": consistency}

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._machine, name, None)
        if name.startswith("_") or not inspect.isfunction(method):
            raise _no_method(self._machine, name)
        ask = self._propose if name in getattr(self._machine, bare.NAMES) else self._read
        is_static = isinstance(inspect.getattr_static(self._machine, name), staticmethod)
        signature = signature_of(method if is_static else MethodType(method, self))

        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            request = request_of(name, signature, args, kwargs)
            return ask(request, keywords.as_list(name, signature, args, kwargs) if kwargs else None)

        return call

    def _read(self, request: Any, as_list: list[Any] | None) -> Any:
        """Make a read.  If it has keywords, `as_list` is its form for a node that takes none, if it has one."""
        if as_list is None:
            return self._client.read(request, self._timeout, **self._options)
        left = _countdown(self._timeout)
        try:
            return self._client.read(request, self._timeout, **self._options)
        except QueryFailed as error:
            if not keywords.has_refused_keywords(error):
                raise
        return self._client.read(as_list, left(), **self._options)

    def _propose(self, request: Any, as_list: list[Any] | None) -> Any:
        """Make a write.  If it has keywords, `as_list` is its form for a group that takes none, if it has one."""
        if type(request) is list:
            return self._client.propose(request, self._timeout)
        left = _countdown(self._timeout)
        if as_list is None:
            try:
                self._client.upgrade_protocol(self._timeout)
            except Unconfirmed as error:  # The call itself was not sent.
                raise Unavailable(str(error)) from None
        elif bare.reads_own_requests(self._machine) or not keywords.takes_keywords(self._client, left):
            request = as_list
        return self._client.propose(request, left())


def _countdown(timeout: float | None) -> Callable[[], float | None]:
    """Return a function that returns the rest of a timeout."""
    began = time.monotonic()
    return lambda: None if timeout is None else max(0.0, began + timeout - time.monotonic())


def _no_method(machine: type, name: str) -> AttributeError:
    hint = f"; if it is to be replicated, {ORDER}" if name in bare.class_body(machine) else ""
    return AttributeError(f"{machine.__name__} has no method {name!r}, and only methods can be called{hint}")


def calls_of(source: object) -> Calls:
    """The calls of a proxy, or of a group's keyed objects."""
    calls = getattr(source, "_calls", None)
    if not isinstance(calls, Calls):
        raise InvalidArgument(f"expected a proxy of a Replicated class, or its objects, not {short(source)}")
    return calls


def idempotent(target: T, key: str | None, *, ttl: float = 86_400.0, keep_bugs: bool = True) -> T:
    """Return a proxy whose replicated call takes effect once for this key, whichever process repeats it.

    A repetition returns the first result, or raises the first exception.  With another method or other arguments it
    raises `IdempotencyConflict`.  Each keyed object has its own keys, and `Objects.atomically` has the group's.

    Args:
        target: a proxy of a `Replicated` class or of a keyed object, or a group's objects; blocking or for asyncio.
        key: up to 1,000 characters, such as an HTTP request's `Idempotency-Key`; None makes ordinary calls.
        ttl: the seconds of logged time after the first call for which its outcome is kept; up to 10^9.
        keep_bugs: False leaves the exception of a bug unkept, so that a repetition runs the corrected method.
    """
    if not isinstance(target, (Proxy, Keyed)):
        raise InvalidArgument(f"expected a proxy, as in idempotent(carts[name], key).checkout(), not {short(target)}")
    once = None if key is None else (checked_key(key, "an idempotency key"), finite(ttl, "ttl"))
    return type(target)(Calls(target._calls.route, target._calls.key, once, bool(keep_bugs)))


@overload
def getter(target: AsyncProxy[T], member: Callable[[T], R], /) -> Callable[[], Awaitable[R]]: ...
@overload
def getter(target: T, member: Callable[[T], R], /) -> Callable[[], R]: ...
@overload
def getter(target: object, member: property, /) -> Any: ...  # To pyright, `Cart.total` has no type of its value.
def getter(target: Any, member: Any, /) -> Any:
    """Return a proxy's property as a read method, for `wait`, `watch` and `mirror`.

    Args:
        target: a proxy of a `Replicated` class or of a keyed object, blocking or for asyncio.
        member: the property of the class, as in `raftplug.watch(raftplug.getter(cart, Cart.total))`.
    """
    for name in target._calls.definition.properties if isinstance(target, Proxy) else ():
        if isinstance(member, property) and any(
            vars(each).get(name) is member for each in target._calls.route.machine.__mro__
        ):
            return target._method(name)
    raise InvalidArgument("expected a proxy and a public property of its class, as in getter(cart, Cart.total)")


def read_of(method: Any, args: tuple[Any, ...]) -> tuple[Calls, Any]:
    """The calls of the proxy that a read method belongs to, and the request for these arguments."""
    # A decorator of the caller's may wrap it.
    function = inspect.unwrap(method, stop=lambda wrapper: hasattr(wrapper, _ORIGIN)) if callable(method) else None
    calls, name = getattr(function, _ORIGIN, (None, ""))
    if calls is None or name not in calls.definition.reads:
        raise InvalidArgument(
            f"expected a method of a Replicated class's proxy that only reads, not {short(method)}; for a property, "
            "pass raftplug.getter(proxy, Class.name)"
        )
    return calls, calls.request(name, args, {})


def _waiting(calls: Calls, request: Any, seen: bytes | None, timeout: float | None) -> Steps[Any]:
    return calls.wait({WAIT: [request, seen]}, timeout)


_wait, _wait_async = sync(_waiting), coroutine(_waiting)


@overload
def wait(method: Callable[[*Ts], Awaitable[R]], /, *args: *Ts, timeout: float | None = 10.0) -> Awaitable[R]: ...
@overload
def wait(method: Callable[[*Ts], R], /, *args: *Ts, timeout: float | None = 10.0) -> R: ...
def wait(method: Any, /, *args: *Ts, timeout: float | None = 10.0) -> Any:
    """Wait until a read method returns a true value, and return it.  On timeout, return the last false value.

    A node calls the method again after each change of the state, so the caller does not poll.

    Args:
        method: a proxy's method, as in `raftplug.wait(shop.is_paid, order_id)`; with an `AsyncProxy`, await the call.
        args: its arguments.
        timeout: seconds; None means no limit.
    """
    run = _wait_async if inspect.iscoroutinefunction(method) else _wait
    return run(*read_of(method, args), None, seconds(timeout))


class Changes(Iterator[R], AsyncIterator[R]):
    """The answers of a method that reads, for `for` or `async for`; `watch` makes it."""

    def __init__(self, calls: Calls, request: Any, timeout: float | None) -> None:
        self._call, self._timeout, self._seen = (calls, request), timeout, b""

    def __next__(self) -> R:
        return self._take(_wait(*self._call, self._seen, self._timeout), StopIteration)

    async def __anext__(self) -> R:
        return self._take(await _wait_async(*self._call, self._seen, self._timeout), StopAsyncIteration)

    def _take(self, answer: Any, end: type[Exception]) -> R:
        if answer is None:
            raise end
        self._seen = answer[0]
        return answer[1]  # type: ignore[no-any-return]


@overload
def watch(method: Callable[[*Ts], Awaitable[R]], /, *args: *Ts, timeout: float | None = None) -> Changes[R]: ...
@overload
def watch(method: Callable[[*Ts], R], /, *args: *Ts, timeout: float | None = None) -> Changes[R]: ...
def watch(method: Any, /, *args: *Ts, timeout: float | None = None) -> Any:
    """Iterate over the results of a read method: first the current one, then each change.

    A slow consumer gets the newest answer, and skips those between.

    Args:
        method: a proxy's method, as in `for count in raftplug.watch(stock.count, "apples")`.
        args: its arguments.
        timeout: seconds without a change after which the iteration ends; None means no limit.
    """
    return Changes(*read_of(method, args), seconds(timeout))
