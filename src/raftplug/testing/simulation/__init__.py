"""The simulator: runs whole nodes and clients on a simulated clock, network and disk, and injects faults.

Each seed determines one run.  The simulator uses one thread and no real clock, so a seed gives the same trace on the
compiled and the pure Python core.  Nodes and clients run the production code (`NodeLoop`, `Driver`, `RecordStorage`,
`ClientLoop`); the clock, the transport, the rows on disk and the process are simulated.  After every event loop
iteration the simulator checks Raft's invariants (Ongaro 2014, figure 3.2), and that each acknowledged entry is synced
on a quorum of disks.  Finally the faults stop for a random majority, which must elect a leader, commit and converge.

::

    report = Simulation(seed=7).run()
    assert report.violation is None, report.violation

The modules, from the lowest layer up:

- `report`: the result.  `plan`: the parameters.  `machines`, `alarms`: the state machines.  `files`, `disk`: the files
  and rows of a disk.  `account`: the checks' record of a disk's content.  `deadlines`: futures with their deadlines.
  `threads`, `storage`: a node's simulated threads and storage.
- `run`: time, random numbers and the trace.  `network`, `keys`, `executions`, `timeline` and `observer` need only
  `run`, not `world`.
- `host`: runs a node or a client on the simulated time and network, for both `Simulation` and `Deployment`.
- `world`: holds the run's components, so that the modules in higher layers can call each other.
- `process`, `client`, `named`, `watcher`: the participants.  `callers`, `answers`, `parked`, `companions`: the
  workload.  `messages`, `invariants`: the checks.  `faults`: the faults.
- `settled`, `broken`, `resting`, `liveness`: the last phase.  `simulation`: the whole run.
- `deployments`: a second kind of run, in which nodes restart with different code.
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
