"""The callers of the scenario "refactorings": they use raftplug's real proxies, and compare each answer with a model.

A refactoring keeps the meaning of a program, so every answer must equal that of `model.Book`, which is plain Python.
That also holds for callers that use the class of an earlier release, since callers are not deployed with the nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final, NamedTuple

from raftplug import codec
from raftplug.classes.calling.keyed_proxies import async_objects
from raftplug.classes.calling.proxies import async_proxy, idempotent
from raftplug.core import Future
from raftplug.errors import ClusterError, OutcomeUnknown, SessionExpired, UpgradePending
from raftplug.testing.simulation.deployments import model
from raftplug.testing.simulation.deployments.editions import Kind
from raftplug.testing.simulation.deployments.host import TIMEOUT_MS
from raftplug.testing.simulation.deployments.load import Client
from raftplug.testing.simulation.deployments.programs import PARAMETERS
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation

_WRITE_TIMEOUT_MS: Final = 120_000  # The model must learn the outcome of each write, so the client keeps asking.


class _Reply(NamedTuple):
    """Lets a coroutine await a future without asyncio: `Callers._resume` takes the place of the event loop."""

    future: Future

    def __await__(self) -> Generator[Future, None, Any]:
        yield self.future
        return self.future.result(0)


class _Connection:
    """Stands in for `raftplug.Client` behind a proxy, on the simulated network.  It ignores the proxy's timeouts.

    Args:
        reader: the id of the node that must serve all reads; None sends them to the group.
    """

    def __init__(self, stage: Stage, client: Client, reader: str | None) -> None:
        self._stage = stage
        self._client = client
        self._reader = reader

    def propose_async(self, transition: Any, timeout: float | None) -> _Reply:
        return self._send(self._client.loop.propose, transition, _WRITE_TIMEOUT_MS)

    def read_async(self, query: Any, timeout: float | None, consistency: str) -> _Reply:
        return self._send(self._client.loop.read, query, TIMEOUT_MS, consistency, self._reader)

    def wait_async(self, query: Any, timeout: float | None) -> _Reply:
        return self._send(self._client.loop.wait, query, TIMEOUT_MS)

    def _send(self, method: Callable[..., None], request: Any, timeout_ms: int, *options: Any) -> _Reply:
        future = Future()
        self._client.loop.call(method, codec.encode(request), future, self._stage.now + timeout_ms * MS, *options)
        self._client.wake()
        return _Reply(future)


class _Call(NamedTuple):
    """A method call that is valid in every release.

    Refactorings may move any parameter but the first, so the other arguments are passed by keyword.
    """

    method: str
    first: Any
    keywords: dict[str, int]
    idempotency_key: str | None = None

    def on(self, target: Any) -> Any:
        """Make the call on a proxy or on the model."""
        return getattr(target, self.method)(self.first, **self.keywords)

    def __str__(self) -> str:
        arguments = [repr(self.first), *(f"{name}={value}" for name, value in self.keywords.items())]
        repetition = f" with the key {self.idempotency_key}" if self.idempotency_key else ""
        return f"{self.method}({', '.join(arguments)}){repetition}"


class _TrackedObject:
    """A replicated object, and what its callers know about it.

    The object gets one call at a time, so the order of its calls is known and the model predicts each exact result.

    Attributes:
        key: the object's key, or a name for the trace if it is the single instance.
        writes: the names of the methods that may be called to change it.  Without "buy", it stores no `Line` records.
        is_cold: whether it gets only its initial writes, and so stays as the first release stored it.
        idempotent_calls: the answered calls that had an idempotency key, with their results.
        is_busy: whether a call is in flight.
    """

    def __init__(self, key: str, writes: tuple[str, ...], *, is_cold: bool = False) -> None:
        self.key = key
        self.writes = writes
        self.is_cold = is_cold
        self.model = model.Book()
        self.idempotent_calls: list[tuple[_Call, Any]] = []
        self.is_busy = False


class Callers:
    """Makes random calls while `is_on`, and single calls on request.  Each call uses the class of a random release.

    Attributes:
        releases: the names of the releases that callers have imported.  Old releases stay in use.
        writes: the number of answered writes.
    """

    def __init__(self, stage: Stage, client: Client) -> None:
        self.releases: list[str] = []
        self.is_on = False
        self.writes = 0
        self._stage = stage
        self._client = client
        self._is_keyed = stage.setup.kind is Kind.KEYED
        self._subjects = [_TrackedObject("book", ("charge", "buy"))]
        if self._is_keyed:
            keys = stage.random.sample("abcd", 4)  # Any of the objects may be the first in the store.
            self._subjects = [
                _TrackedObject(keys[0], ("charge", "buy")),
                _TrackedObject(keys[1], ("charge",)),
                _TrackedObject(keys[2], ("charge", "buy"), is_cold=True),
                _TrackedObject(keys[3], ("charge",), is_cold=True),
            ]
        self._confirmed_reads = 0
        stage.after(0, self._call_now_and_then)

    def is_idle(self) -> bool:
        """Return whether no call is in flight."""
        return not any(subject.is_busy for subject in self._subjects)

    def fill(self, wait: Callable[[Callable[[], bool]], None]) -> None:
        """Give each object its first values.  `wait` runs the simulation until a condition holds."""
        for method in ("charge", "buy"):
            subjects = [subject for subject in self._subjects if method in subject.writes]
            for subject in subjects:
                self._start(subject, self._new_call(method, is_complete=True))
            wait(self.is_idle)

    def write(self) -> None:
        """Begin a write to a random object, unless none is available."""
        if subjects := self._available():
            subject = self._stage.random.choice(subjects)
            self._start(subject, self._new_write(subject))

    def read_all(self, node: str) -> bool:
        """Read every value of every object at one node, and return whether all reads succeeded.

        No other call may be in flight.
        """
        expected = self._confirmed_reads + len(self._subjects)
        for subject in self._subjects:
            self._start(subject, self._new_call("statement", is_complete=True), node)
        self._stage.wait(2 * TIMEOUT_MS, self.is_idle)
        return self._confirmed_reads == expected

    def _available(self) -> list[_TrackedObject]:
        """Return the objects that may get a random call now."""
        return [subject for subject in self._subjects if not subject.is_cold and not subject.is_busy]

    def _call_now_and_then(self) -> None:
        chance = self._stage.random
        self._stage.after(chance.randint(1, 250) * MS, self._call_now_and_then)
        if not self.is_on or not self._available():
            return
        if chance.random() < 0.7:
            self.write()
        else:
            self._start(chance.choice(self._available()), self._new_call("statement"))

    def _new_write(self, subject: _TrackedObject) -> _Call:
        """Choose a write.  Some get an idempotency key, and some repeat an earlier call that had one."""
        chance = self._stage.random
        if subject.idempotent_calls and chance.random() < 0.15:
            earlier_call, _ = chance.choice(subject.idempotent_calls)
            return earlier_call
        call = self._new_call(chance.choice(subject.writes))
        if chance.random() < 0.2:
            return call._replace(idempotency_key=f"request-{chance.getrandbits(48)}")
        return call

    def _new_call(self, method: str, *, is_complete: bool = False) -> _Call:
        """Choose distinct arguments that differ from the defaults.  Unless `is_complete`, some may be left out."""
        chance = self._stage.random
        names = [*PARAMETERS[method]]
        count = len(names) if is_complete else chance.randint(0, len(names))
        chosen = chance.sample(names, count)
        keywords = dict(zip(chosen, chance.sample(range(1, 10), len(chosen)), strict=True))
        number = chance.randint(1, 9)
        return _Call(method, number if method == "charge" else f"text {number}", keywords)

    def _start(self, subject: _TrackedObject, call: _Call, reader: str | None = None) -> None:
        subject.is_busy = True
        self._resume(self._make_call(subject, call, reader))

    def _resume(self, task: Coroutine[Future, None, None]) -> None:
        """Run a coroutine until it awaits a reply, and resume it once the reply has arrived."""
        try:
            future = task.send(None)
        except StopIteration:
            return
        future.add_done_callback(lambda _: self._stage.after(0, self._resume, task))

    async def _make_call(self, subject: _TrackedObject, call: _Call, reader: str | None) -> None:
        """Make a call through the proxy of a random release, and check its answer or its error."""
        release = self._stage.random.choice(self.releases)
        text = f"{subject.key}.{call} by a caller with {release}"
        deadline = self._stage.now + TIMEOUT_MS * MS
        try:
            answer = await call.on(idempotent(self._proxy(release, subject, reader), call.idempotency_key))
        except OutcomeUnknown as error:
            raise Violation(
                f"liveness: every call must get a response within {TIMEOUT_MS} ms, but {text} got none"
            ) from error
        except (ClusterError, SessionExpired) as error:  # The call was not executed.
            self._stage.note(text, "->", type(error).__name__)
        except Exception as error:
            # A call may need a version that is not in effect yet.  Its proxy must then wait for that version, and
            # may raise UpgradePending only after the timeout.
            if getattr(error, "kind", None) != UpgradePending.__name__ or self._stage.now < deadline:
                raise Violation(
                    f"model: a call must behave as in plain Python, but {text} raised {type(error).__name__}: {error}"
                ) from error
            self._stage.note(text, "->", UpgradePending.__name__)
        else:
            self._stage.note(text, "->", answer)
            self._check(subject, call, answer, text)
        subject.is_busy = False

    def _proxy(self, release: str, subject: _TrackedObject, reader: str | None) -> Any:
        book = self._stage.editions.class_of(release)
        connection: Any = _Connection(self._stage, self._client, reader)
        if self._is_keyed:
            return async_objects(book, connection, timeout=None)[subject.key]
        return async_proxy(book, connection, timeout=None)

    def _check(self, subject: _TrackedObject, call: _Call, answer: Any, text: str) -> None:
        """Compare an answer with the model.  A repeated idempotent call must only return its first result again."""
        first_results = [result for kept_call, result in subject.idempotent_calls if kept_call == call]
        expected = first_results[0] if first_results else call.on(subject.model)
        if answer != expected:
            raise Violation(
                f"model: a call must behave as in plain Python, but {text} returned {answer}, not {expected}"
            )
        if call.idempotency_key is not None:
            subject.idempotent_calls.append((call, expected))
        self._stage.report.acknowledged += 1
        if call.method == "statement":
            self._confirmed_reads += 1
        else:
            self.writes += 1
