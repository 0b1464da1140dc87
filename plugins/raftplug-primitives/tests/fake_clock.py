"""The clock of the primitives in a `FaultyWorld`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from raftplug_primitives import barrier, contender, lease

from faulty_world import FakeClient
from raftplug.kit import keepalive


@contextmanager
def fake_clock() -> Iterator[None]:
    """Let the primitives see the clock of the client that has its turn."""
    modules = [module for module in (barrier, contender, keepalive, lease) if hasattr(module, "clock")]
    patches = [patch.object(module, "clock", lambda: FakeClient.present.now_us() / 1e6) for module in modules]
    for each in patches:
        each.start()
    try:
        yield
    finally:
        for each in patches:
            each.stop()
