"""How a data directory becomes a member.

founding.py  carries out the verdict of `raftplug.identity` at the start
joining.py   does so while the node runs
recovery.py  makes a new cluster after a quorum is lost for good
"""
