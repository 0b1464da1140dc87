"""`objects`: keyed objects for a unit test, on the machine that a node would run, but without a cluster."""

from __future__ import annotations

import shutil
import tempfile
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any, TypeVar, cast

from raftplug import codec
from raftplug._machine.failures import describe, stops
from raftplug._machine.state_machine import Wait
from raftplug._util.foreign import text_of, type_name
from raftplug.classes import local
from raftplug.classes.base import Replicated
from raftplug.classes.calling import keyed_proxies
from raftplug.classes.keyed.machine import keyed
from raftplug.errors import QueryFailed, TransitionFailed

R = TypeVar("R", bound=Replicated)


class LocalClient:
    """Has the methods of a client that proxies use, and executes each request at once."""

    def __init__(self, kind: type[Replicated]) -> None:
        factory, directory = keyed(kind), tempfile.mkdtemp(prefix="raftplug-")
        weakref.finalize(self, shutil.rmtree, directory, ignore_errors=True)
        self.machine = factory(Path(directory), {})

    def propose_async(self, transition: Any, **_: Any) -> Future[Any]:
        return _done(TransitionFailed, lambda plain: local.apply(self.machine, plain), transition)

    def read_async(self, query: Any, **_: Any) -> Future[Any]:
        return _done(QueryFailed, self.machine.query, query)

    wait_async = read_async


def _done(failed: type[TransitionFailed | QueryFailed], execute: Callable[[Any], Any], request: Any) -> Future[Any]:
    future, plain = Future[Any](), codec.decode(codec.encode(request))
    try:
        answer = execute(plain)
    except Exception as raised:
        if stops(raised):
            raise
        raise describe(cast("Any", failed)(type_name(raised), text_of(raised)), raised) from None
    future.set_result(answer.answer if isinstance(answer, Wait) else answer)
    return future


def objects(kind: type[R]) -> keyed_proxies.Objects[R]:
    """Return new keyed objects that no node runs, with the methods, results and errors of `raftplug.objects`.

    `advance` and `emitted` take the result.  A wait returns at once.
    """
    return keyed_proxies.objects(kind, cast("Any", LocalClient(kind)))
