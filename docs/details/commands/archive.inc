### Archive timestamps

An entry's timestamp is the time at which the leader wrote the entry to its log, by the leader's clock. That moment lies
between the client's call and the response. If the leader's copy of the entry is missing, a follower's timestamp is
used.

A restore to a time ends at the first entry that is dated at or after that time, so **a clock that was once ahead can
end the restore early.** The command prints that entry's time. It refuses the restore if the entry is dated in the
future, or if one of the next 10,000 entries is a write from before your point. Select the point by log index then.

A crash loses the timestamps of the entries that the node had not archived yet. If no other node has them, those entries
get the time of the restart. To restore to a point among them, select it by log index.

### Missing or compressed archive files

raftplug does not read archive files that you have compressed, or a copy of an archive that is nested inside another.
`raftplug verify` reports such files, and a restore that needs them fails. Unpack compressed files, and pass a nested
copy as a separate archive.

A restore also fails if a group's folder in the archive is missing or empty. If you have emptied it for an erasure, and
nothing was written since the backup, add `--allow-incomplete`: the group then gets the state in the backup.

If entries still [wait for the archive](../archive.md#when-the-archive-fails), repair the archive before you restore
from it, and let a node that has them run until `raftplug_archive_lag_seconds` is near 0. If that is impossible, pass
`unarchived/` in a node's data directory, if it exists, as one more archive. That folder lacks the entries that are
still in the log.

### An archive with several clusters

After a restore or recovery, the new cluster's entries cannot be replayed onto any earlier backup, not even the one that
it was restored from. A restore from such a backup is refused with
`cluster … has later entries than the backup, and this restore lacks them`. If `--before` gives an index, or a time
before the newer cluster began, the restore proceeds with a warning.

While the archive holds several clusters, give `raftplug log` the folder of one of them, `ARCHIVE/CLUSTER_ID`.
