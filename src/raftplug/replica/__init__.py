"""One replica: the member of one Raft group on one node, with its log and its state machine.

`core/raft.py` has the consensus rules, and does no I/O.  This package persists, sends, applies and answers what those
rules ask for.  It has no thread, socket or clock: a `Node` or the simulator supplies them, and calls it in turns.
A replica is a `Driver` and its *parts*, small objects with one job each.  Begin with driver.py, then execution.py.

driver.py          owns the parts, and shows the order of one turn
execution.py       gives the state machine one job after another, and delivers the results
dispatch.py        passes each request of another process to the part that answers it
replica_status.py  the replica's present status, such as "replaying" or "diverged", and what that permits
failure.py         stops a replica whose state machine has failed, and resumes it after a full disk or damage
damage.py          logs and counts the damage that was found in its files, and the repairs
damaged_files.py   keeps the state machine's damaged files until their repair has succeeded
file_check.py      has the state machine verify its own files
skips.py           lets an operator get the group past an entry that stops every replica
status.py          describes a replica and its problems for `raftplug status`

assembly.py        creates the driver and its parts, and connects them
environment.py     what they need from the process and the node
startup.py         reads the log, the snapshot, term and vote from the storage
little_raft.py     runs one driver behind the API of the library little-raft

apply/             calls the state machine for committed entries, and replays them after a restart
requests/          the proposals, reads and blocking queries that wait for an answer
leader/            what a leader does besides replication: it logs time and versions, and hands over
members/           who belongs to the group, and changes of that
snapshots/         makes, keeps, sends and installs snapshots
agreement/         checks that all replicas compute the same outcomes, and resynchronizes one that differs
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
