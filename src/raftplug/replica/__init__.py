"""Drives one member of one group: persists, sends, applies and answers what the rules of `core` ask for.

`driver` owns the other parts and shows the order of one turn.  `environment` is what it is given, `startup` what it
reads from its storage, `status` what it shows.

* `requests` of other processes are decoded as `operations` and answered, or held while leadership moves.
* `proposals` are entries that wait for their outcome, `reads` look at the state machine.
* `membership` plans and answers changes of the members; `directory_ids` are those by which the group knows them.
* `replacement` admits a new data directory, step by step; `live_quorum` refuses a change that leaves no quorum.
  Both ask `liveness` which members answer.
* `leadership` counts logged time and transfers; `ticks` logs that time, `versions` finds the version to apply at.
* `upgrades` logs the protocol version, and the epoch after a restore.
* `execution` gives the state machine one `job` after another; `pace` says whether it needs a thread of its own.
* `applier` runs the state machine, `results` encodes what came of it.
* `failure` stops a replica whose state machine has failed, and resumes it after a full disk.
* `replay` compares `checksums` of outcomes after a restart; `skips` gets past an entry that stops every replica.
* `transition_states` passes the state of each transition to the state machine and the hooks.
* `snapshots` are those on this disk, `compaction` makes them and shortens the log, `install` fetches a leader's.
* `checkpoints` let keyed objects start from a later state than the snapshot.
* `standing` holds the status and its permissions; `agreement` seals outcomes, and heals a replica that differs.
* `stuck` finds a leader that makes no progress, `quiescence` idle groups.
* `cluster_identity` judges to which cluster a frame belongs.
* `waits` parks queries until the state changes.
* `assembly` makes the driver and its parts.
* `little_raft` is the API of little-raft.
"""

from raftplug._compat import moved

__getattr__ = moved(__name__)
