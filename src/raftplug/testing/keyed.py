"""`objects`: keyed objects for unit tests.  They use the same state machine as on a node, but need no cluster."""

from __future__ import annotations

import shutil
import tempfile
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any, TypeVar, cast

from raftplug import codec
from raftplug.classes import calls, local
from raftplug.classes.base import Replicated
from raftplug.classes.calling import keyed_proxies, workers
from raftplug.classes.keyed.machine import keyed
from raftplug.errors import QueryFailed, TransitionFailed
from raftplug.inspection.foreign import text_of
from raftplug.machine.failures import describe, kind_of, portable, stops_call
from raftplug.machine.state_machine import Wait

R = TypeVar("R", bound=Replicated)


class LocalClient:
    """A stand-in for `Client` with only the methods that proxies use.  It executes each request immediately."""

    def __init__(self, kind: type[Replicated]) -> None:
        factory, directory = keyed(kind), tempfile.mkdtemp(prefix="raftplug-")
        weakref.finalize(self, shutil.rmtree, directory, ignore_errors=True)
        self.machine = factory(Path(directory), {})

    def propose_async(self, transition: Any, **_: Any) -> Future[Any]:
        future = _done(TransitionFailed, lambda plain: local.apply(self.machine, plain), transition)
        match transition:
            case {calls.DEFER: [_, _, workers.AT_ONCE_S]}:  # A lease cannot be shorter, and no time passes by itself.
                local.advance(self.machine, 1)
        return future

    def read_async(self, query: Any, **_: Any) -> Future[Any]:
        return _done(QueryFailed, self.machine.query, query)

    wait_async = read_async


def _done(failed: type[TransitionFailed | QueryFailed], execute: Callable[[Any], Any], request: Any) -> Future[Any]:
    """Execute a request and return a completed future.  If the request fails, raise `failed` directly."""
    future, plain = Future[Any](), codec.decode(codec.encode(request))
    try:
        answer = execute(plain)
    except Exception as raised:
        if stops_call(raised):
            raise
        reported = portable(raised)
        raise describe(cast("Any", failed)(kind_of(reported), text_of(reported)), reported) from None
    future.set_result(answer.answer if isinstance(answer, Wait) else answer)
    return future


def objects(kind: type[R]) -> keyed_proxies.Objects[R]:
    """Return a new set of keyed objects that runs locally, without a node.

    It has the same methods, results and errors as `raftplug.objects`, and can be passed to `advance` and `emitted`.
    Calls that would wait return immediately.
    """
    return keyed_proxies.objects(kind, cast("Any", LocalClient(kind)))
