### Memory of a node

The [totals in Sizing](../sizing.md#how-much-ram-and-disk-space) include about 800 MiB for the process and for stalled
HTTP watchers. They are estimates from kv's
[memory per key](../../benchmarks/results/results.md#memory-of-the-key-value-store). With small records, allow 19 times
the state for nested values under kv's text keys, and 4 to 12 times for a single instance of a `Replicated` class.
Celery's results may [exceed the quota](#raftplug-queue), and if that reserve fills too, a solo worker exits.

If your own program embeds a node with a large state, start the program with `MALLOC_ARENA_MAX=1`. Otherwise glibc may
retain memory for the state in the heaps of several threads. `raftplug node` applies this limit automatically.

### Garbage collection pauses

If the objects of a state refer to each other in cycles, allow 2.5 times the memory. `raftplug node` frees such garbage
from time to time, and each collection pauses the node for about a second per million objects. If it logs
`a full garbage collection paused the node`, raise `election_timeout_ms` to several times the logged pause, or refer to
other objects by id. For keyed objects, a [smaller cache](objects.md#the-cache-of-keyed-objects) shortens the pause
too. A `StateMachine` that grows much faster than its log pauses in the same way, unless it defines
[`state_sizes()`](machines.md#raftplugstatemachine).

### Space for idempotency keys

A group keeps each [idempotency key](../side-effects.md#idempotency-keys) for a day by default, so the keys can outweigh
the rest of its state. A UUID key for a call with few arguments and a small result takes about 300 bytes: in the
database file for keyed objects, and in memory for a single instance. About 110 of those bytes count against the quota.

For example, 100 calls per second with keys add 2.6 GB, and use almost half of the default quota. To need less, give the
keys a shorter [`ttl`](classes.md#raftplugidempotent).

### Disk space of a node

For each group, allow four times the size of its snapshot, plus 100 MB, and plus `max_uncommitted_bytes` (64 MiB) if its
writes wait for [a seal](../deploying-code.md#the-second-commit). That covers the log, the current
snapshot, a new one, and one downloaded from another node.

[Indexes](objects.md#when-indexes-are-built) need disk space outside the quota. A million small objects with three
indexes take about 290 MB on each node, and about two minutes of CPU time to build.

The log and the snapshots cannot be on separate volumes: both are in the data directory. If snapshots slow your writes,
use a faster disk, or take them less often by setting `snapshot_entries` high enough. That setting replaces the default
schedule, which already takes fewer snapshots of a large state. The log's size in bytes is then not limited, and a
longer log makes a restart after a crash slower.

On network storage, `flock` on the data directory must also keep out a process on another host or in another gVisor
sandbox.

### The data directory keeps growing

To see what takes the space, run `raftplug status --details --group NAME`:

| column | what it counts | what limits it |
|---|---|---|
| STATE | the current data | the [quota](../sizing.md#a-state-that-reaches-its-quota) |
| HISTORY | old revisions of keys | [automatic compaction](../kv.md#compaction) |
| LOG | the log entries that the node keeps | the next snapshot |
| SNAPSHOT | the last snapshot, which includes the history | the size of the state and the history |

If LOG never falls, look for a [problem with snapshots](../troubleshooting.md#faults-that-do-not-stop-the-replica) in
`raftplug status`. The [archive](../archive.md) is separate, and grows until it is [pruned](../archive.md#pruning).

### Writes on a nearly full disk

A burst of writes does not fill a disk of the recommended size, because a node slows its writes while its free space is
short. One slowed follower merely falls behind. With even less space, the node deletes an old snapshot that a peer is
still downloading. A node cannot react to a file system quota that `df` does not show, so make such a quota twice the
recommended size.

If a leader's snapshot takes several seconds while it slows its log, many concurrent writes can time out, and cost other
clients their locks. The node logs `writes have waited for over a second`. To avoid all waits, allow 2.5 times the data
directory's peak size, plus 256 MiB and the archive. That peak includes whatever is written during a snapshot.

While a node abandons its snapshots, its log is not compacted. A write that raised `OutcomeUnknown` during a full disk
takes effect on all nodes or on none.

If the database file of keyed objects or of SQLite does not fit, that replica stops, and rebuilds its state once there
is space. Meanwhile it still serves stale reads. With keyed objects, a read that needs the file, for example of an
object that is not cached, raises `Unavailable`.

To store a snapshot, including one for a backup, a node needs free space of the snapshot's size plus up to 18 MB. SQLite
needs the snapshot's size a second time if a read-only transaction that began before the last write is still open,
because the node then copies the database first.

If the snapshots of a node's groups do not fit together, the groups write them in turn, also for a backup or a shutdown.
Each new snapshot frees the space of the one that it replaces. A download from another node does not wait for its turn.
Nor does a snapshot under a quota that the file system does not show as a lack of free space.
