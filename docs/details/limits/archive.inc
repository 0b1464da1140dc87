### Which files the archive keeps

A group that is in use adds a file about every 10 seconds, or sooner once it has 4 MiB of new entries. After a crash,
the node archives the remaining entries at its next startup. Witnesses archive nothing.

With `archive_retention_ms`, nodes check at least once an hour, and delete any old file of their cluster, including
those of nodes that were replaced. They never delete the folder of a removed group, and delete no files merely to make
space.

### An archive on the data directory's disk

If the archive is on the same file system as the data directory, archiving stops before it uses the space that the node
needs. The archive leaves this much free:

```text
bytes  = margin + 1.5 × size of the data directory + 80 MiB
inodes = margin + 2 × files in the data directory
```

The margin is the setting [`min_free_disk_bytes`](settings.md#min_free_disk_bytes) or a tenth of the disk, whichever is
less. The margin of inodes is computed in the same way, counting each inode as 16 KiB. With `min_free_disk_bytes = 0`,
the archive leaves nothing free.

These examples are for the [volume sizes in Sizing](../sizing.md#how-much-ram-and-disk-space), with two groups and a
retention of 21 days:

| volume | data directory | log entries that you can write per day |
|---|---|---|
| 32 GiB | 1 GiB | about 1 GiB |
| 8 GiB | 256 MiB | about 160 MiB |

Each additional GiB in the data directory lowers the daily amount by 120 MiB. To write more, enlarge the volume or lower
`archive_retention_ms`.

### Entries that wait for the archive

A node reports `archive_failed` if the archive directory is full or inaccessible, or has not responded for 20 seconds.
The metric `raftplug_archive_lag_seconds` shows how long the oldest entry has been waiting. The entries wait in these
places:

1. They stay in the node's log at first.
2. Whenever a group has 4 MiB of them, they move to `unarchived/` in the data directory, as long as that disk has more
   free space than the [reserve](#an-archive-on-the-data-directorys-disk).
3. After that, up to 64 MiB more wait in the log. If the data disk is nearly full, a backlog of over 16 MiB stays only
   in memory, and a restart then leaves a gap. The node reports that gap once the archive works again, if it finds any
   of its earlier files there.

A gap also arises if entries are [erased](../inspecting.md#erase-a-deleted-object) before they are archived. The node
logs which entries are missing. `archive_gap` lasts, also across restarts, until a backup that ends after the gap is
[recorded](../backup.md#notice-a-missing-backup). Both `archive_gap` and `archive_failed` raise the alert
`RaftplugArchiveFailing`.

If you turn the archive off while `unarchived/` has files, they stay there, and `raftplug status` shows a note. Turn the
archive on again to have them archived, or delete the folder if no restore will need them.
