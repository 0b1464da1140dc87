"""Public tools for tests of plugins and of raftplug.

nodes.py            `ThreeNodes`: a whole cluster in the process of a test
virtual.py          `VirtualCluster`: the same on a virtual clock
clock.py            that clock, and the threads that run on it
processes.py        `NodeProcesses`: a cluster whose nodes are processes
timers.py           `with_key`, `advance` and `emitted`: for a `Replicated` object in a unit test
keyed.py            `objects`: keyed objects in a unit test
fixtures.py         pytest fixtures: a cluster on fakeredis
kits/               what the state machine, transport or service of a plugin must hold
simulation/         the simulator
linearizability.py  whether a history is linearizable
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftplug.testing.keyed import objects as objects
    from raftplug.testing.nodes import ThreeNodes as ThreeNodes
    from raftplug.testing.processes import NodeProcesses as NodeProcesses
    from raftplug.testing.processes import Process as Process
    from raftplug.testing.timers import advance as advance
    from raftplug.testing.timers import emitted as emitted
    from raftplug.testing.timers import with_key as with_key
    from raftplug.testing.virtual import VirtualCluster as VirtualCluster

__all__ = ["NodeProcesses", "Process", "ThreeNodes", "VirtualCluster", "advance", "emitted", "objects", "with_key"]
_HOMES = {
    "NodeProcesses": "processes",
    "Process": "processes",
    "ThreeNodes": "nodes",
    "VirtualCluster": "virtual",
    "advance": "timers",
    "emitted": "timers",
    "objects": "keyed",
    "with_key": "timers",
}


def __getattr__(name: str) -> Any:
    """Import a name at its first use: the processes of a kit need no node."""
    if name not in _HOMES:
        raise AttributeError(f"module 'raftplug.testing' has no attribute {name!r}")
    return getattr(import_module(f"raftplug.testing.{_HOMES[name]}"), name)
