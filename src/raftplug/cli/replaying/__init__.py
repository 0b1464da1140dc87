"""Replays an archive onto a backup, for `raftplug restore --archive`.

`span` finds a group's entries, `replayer` executes them, and `seal_check` compares their outcomes with the log's seals.
`point_in_time` does that for each group.
"""
