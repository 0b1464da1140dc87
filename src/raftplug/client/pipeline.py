"""`Pipeline`: operations of a client that are collected, and then sent together."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any

from raftplug._base.constants import LINEARIZABLE, Consistency
from raftplug._base.ids import Id, check_id
from raftplug._base.settings import Settings
from raftplug.arguments import check_consistency
from raftplug.client.loop import ClientLoop
from raftplug.core import Future, encode
from raftplug.core.bulk import Request, gather
from raftplug.errors import InvalidArgument
from raftplug.facade import Steps, coroutine, sync

__all__ = ["Pipeline"]


class _Later(Future):
    """The future of an operation that its pipeline may not have sent yet: until then it refuses to wait."""

    __slots__ = ("is_sent",)

    def __init__(self) -> None:
        super().__init__()
        self.is_sent = False

    def result(self, timeout: float | None = None) -> Any:
        self._require_sent()
        return super().result(timeout)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._require_sent()
        return super().exception(timeout)

    def __await__(self) -> Generator[Any, None, Any]:
        self._require_sent()
        return super().__await__()

    def _require_sent(self) -> None:
        if not (self.is_sent or self.done()):
            raise InvalidArgument("the pipeline has not sent this yet: leave its block, or call execute, first")


class Pipeline:
    """A batch of operations that are sent together; see `Client.pipeline`.

    It is not a transaction: each operation has its own outcome, and if one fails, the others are still executed.
    They may be executed in another order when the leader changes, is overloaded, or a message is lost; and a read need
    not show the writes of the same pipeline.  Only one thread or task uses a pipeline at a time.

    Args:
        loop: sends the operations.
        send: hands over requests, each with a function of the loop and its further arguments.
        settings: the source of the size limits.
    """

    def __init__(self, loop: ClientLoop, send: Callable[[list[Request]], None], settings: Settings) -> None:
        self._loop = loop
        self._send = send
        self._settings = settings
        self._requests: list[Request] = []

    def __len__(self) -> int:
        """The number of operations that were not sent yet."""
        return len(self._requests)

    def propose(self, transition: Any, *, sequence: int | None = None) -> Future[Any]:
        """Add a transition; the future gets what `Client.propose` returns or raises.

        Raises:
            InvalidTransition: it is not plain data.
        """
        return self._add(self._loop.propose, transition, sequence)

    def read(self, query: Any, *, consistency: Consistency = LINEARIZABLE, at: Id | None = None) -> Future[Any]:
        """Add a query; the future gets what `Client.read` returns or raises.

        Raises:
            InvalidTransition, InvalidArgument: the query or an argument is invalid.
        """
        node = None if at is None else check_id(at, "at")
        return self._add(self._loop.read, query, check_consistency(consistency), node)

    def _execute(self, *, return_exceptions: bool = False) -> Steps[list[Any]]:
        """Send the operations, wait until all have completed, and return their results in the order of the calls.

        After that the pipeline is empty, and can be used again.

        Args:
            return_exceptions: whether errors are in the list; otherwise the first one is raised at the end.  If a
                write was or may be executed, an error that says "not executed" is raised as Unconfirmed.
        """
        requests, self._requests = self._requests, []
        reads = {index for index, request in enumerate(requests) if request[2] == self._loop.read}
        return (yield from gather(requests, self._begin, self._settings, return_exceptions, reads))

    execute = sync(_execute)
    execute_async = coroutine(_execute)

    def __enter__(self) -> Pipeline:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        """Execute, and raise the first error; if the block raised, send nothing."""
        if kind is None:
            self.execute()
        self._requests = []

    async def __aenter__(self) -> Pipeline:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        if kind is None:
            await self.execute_async()
        self._requests = []

    def _add(self, function: Callable[..., None], value: Any, *arguments: Any) -> Future:
        future = _Later()
        self._requests.append((encode(value), future, function, *arguments))
        return future

    def _begin(self, requests: list[Request]) -> None:
        self._send(requests)
        for request in requests:
            request[1].is_sent = True
