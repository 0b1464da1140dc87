"""Write each method of a plugin's client class once, and offer it twice: one that waits, and one for asyncio.

::

    class _Calls:
        def __init__(self, client: raftplug.Client) -> None:
            self._client = client

        def _add(self, number: int) -> Steps[int]:
            \"""Add a number, and return the sum.\"""
            try:
                total = yield self._client.propose_async({"add": number})
            except TransitionFailed as error:
                raise ValueError(error.message) from None
            return total

    class Counter(_Calls):
        add = sync(_Calls._add)                # counter.add(5)

    class AsyncCounter(_Calls):
        add = coroutine(_Calls._add)           # await counter.add(5)

Such a generator yields futures.  Each `yield` returns the result of its future, or raises its error.  An exception that
ends the wait (KeyboardInterrupt, asyncio's CancelledError) is raised by the `yield` too, so that `except BaseException`
or `finally` can begin to take back what was asked.  It must leave the generator in the end, as in every coroutine.
"""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Coroutine, Generator
from functools import wraps
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, get_args

from raftplug._util import threads
from raftplug._util.foreign import is_interrupt
from raftplug._util.signatures import signature_of

if TYPE_CHECKING:
    from raftplug.core import Future

__all__ = ["Steps", "coroutine", "is_interrupt", "report_failure", "sync"]

P = ParamSpec("P")
T = TypeVar("T")

Steps = Generator["Future", Any, T]
"""The type of a generator that yields futures, and returns a T."""

# `raftplug.tracing` wraps these two, to learn how a call ends for its caller.
_start = operator.call


def _on_failure(error: Exception) -> None:
    pass


def report_failure(error: Exception) -> None:
    """Mark the span of a generator's latest request as failed with `error`, if tracing is on.

    Call it for a failure that the generator returns as a value.  An exception that it raises marks the span by itself.
    """
    _on_failure(error)


def sync(steps: Callable[P, Steps[T]]) -> Callable[P, T]:
    """Turn a generator function into a blocking function that waits for each yielded future.

    The function raises InvalidArgument where a thread must not wait, as the methods of `Client` do.
    """

    @wraps(steps)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        threads.require_waiting(call.__name__, "the form for asyncio elsewhere")
        running = _start(steps, *args, **kwargs)
        try:
            future = next(running)
            while True:
                try:
                    result = future.result()
                except BaseException as error:
                    future = running.throw(error)
                else:
                    future = running.send(result)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        except BaseException as error:
            if getattr(running, "gi_suspended", False):  # A signal came between two steps.
                running.throw(error)
            raise

    _describe(call, steps)
    return call


def coroutine(steps: Callable[P, Steps[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Turn a generator function into a coroutine function that awaits each yielded future."""

    @wraps(steps)
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        running = _start(steps, *args, **kwargs)
        try:
            future = next(running)
            while True:
                try:
                    result = await future
                except BaseException as error:
                    future = running.throw(error)
                else:
                    future = running.send(result)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]

    _describe(call, steps)
    return call


def _describe(call: Any, steps: Callable[..., object]) -> None:
    """Give a function the public name, and the signature without the generator: for `help` and editors."""
    call.__name__ = steps.__name__.lstrip("_")
    call.__qualname__ = f"{steps.__qualname__.removesuffix(steps.__name__)}{call.__name__}"
    signature = signature_of(steps)
    returns = _last_argument(signature.return_annotation)
    call.__signature__ = signature.replace(return_annotation=returns)
    annotated = {
        name: each.annotation for name, each in signature.parameters.items() if each.annotation is not each.empty
    }
    call.__annotations__ = {**annotated, "return": returns}


def _last_argument(annotation: Any) -> Any:
    """T, of `Steps[T]` or `Generator[Future, Any, T]`; a text if the module postpones its annotations."""
    if not isinstance(annotation, str):
        return (get_args(annotation) or (annotation,))[-1]
    tree = ast.parse(annotation, mode="eval").body
    if not isinstance(tree, ast.Subscript):
        return annotation
    return ast.unparse(tree.slice.elts[-1] if isinstance(tree.slice, ast.Tuple) else tree.slice)
