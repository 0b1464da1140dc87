"""The snapshots of one replica: how they are made, served to others, and installed.

snapshots.py       the snapshots on this disk, and the processes that download them
compaction.py      makes snapshots of this replica's state, and then shortens the log
policy.py          says how much log calls for a snapshot, and how much log stays behind one
snapshot_steps.py  serializes a snapshot in short steps, so that entries are applied meanwhile
retry.py           paces the attempts after the state machine has failed to make one
shortage.py        paces the attempts after one did not fit on the disk
install.py         downloads another member's snapshot, and hands it to the state machine
checkpoints.py     lets keyed objects start from a later state than the snapshot
patch_source.py    sends a member whose state differs only the rows that have changed
erasure.py         removes deleted data from the replica's files, on request
activity.py        tells from the log and the snapshot whether the group has data, and gets more
"""

from raftplug._compat.aliases import forwarded

__getattr__ = forwarded(__name__)
