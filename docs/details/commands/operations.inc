### Follow a procedure under systemd

The manual's procedures start a node with `raftplug node --id n1`, which runs it in the foreground. That is also the
command for another process supervisor. Under systemd, use `systemctl start raftplug` and `systemctl stop raftplug`
instead. Stop the unit even if its node has failed, because systemd restarts a failed node every 2 seconds.

If a step adds an option for one start, such as `--take-over`:

1. Stop the unit, and run the step's command in a terminal, with `RAFTPLUG_CONFIG` set. You can
   [run it as root](#running-as-root).
2. Do the same on the other hosts that the step names, and wait until `raftplug status` shows a leader.
3. On one host at a time, press Ctrl-C once, wait for the node to exit, and start the unit. Then wait until the node is
   up again, as in a [rolling restart](../operations.md#restart).

systemd counts a node as started once it has accepted its code, even without a quorum.

### Running as root

You can run a node or an offline command, such as `raftplug restore`, as root. New files then get the owner of the data
directory or of its parent, so that the service's user can still use them.

Stop that user's processes first. raftplug refuses symbolic links that would lead root to other users' files, but it
checks for them only at startup, and a running process could create one later.

If a node that ran as root was killed, start and stop it once more, so that the state machine's files get the right
owner too.

### Owner and mode of the data directory

The data directory and its files should belong to the user that runs the node, and the directory should have mode 700. A
node creates a missing directory with that mode, if it can write to the parent. The same user must be able to write to
`archive_dir`, and to read the configuration file, the key file and any certificates. For a container, see
[Owner of the volume](../containers.md#owner-of-the-volume).

### Graceful shutdown

Nodes exchange messages while they shut down, so stop them before Redis.

The final snapshot can take minutes for a large state, so configure your supervisor to wait. The files in `deploy/`
allow an hour before they kill the node. During a long shutdown, the node logs what it is waiting for every 10 seconds.
A second Ctrl-C ends `raftplug node` immediately, like a crash.

The node itself has no fixed time limit. It waits as long as the snapshot makes progress, and likewise for a check of
the state machine's files that precedes the snapshot. It gives up on the snapshot if, for example:

- the state machine produces no snapshot data for one minute, plus one second for each MB of its state;
- a single transition or query does not return within 5 seconds; or
- the disk is full.

The node then logs the reason, and stops without a snapshot. No data is lost: the next startup replays the log.

Finally, the node calls each state machine's `close`. It waits for that call however long it takes, since the state
machine may be writing files.

### A node after a crash

Start the node with the same command and the same code. It replays its log without needing a leader, so even the only
surviving node serves [stale reads](../client.md#read-consistency).

After a power loss, however, the node does not know how far it had applied the log, and stale reads fail until there is
a leader. If too few nodes are left to elect one, see [Lost quorum](../recovery.md#lost-quorum).

### The backup script

`deploy/raftplug-backup DIRECTORY KEEP` writes a dated backup, verifies it, and only then deletes all but the newest
`KEEP`.

The script never deletes the last backup of a cluster or of a group, for example after the nodes have bootstrapped an
empty cluster by accident. Nor does it delete a backup that it cannot check, for example for lack of space. It prints
`keeping …` for such a file, which you can delete yourself. While no node runs one of the groups, the script fails,
deletes nothing, and keeps its newest backup of the other groups as `partial.backup`.

`RAFTPLUG_BACKUP_UPLOAD` holds a bash command that copies each backup off-site. `$1` is a temporary copy of the verified
backup, so the command may move or change that file. The disk needs space for this extra copy. For Amazon S3, use a
command such as `aws s3 cp "$1" "s3://BUCKET/$(date -Iseconds).backup"`. The systemd unit's `PATH` lacks
`/usr/local/bin`, and the container image has no upload tool, not even rsync or ssh.

If the command or any part of its pipeline fails, the script prints `the upload failed, so this backup does not count`
and exits with 1. It deletes no dated backup, and the recorded time of the last backup stays unchanged. The newest
backup whose upload failed is kept as `not-uploaded.backup` until an upload succeeds.

Once the script has `KEEP` backups, it also prunes an archive directory that it can access: it deletes the entries
before the oldest of them. It does not know about backups on other hosts. So if several hosts run the script and share
an archive, they must all keep their backups equally long.

With the files in `deploy/`, the nodes keep their archive for 21 days. That covers all seven backups, even after backups
have failed for two weeks.
