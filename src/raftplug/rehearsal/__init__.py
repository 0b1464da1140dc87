"""Runs a state machine on a backup, in this process and without a cluster.

`replica` loads, upgrades and saves one group as a node does.  `opening` has `open_backup`, and `steps` the steps of
`raftplug rehearse`.  `plan` compares the stored values before and after, and `examples` shortens them.
`sides` and `fields` total the differences.  `timers`, `misfits` and `unchecked` find what that comparison cannot show.
"""
