"""Runs a state machine on a backup, in this process and without a cluster.

`replica` loads, upgrades and saves one group as a node does.  `opening` has `open_backup`, and `steps` the steps of
`raftplug rehearse`.  `plan` compares the stored values before and after, and `examples` shortens them.
"""
