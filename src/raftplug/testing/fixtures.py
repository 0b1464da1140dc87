"""Fixtures that pytest finds wherever raftplug is installed.  They need fakeredis, and no server.

pytest imports this module in every run, so the fixtures import what they use.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from raftplug.testing.nodes import ThreeNodes
    from raftplug.transport.embedded_server import EmbeddedServer


@pytest.fixture
def raftplug_redis() -> Iterator[EmbeddedServer]:
    """An empty fakeredis in a process of its own, with `url`, `kill()`, `start()`, `pause()` and `resume()`."""
    from raftplug.transport.embedded_server import EmbeddedServer

    with EmbeddedServer("fakeredis") as server:
        yield server


@pytest.fixture
def raftplug_cluster(raftplug_redis: EmbeddedServer) -> Iterator[Callable[..., ThreeNodes]]:
    """A function with the arguments of `ThreeNodes` that starts a cluster on `raftplug_redis` until the test ends.

    The first cluster of a test has the default prefix, so that the code under test needs only its `url`.
    """
    from raftplug.testing.nodes import ThreeNodes

    clusters: list[ThreeNodes] = []
    with contextlib.ExitStack() as ending:

        def start(*args: Any, **kwargs: Any) -> ThreeNodes:
            if clusters:
                kwargs.setdefault("prefix", f"raftplug{len(clusters) + 1}")
            cluster = ThreeNodes(*args, url=raftplug_redis.url, **kwargs)
            clusters.append(cluster)
            return ending.enter_context(cluster)

        yield start
