"""The adapter of a `StateMachine` that declares `Types`: it converts transitions, queries, results and snapshots."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from inspect import iscoroutinefunction, isgeneratorfunction
from typing import TYPE_CHECKING, Any, Final

from raftplug import codec
from raftplug._machine.adapters import HOOK, Adapter
from raftplug._machine.state_machine import Snapshot, StateMachine, Wait
from raftplug.errors import InvalidTransition
from raftplug.typed.earlier_types import of_state_machine
from raftplug.typed.exceptions import attach_fields

if TYPE_CHECKING:
    from raftplug.typed.types import Types

DECLARED: Final = "_raftplug_types"
"""The class attribute that holds a class's `Types`."""


def declare(owner: type, types: Types) -> None:
    """Record the `Types` in a class's body."""
    setattr(owner, DECLARED, types)
    if not hasattr(owner, HOOK):
        setattr(owner, HOOK, TypedMachine.of)


class TypedMachine(Adapter):
    """Has the methods that its subject has."""

    def __init__(self, subject: Any) -> None:
        super().__init__(subject)
        self.types: Types = of_state_machine(getattr(subject, DECLARED))
        self._known = self.types.known()
        for name, convert in _CONVERSIONS.items():
            method = getattr(subject, name, None)
            is_own = callable(method) and getattr(method, "__func__", None) is not getattr(StateMachine, name)
            is_refused = iscoroutinefunction(method) or (isgeneratorfunction(method) and "pending" not in name)
            if is_own and not is_refused:
                setattr(self, name, partial(convert, self, method))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.subject, name)

    def _apply(self, method: Callable[..., Any], transition: Any, *at: Any) -> Any:
        try:
            result = method(self.types.decode(transition, self._known), *at)
        except Exception as raised:
            attach_fields(raised, self.types)
            raise
        return self._result(result)

    def _result(self, result: Any) -> Any:
        try:
            return self.types.encode(result)
        except InvalidTransition as error:
            raise InvalidTransition(f"the result: {error}") from None

    def _apply_batch(self, method: Callable[..., Any], transitions: list[Any], *at: Any) -> Any:
        """A transition that cannot be decoded fails, and the machine does not see it."""
        found = [_outcome(self.types.decode, each, self._known) for each in transitions]
        valid = [number for number, each in enumerate(found) if not isinstance(each, InvalidTransition)]
        for context in at:
            context.indexes = [context.indexes[number] for number in valid]
            context.clients = [context.clients[number] for number in valid]
            context.index = context.indexes[-1] if valid else context.index
        results = method([found[number] for number in valid], *at) if valid else []
        if type(results) is not list or len(results) != len(valid):
            return None  # The replica stops, as for any machine.
        for number, result in zip(valid, results, strict=True):
            if isinstance(result, BaseException):
                attach_fields(result, self.types)
                found[number] = result
            else:
                found[number] = _outcome(self._result, result)
        return found

    def _query(self, method: Callable[..., Any], request: Any) -> Any:
        try:
            found = method(self.types.decode(request, self._known))
        except Exception as raised:
            attach_fields(raised, self.types)
            raise
        if type(found) is Wait:
            return Wait(*found.topics, prefixes=found.prefixes, answer=self.types.encode(found.answer))
        return self._later(found) if isinstance(found, Future) else self.types.encode(found)

    def _later(self, answer: Future[Any]) -> Future[Any]:
        encoded: Future[Any] = Future()

        def finish(_: object) -> None:
            if encoded.set_running_or_notify_cancel():
                try:
                    encoded.set_result(self.types.encode(answer.result()))
                except BaseException as raised:
                    attach_fields(raised, self.types)
                    encoded.set_exception(raised)

        encoded.add_done_callback(lambda _: answer.cancel())
        answer.add_done_callback(finish)
        return encoded

    def _make_snapshot(self, method: Callable[..., Any], *place: int) -> Any:
        snapshot = method(*place)
        if snapshot is None:
            return None
        data = self.types.encode(snapshot.data, codec.SNAPSHOT_DEPTH)
        return Snapshot(snapshot.last_included_index, snapshot.last_included_term, data)

    def _set_snapshot(self, method: Callable[..., Any], snapshot: Snapshot) -> None:
        method(Snapshot(snapshot.last_included_index, snapshot.last_included_term, self.types.decode(snapshot.data)))

    def _get_id(self, method: Callable[..., Any], transition: Any) -> Any:
        with suppress(InvalidTransition):
            return method(self.types.decode(transition, self._known))
        return None

    def _get_pending(self, method: Callable[..., Any]) -> list[Any]:
        return [self.types.encode(each) for each in method()]


def _outcome(convert: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return convert(*arguments)
    except InvalidTransition as error:
        return error


_CONVERSIONS: Final[dict[str, Callable[..., Any]]] = {
    "apply_transition": TypedMachine._apply,
    "apply_at": TypedMachine._apply,
    "apply_batch": TypedMachine._apply_batch,
    "apply_batch_at": TypedMachine._apply_batch,
    "query": TypedMachine._query,
    "create_snapshot": TypedMachine._make_snapshot,
    "get_snapshot": TypedMachine._make_snapshot,
    "set_snapshot": TypedMachine._set_snapshot,
    "get_id": TypedMachine._get_id,
    "get_pending_transitions": TypedMachine._get_pending,
}
