"""Runs the replicas of many groups in one process, with one event loop, one transport and one storage.

The loop works in *turns*: it receives messages, visits the groups that have work, commits their writes with one sync,
and applies committed entries.  Begin with node.py for what a program sees, or with turn.py for the path of a write.

The life of a node, which has the threads and opens the files and connections:

node.py             `Node`, the public API
runtime.py          the state that the API, the start and the stop share
startup.py          the start: opens the storage and the transport, and builds the loop
teardown.py         the stop: hands over leadership, and closes everything in order
shutdown.py         the final snapshots of a clean stop
loop_thread.py      the loop's thread, and its replacement while a job blocks it
machines.py         creates and closes the state machines
services.py         runs the servers of plugins

The loop, which has no thread and opens nothing, so that the simulator can run it:

turn.py             one turn; this is the hot path
loop.py             `NodeLoop`: the housekeeping that few turns need
assembly.py         creates and connects the parts of the loop
deadlines.py        which group's timer is due next
request_batcher.py  batches requests, so that they share a round of replication
group_commit.py     one disk transaction for the writes of all groups
disk_speed.py       decides whether the disk is slow
offline.py          tells state machines that clients cannot reach the node

The subpackages:

trust/              which received frames are delivered
peers/              which nodes are alive, and who succeeds a lost leader
registry/           what the cluster knows of its nodes and groups
start/              bootstrapping a cluster, joining one, and recovering from a lost quorum
archiving/          copies committed entries to `archive_dir`
monitoring/         events, health and measurements
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
