"""The simulator: whole nodes and clients on a simulated clock, network and disk, with faults; each seed is one run.

It uses one thread and no real clock: a seed gives the same trace on both cores.  Nodes and clients run the production
code (`NodeLoop`, `Driver`, `RecordStorage`, `ClientLoop`); the clock, the transport, the disk's rows and the process
are simulated.  Every turn is followed by checks of the invariants of Raft (Ongaro 2014, figure 3.2), and each
acknowledged entry must be synced on a quorum of disks.  Then the faults stop for a random majority, which must elect,
commit and converge.

::

    report = Simulation(seed=7).run()
    assert report.violation is None, report.violation

From the bottom up:

- `report`, `plan`, `machines`, `alarms`, `files`, `disk`, `account`, `deadlines`: the result, the parameters, the
  state machines, the files and rows of a disk and the record of their content, the futures with their deadlines.
- `run`: time, random numbers and trace.  `network`, `keys`, `executions`, `timeline`, `observer` need only that.
- `host`: a node or a client on that time and network, for both kinds of run.
- `world`: the run's components, through which the files above it call each other.
- `process`, `client`, `named`, `watcher`: the participants.  `callers`, `answers`, `parked`, `companions`: the load.
  `messages`, `invariants`: the checks.  `faults`: the faults.
- `settled`, `broken`, `resting`, `liveness`: the last phase.  `simulation`: the whole run.
- `deployments`: another kind of run, in which nodes restart with edited code.
"""

from raftplug.testing.simulation.deployments.deployment import Deployment
from raftplug.testing.simulation.disk import SimulatedRows
from raftplug.testing.simulation.faults.table import FAULTS
from raftplug.testing.simulation.machines import (
    Batching,
    BatchRegister,
    DiskBatchRegister,
    DiskRegister,
    Register,
    StreamBatchRegister,
    StreamRegister,
)
from raftplug.testing.simulation.plan import COMPANIONS, EVENTS, GROUP
from raftplug.testing.simulation.report import Recorded, Report, Violation
from raftplug.testing.simulation.simulation import Simulation

__all__ = [
    "COMPANIONS",
    "EVENTS",
    "FAULTS",
    "GROUP",
    "BatchRegister",
    "Batching",
    "Deployment",
    "DiskBatchRegister",
    "DiskRegister",
    "Recorded",
    "Register",
    "Report",
    "SimulatedRows",
    "Simulation",
    "StreamBatchRegister",
    "StreamRegister",
    "Violation",
]
