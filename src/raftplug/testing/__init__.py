"""Public tools for tests of plugins and of raftplug.

nodes.py            `ThreeNodes`: a whole cluster in the process of a test
fixtures.py         pytest fixtures: a cluster on fakeredis
kits/               what the state machine, transport or service of a plugin must hold
simulation/         the simulator
linearizability.py  whether a history is linearizable
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftplug.testing.nodes import ThreeNodes as ThreeNodes

__all__ = ["ThreeNodes"]


def __getattr__(name: str) -> Any:
    """Import `ThreeNodes` at its first use: the processes of a kit need no node."""
    if name != "ThreeNodes":
        raise AttributeError(f"module 'raftplug.testing' has no attribute {name!r}")
    from raftplug.testing.nodes import ThreeNodes

    return ThreeNodes
