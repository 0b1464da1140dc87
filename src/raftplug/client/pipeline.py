"""`Pipeline`: collects a client's operations, and sends them together."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any

from raftplug.arguments import check_consistency
from raftplug.base.constants import LINEARIZABLE, Consistency
from raftplug.base.ids import Id, check_id
from raftplug.base.settings import Settings
from raftplug.client.loop import ClientLoop
from raftplug.core import Future, encode
from raftplug.core.bulk import Request, gather
from raftplug.errors import InvalidArgument
from raftplug.facade import Steps, coroutine, sync

__all__ = ["Pipeline"]


class _Later(Future):
    """The future of a pipelined operation.  Waiting for it raises InvalidArgument until the operation is sent."""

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

    A pipeline is not a transaction: each operation has its own outcome, and if one fails, the others are still
    executed.  Operations may be reordered if the leader changes or is overloaded, or if a message is lost.  A read
    might not see the writes in the same pipeline.  Only one thread or task may use a pipeline at a time.

    Args:
        loop: the client's event loop, which sends the operations.
        send: passes a list of requests to the event loop; each includes the loop method to call and its arguments.
        settings: supplies the size limits.
    """

    def __init__(self, loop: ClientLoop, send: Callable[[list[Request]], None], settings: Settings) -> None:
        self._loop = loop
        self._send = send
        self._settings = settings
        self._requests: list[Request] = []

    def __len__(self) -> int:
        """Return the number of operations that have not been sent yet."""
        return len(self._requests)

    def propose(self, transition: Any, *, sequence: int | None = None) -> Future[Any]:
        """Add a transition; the future gets what `Client.propose` returns or raises.

        Raises:
            InvalidTransition: the transition is not plain data.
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
            return_exceptions: if True, a failed operation's error takes the place of its result in the list.  If False,
                the first error is raised at the end.  Some errors, such as Unavailable, normally promise that nothing
                was executed.  If a write in the pipeline was executed, or may be, they are raised as Unconfirmed.
        """
        requests, self._requests = self._requests, []
        reads = {index for index, request in enumerate(requests) if request[2] == self._loop.read}
        return (yield from gather(requests, self._begin, self._settings, return_exceptions, reads))

    execute = sync(_execute)
    execute_async = coroutine(_execute)

    def __enter__(self) -> Pipeline:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        """Execute the operations, and raise the first error.  If the block raised, send nothing."""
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
