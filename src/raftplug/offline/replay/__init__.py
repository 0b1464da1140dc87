"""Replays an archive onto a backup, for `raftplug restore --archive`.

`span` finds a group's entries, and `replayer` executes them.  `seal_check` compares their outcomes with the seals, the
log entries that record the agreed outcome checksums.  `point_in_time` runs these steps for each group.
`common_point` finds where several groups must end, so that they agree.
"""
