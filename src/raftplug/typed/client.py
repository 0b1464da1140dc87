"""`TypedClient`: sends Python's usual values to a state machine that declares `Types`.

Each operation is written once, as a generator (`Steps`) that yields what it waits for and is sent the result.  `sync`
and `coroutine` of `raftplug.facade` make the blocking and the asynchronous method from it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from raftplug._base.constants import LINEARIZABLE, Consistency
from raftplug._util.foreign import short
from raftplug.errors import InvalidArgument, InvalidTransition, QueryFailed, TransitionFailed
from raftplug.facade import Steps, coroutine, sync
from raftplug.outcomes import executed_as, set_executed, was_executed
from raftplug.typed.exceptions import as_declared
from raftplug.typed.types import Types

if TYPE_CHECKING:
    from raftplug.client.client import Client
    from raftplug.node.node import Node


class TypedClient:
    """Wraps a `Client` or a `Node`: converts transitions, queries and results, and raises declared exceptions.

    ::

        bank = raftplug.TypedClient(Bank.types, client)
        balance = bank.propose(Transfer("alice", "bob", Decimal("9.90")))

    A declared exception is an instance of its own class, and of `TransitionFailed` or `QueryFailed`.  Arguments and
    other errors are those of the `Client` methods of the same names.

    Args:
        types: the `Types` of the group's state machine.
        client: a client of the group, or a node that hosts it.
        group: the group's name, if `client` is a node; by default its first group.
    """

    def __init__(self, types: Types, client: Client | Node, *, group: str | None = None) -> None:
        if not isinstance(types, Types):
            raise InvalidArgument(f"expected the raftplug.Types of a state machine, not {short(types)}")
        is_client = hasattr(client, "propose_async")
        if not hasattr(client, "read_async") or (is_client and group is not None):
            raise InvalidArgument(f"expected a raftplug.Client of the group, or a Node and group=, not {short(client)}")
        self.types = types
        self._client: Any = client
        self._start_proposal = getattr(client, "propose_async" if is_client else "propose")
        self._options = {} if group is None else {"group": group}

    def proposing(self, plain: Any, timeout: float | None, **options: Any) -> Steps[Any]:
        """Return the steps of `propose` for a transition that is already encoded."""
        return self._send(self._start_proposal, plain, {"timeout": timeout, **self._options, **options}, is_write=True)

    def reading(self, plain: Any, timeout: float | None, consistency: Consistency) -> Steps[Any]:
        """Return the steps of `read` for a query that is already encoded."""
        options = {"timeout": timeout, "consistency": consistency, **self._options}
        return self._send(self._client.read_async, plain, options)

    def waiting(self, plain: Any, timeout: float | None) -> Steps[Any]:
        """Return the steps of `wait` for a query that is already encoded."""
        return self._send(self._client.wait_async, plain, {"timeout": timeout, **self._options})

    def _send(
        self, start: Callable[..., Any], plain: Any, options: dict[str, Any], is_write: bool = False
    ) -> Steps[Any]:
        """Send a request with `start`, and decode its result or its failure."""
        try:
            result = yield start(plain, **options)
        except (TransitionFailed, QueryFailed) as error:
            with executed_as(was_executed(error)):  # Decoding its fields runs the application's code.
                declared = as_declared(error, self.types)
            raise declared from None
        try:
            return self.types.decode(result)
        except Exception as error:
            # A write has taken effect by now.  The error must say so, or the caller might repeat the write.
            set_executed(error, is_write)
            if is_write and isinstance(error, InvalidTransition):
                error.executed = True
                error.add_note("the call was executed; only its result cannot be decoded")
            raise

    def _propose(self, transition: Any, timeout: float | None = 10.0, *, sequence: int | None = None) -> Steps[Any]:
        """Propose a transition, and return its result."""
        options = {} if sequence is None else {"sequence": sequence}
        return self.proposing(self.types.encode(transition), timeout, **options)

    def _read(self, query: Any, timeout: float | None = 10.0, *, consistency: Consistency = LINEARIZABLE) -> Steps[Any]:
        """Return the answer to a query."""
        return self.reading(self.types.encode(query), timeout, consistency)

    def _wait(self, query: Any, timeout: float | None = 10.0) -> Steps[Any]:
        """Return the answer to a query once it is no longer a `Wait`, or on timeout."""
        return self.waiting(self.types.encode(query), timeout)

    propose = sync(_propose)
    propose_async = coroutine(_propose)
    read = sync(_read)
    read_async = coroutine(_read)
    wait = sync(_wait)
    wait_async = coroutine(_wait)
