"""What a cluster knows of its nodes and groups.

registry.py        checks the node against the cluster's description, and keeps that
profiles.py        what each node tells the others for it
group_list.py      which groups exist, and who founds a new one; deciding.py says which group chooses
announcements.py   the node's record in the transport's directory
outsiders.py       nodes that share no group with this one
stored_members.py  the members of a group that does not run
"""

from raftplug._compat.aliases import forwarded

__getattr__ = forwarded(__name__)
