"""Replays the `bind` requests of state machine versions 2 and 3, which evict unused bindings at the limit."""

from __future__ import annotations

from collections.abc import Callable

from raftplug_queue.machine import routes
from raftplug_queue.machine.routes import Binding, Routes
from raftplug_queue.machine.state import QueueState


def bind_with_eviction(
    queue: QueueState, tube: str, binding: Binding, spare: int, has_clients: Callable[[str], bool]
) -> None:
    """Like `Routes.bind`, but at the limit, first remove all bindings of the oldest tube that can do without them."""
    bindings = queue.routes
    is_new = binding not in bindings.of_tube.get(tube, ())
    if is_new and len(bindings) >= routes.MAX_BINDINGS and bindings.count_in_slot(binding) < routes.MAX_FANOUT:
        for name in bindings.of_tube:
            has_jobs = name in queue.store.tubes and queue.store.tubes[name].jobs
            if name != tube and not has_jobs and not has_clients(name) and _is_sole_recipient(bindings, name):
                bindings.unbind_all(name)
                spare = len(bindings) + 1  # An eviction admits the new binding, even if the limit is still exceeded.
                break
    bindings.bind(tube, binding, spare)


def _is_sole_recipient(bindings: Routes, tube: str) -> bool:
    """Return whether the tube has only direct bindings, and no other tube has a direct binding with the same key.

    Only such a tube may lose its bindings to make room for others.  Its messages then reach no tube at all, so the
    publisher notices and binds it again.  If another tube still received them, the publisher would notice nothing, and
    this tube's copies would be lost.  That can still happen if the exchange also has topic or fanout bindings.
    """
    return all(
        kind == "direct" and bindings.count_in_slot((exchange, kind, pattern)) == 1
        for exchange, kind, pattern in bindings.of_tube[tube]
    )
