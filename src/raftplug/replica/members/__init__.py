"""Who belongs to a group, and changes of that.

membership.py        plans and answers changes of the members
directory_ids.py     the data directories by which the group knows them
cluster_identity.py  to which cluster a frame belongs
replacement.py       admits a new data directory, step by step
live_quorum.py       refuses a change that leaves no quorum
liveness.py          which members answer, for the two above
acknowledgements.py  which voters keep up with the log, for the status
backups.py           the time of the last backup, which is logged beside the members
"""
