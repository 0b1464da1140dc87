"""The snapshots of one replica.

snapshots.py       those on this disk, and who fetches them
compaction.py      makes them and shortens the log; snapshot_steps.py does so in short steps
retry.py           paces the attempts after a failed one
install.py         fetches a leader's
checkpoints.py     lets keyed objects start from a later state than the snapshot
"""

from raftplug._compat.aliases import forwarded

__getattr__ = forwarded(__name__)
