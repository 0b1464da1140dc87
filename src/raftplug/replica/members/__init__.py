"""Who belongs to a group, and how that changes.

membership.py        plans changes of the members, and answers the callers that wait for them
live_quorum.py       refuses a change that would leave no working quorum
replacement.py       admits a new data directory, step by step
liveness.py          finds out which members answer, for the two above
directory_ids.py     knows each member by its data directory, so that a lost disk cannot vote
cluster_identity.py  decides whether a frame belongs to this cluster
acknowledgements.py  finds the voters that do not keep up with the log, for the status
backups.py           logs the time of the last backup, beside the members
"""
