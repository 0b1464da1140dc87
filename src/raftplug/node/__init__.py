"""Runs the replicas of many groups in one process: one loop, one transport, one store.

node.py          `Node`, which opens these and runs the loop in the thread of loop_thread.py
loop.py          `NodeLoop`, the work that few turns need; assembly.py makes its parts
turn.py          one turn: receive, visit, commit, apply
deadlines.py     which group is due
gathering.py     requests that share a round of replication
group_commit.py  one transaction for all groups
disk_speed.py    whether the disk is slow
machines.py      creates and closes the state machines; offline.py tells them that clients cannot reach the node
services.py      the servers of plugins
shutdown.py      the snapshots of a clean stop
trust/           which frames are delivered
peers/           which nodes are alive, and who succeeds a lost leader
registry/        what the cluster knows of its nodes and groups
start/           founding, joining and recovery
monitoring/      events, health and measurements
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
