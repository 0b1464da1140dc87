"""How a data directory becomes a member.

founding.py   carries out the verdict of `raftplug.identity` at the start
joining.py    does so while the node runs
lookout.py    holds a node's work back while it may have missed a recovery
residence.py  remembers for both where the directory has worked, and where it was refused
recovery.py   makes a new cluster after a quorum is lost for good
"""
