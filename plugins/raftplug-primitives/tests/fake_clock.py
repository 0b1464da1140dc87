"""The clock of the primitives in a `FaultyWorld`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from raftplug_primitives import contender, lease, requests

from raftplug.kit import keepalive
from support.faulty_world import FakeClient


@contextmanager
def fake_clock() -> Iterator[None]:
    """Let the primitives see the clock of the client that has its turn."""
    modules = contender, keepalive, lease, requests
    patches = [patch.object(module, "clock", lambda: FakeClient.present.now_us() / 1e6) for module in modules]
    for each in patches:
        each.start()
    try:
        yield
    finally:
        for each in patches:
            each.stop()
