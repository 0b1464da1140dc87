### If a backup fails

- **No node runs one of the groups.** The command writes the other groups, but exits with 1 and records nothing. Start
  that group's nodes, [remove the group](../groups.md#adding-and-removing-groups), or name the others with `--group`.
- **A group has no leader.** Bring the quorum back, or add `--stale`. **A stale backup may lack acknowledged writes,**
  and does not count for `max_backup_age_ms`.
- **The node's [disk is too full](../sizing.md#a-disk-that-fills).** The node first writes a snapshot to its own disk,
  and keeps it until the backup ends. Free some space, or choose another node with `--id`.

`raftplug verify` also fails if a backup contains a malformed SQL database. To check that, it unpacks the database in
`TMPDIR`.

The warning `no consistent cut` means that the groups were [copied one after another](#raftplug-backup). Separate
backups of several groups form no cut either. With a cut, an [outbox message](../side-effects.md) that a worker moves
between groups is restored in the outbox, at its destination, or in both.

### Record a streamed backup

`raftplug backup - --record-only` refuses a stale backup and a file from another cluster. A backup from
`etcdctl snapshot save` must be confirmed in the same way. In Python, `Client.backup` backs up one group, and
`Client.record_backup` confirms a backup to a stream.

### Adapt the restore drill

If production uses [TCP](../tcp.md), give the drill a separate address as well: add
`export RAFTPLUG_URL='tcp://127.0.0.1:7499?listen=127.0.0.1:7499'` after the other variables.

On a host that runs a node, add `export RAFTPLUG_SERVE='http://127.0.0.1:7498?tokens=/etc/raftplug/tokens'` in the same
place, so that the drill does not need the node's port.

The drill's prefix begins with `raftplug:` so that the [Redis ACL](../redis.md#acl) covers it. If production has another
prefix, begin with that prefix instead.

Keep the line with `members transfer`. It waits until the drill's node is the leader, and fails on any other cluster, so
the script stops if it has connected to production by mistake.

### If a restore fails

The steps are those of [Restore](../backup.md#restore).

| Symptom | Cause and remedy |
|---|---|
| `the backup lacks these configured groups` | Those groups would start empty. Give a backup of all groups, or accept that by naming the groups to restore with `--group`. |
| A restored node exits with a message that refers to [Conflicting clusters](../recovery.md#conflicting-clusters). | The old cluster was still running at step 2, or has served requests since, so it may have newer writes. To replace it anyway, [override the refusal](../recovery.md#override-a-refusal). |
| A restored node exits with `Both are copies of one cluster`. | The hosts were restored from different backups, or with different peers. Move the wrong directories away, and repeat step 2 on those hosts. |

`restore` builds the data directory next to its final path and then renames it, so the data directory cannot be a mount
point. A backup that is read from standard input needs space in the same place for a temporary copy.

`restore` warns if the peers differ from the voters in the backup. If you correct `--peers` halfway, delete the
directories that you have restored so far, and restore them again.

### Choose the point of a restore

| `--before` | Last entry that is replayed in each group |
|---|---|
| `1207` | Entry 1206. Each group numbers its entries separately, so choose one group with `--group`. |
| `2026-03-01T14:05:30+01:00` | The last entry that was logged before that time, according to the clock of the group's leader. |
| `2026-03-01T14:05`, `9:05`, `03:30 UTC` | The same. A time without a zone is local time. A time without a date means today in that time zone. |

The command writes nothing if:

- the archive has a gap, is corrupt, or belongs to another cluster;
- the point is before the backup, or after the end of the archive;
- a local time is ambiguous because the clocks were changed, as at the end of daylight saving time;
- the time falls among entries whose [exact times were lost](#archive-timestamps) in a crash.

It also refuses if there are signs that the result would lack writes. To restore anyway, add `--allow-incomplete`.

| Sign | What to do instead |
|---|---|
| A group's archive ends before the backup. | Give a newer copy of the archive. |
| The archive continues in [another cluster](../archive.md#after-a-restore-or-recovery) before your point. | Use a backup of the cluster that served most recently. |
| A [wrong clock](#archive-timestamps) would end the replay early. | Select the point by log index. |

One intact copy of each entry is enough, in any of the archives. A state machine with its own storage must get its
location from the factory parameter [`directory`](../plugins/machines.md#directory-options-and-close), so that the
replay cannot overwrite the real files.

A replay's [duration](../../benchmarks/results/results.md#the-archive) grows with the number of entries. Its memory use
grows only with the size of the state.

### Restore several groups from an archive

After a crash, the archives of the groups can end up to 10 seconds apart. Without `--before`, the restore therefore ends
at their last [consistent cut](../backup.md#backup), so that no write is restored without its cause in another group. It
says how many writes that leaves out. **Give it the archives of all nodes:** it needs a majority to know that a group
was idle.

If the archives show no such cut, or it would leave out more than 30 seconds of writes, the command writes nothing, and
says `the archive shows no consistent cut`. That is also likely for an archive of release 0.10.0 or earlier. Choose one
of these:

| Choice | Result |
|---|---|
| Add the other nodes' archives. | The latest cut, if they show one. |
| Add `--before` with a time that all groups have reached. The message names one. | The later writes are lost. The groups' ends differ as much as their leaders' clocks did, so the command warns `no consistent cut`. |
| Omit `--archive`. | The cut of the backup. |
| Add `--allow-incomplete`. | Each group ends where its own archive does. That is safe if no messages flow between the groups, or if the nodes were stopped gracefully and the archive is complete. |

### Replay across a code change

A replay stops with `group bank needs the code …` if the installed code gives a different outcome than the log records,
or if there is no way to confirm that it gives the same one. Install
[the code that the message names](../deploying-code.md#when-the-group-needs-other-code), and repeat the same command.
You need the fewest runs if you start with the oldest code.

A run that stops because it needs different code saves the progress of all groups in the file `DATA_DIR.replay`, next to
the data directory. A run that is interrupted, or fails for another reason, saves nothing. The next run must be made by
the same user, from the same backup. It continues from the saved progress, and deletes the file when it succeeds.

**A resumed group keeps what the earlier run replayed, even if that run's code was faulty.** To start over, for example
with corrected code, delete `DATA_DIR.replay` and restore into an empty directory. Also delete the file if you abandon
the restore.

If the code is the same but its outcomes differ, then either its options or environment differ from those of the nodes,
or it is not deterministic. If you cannot fix that, or no longer have the named code, set
`RAFTPLUG_ACCEPT_CHANGED_OUTCOMES=true` for the command. **The restored state may then differ from what callers were
told.** If the nodes themselves once used that setting to get past an entry, the replay may need it for the same entry.

### Data after a restore or recovery

`raftplug restore` and `raftplug members recover` make revisions, fencing tokens and job ids jump ahead by an *epoch*,
which is the wall clock time of the new cluster's first leader, in microseconds. The numbers stay below 2^53. They are
higher than all old numbers under two conditions: the clock is not behind its reading at an earlier restore, and the
numbers have grown by less than a million per second since that restore.

| Data | After a restore or recovery |
|---|---|
| kv revisions | They jump ahead. A read or watch at a lost revision fails as if that revision had been compacted, so caches reload. |
| a kv key's `version` | It returns to its earlier value. In a transaction, compare `MOD` rather than `VERSION`. |
| etcd response headers | `cluster_id` changes, and `raft_term` jumps ahead. |
| leases, locks and elections | Those in the restored state keep their holders. New fencing tokens jump ahead. |
| the work queue | Job ids jump ahead, and reserved jobs are released. |
| SQLite | Open transactions are rolled back. |
| your own state machine | It must [raise its own counters](../plugins/time-and-leases.md#restores). |

### Clients after a recovery

After a [recovery from a lost quorum](../recovery.md#lost-quorum), a client switches to the recovered cluster by itself.
Its writes in flight raise `OutcomeUnknown`. It renews its locks and leases immediately, and reports them as lost if the
renewal fails or if they have `renew=False`.

If the recovered node is then refused because the original cluster still works, the client switches back to the original
in the same way. However, once a legitimate recovered cluster (one that
[takes precedence](../internals/rivals.md#who-goes-on) over the original) has responded to a client, that client does
not switch back. So if you [undo such a recovery](../backup.md#undoing-a-restore) with `--take-over`, restart the
clients.
