"""Drives one member of one group: persists, sends, applies and answers what the rules of `core` ask for.

driver.py       owns the other parts, and shows the order of one turn
assembly.py     makes the driver and its parts, from its `environment` and what `startup` reads from the storage
dispatch.py     passes each request of another process to the part that answers it
execution.py    gives the state machine one job after another
failure.py      stops a replica whose state machine has failed, and resumes it after a full disk
skips.py        gets past an entry that stops every replica
standing.py     the present status and its permissions; status.py describes the driver for people
little_raft.py  the API of little-raft
apply/          runs the state machine on committed entries
members/        who belongs to the group, and changes of that
leader/         what only a leader does besides replication
requests/       proposals, reads and waiting queries
snapshots/      makes, keeps and fetches snapshots
agreement/      seals outcomes, and heals a replica that differs
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
