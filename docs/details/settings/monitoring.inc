### Schedule of scrubs

A scrub checks the journal (the files that store the log), each group's snapshot, and the files of keyed objects and SQL
databases. It reads at most 16 MiB a second, and does not wake an idle cluster. It reads the journal from the disk
rather than the page cache, if the file system allows that.

The nodes' scrubs are spread evenly over the interval, and restarts do not change that schedule. A node that is new, has
missed its scheduled scrub, or was stopped during one begins a scrub soon after startup. Such nodes are staggered in the
order of their ids: after 5, 10, 15, … minutes.

`raftplug status --details` shows how often each node has found and repaired corruption since startup, in the journal
and in the files of the group that `--group` names.

If the alert `RaftplugScrubOverdue` fires, look for `the scrub of … is incomplete` in the node's log. If that message is
absent, either the node keeps restarting before a scrub can finish, or the interval is too short for the amount of data.
