"""pytest fixtures on fakeredis.  Enable them in conftest.py: `pytest_plugins = ["raftplug.testing.fixtures"]`.

They are not registered as an entry point, because pytest would then recompile all of raftplug in every project that
has it installed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raftplug.testing.nodes import ThreeNodes
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.wire.scratch_servers import scratch_server

__all__ = ["raftplug_cluster", "raftplug_redis"]


@pytest.fixture
def raftplug_redis() -> Iterator[EmbeddedServer]:
    """An empty fakeredis in a separate process.  It has `url`, `kill()`, `start()`, `pause()` and `resume()`."""
    with EmbeddedServer("fakeredis") as server, scratch_server(server.url):
        yield server


@pytest.fixture
def raftplug_cluster(raftplug_redis: EmbeddedServer) -> Iterator[Callable[..., ThreeNodes]]:
    """A function that starts a cluster on `raftplug_redis`.  It takes the arguments of `ThreeNodes`, except `url`.

    The clusters run until the test ends.  The first cluster for each `group` uses the default key prefix, so the code
    under test needs only the cluster's `url`.
    """
    clusters: list[ThreeNodes] = []
    with contextlib.ExitStack() as ending:

        def start(*args: Any, **kwargs: Any) -> ThreeNodes:
            if any(each._group == kwargs.get("group", "default") for each in clusters):
                kwargs.setdefault("prefix", f"raftplug{len(clusters) + 1}")
            cluster = ThreeNodes(*args, url=raftplug_redis.url, **kwargs)
            clusters.append(cluster)
            return ending.enter_context(cluster)

        yield start
