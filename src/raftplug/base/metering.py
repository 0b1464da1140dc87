"""Controls how many requests one `Node` call counts as in the node's metrics."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short

WEIGHT: Final = ContextVar("raftplug_weight", default=1)


@contextmanager
def counted_as(requests: int) -> Iterator[None]:
    """Count each `Node.propose` and `Node.read` in the `with` block as this many requests in the node's metrics.

    Pass 0 for a service's internal reads.
    """
    # Validate here, because the node's event loop will add this value to its counters.
    if type(requests) is not int or not 0 <= requests <= 1_000_000:
        raise InvalidArgument(f"requests must be a whole number from 0 to 1,000,000, not {short(requests)}")
    token = WEIGHT.set(requests)
    try:
        yield
    finally:
        WEIGHT.reset(token)


def nothing(machine: Any) -> None:
    """A read function that does nothing, and so works with any state machine.  The metrics do not count it."""
