"""Runs a state machine on a backup, in this process and without a cluster.

`replica` loads, upgrades and saves one group as a node does.  `opening` implements `open_backup`, and `steps` runs the
steps of `raftplug rehearse`.  `plan` compares the stored values before and after a code change, and `examples` shortens
values for display.  `sides` and `fields` aggregate the differences.  `timers`, `misfits` and `unchecked` find problems
that the comparison cannot show.
"""
