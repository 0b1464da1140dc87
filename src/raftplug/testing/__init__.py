"""Public tools for testing applications, plugins and raftplug itself.

nodes.py            `ThreeNodes`: a whole cluster inside the test process
virtual.py          `VirtualCluster`: the same, on a virtual clock
clock.py            the virtual clock, and the threads that run on it
processes.py        `NodeProcesses`: a cluster with one process per node
timers.py           `with_key`, `advance` and `emitted`: helpers for unit tests of a `Replicated` object
keyed.py            `objects`: keyed objects for unit tests
fixtures.py         pytest fixtures that start a cluster on fakeredis
kits/               contract checks for a plugin's state machine, transport, service or storage
simulation/         the simulator
linearizability.py  a linearizability checker for key-value histories
_descriptions.py    describes conditions and replicas when a wait times out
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
    """Import each public name on first use, so that a contract kit's subprocesses need not load the node code."""
    if name not in _HOMES:
        raise AttributeError(f"module 'raftplug.testing' has no attribute {name!r}")
    return getattr(import_module(f"raftplug.testing.{_HOMES[name]}"), name)
