### A client or command cannot connect

In this table and the next two, `…` stands for a name or a number.

| Message | What to do |
|---|---|
| `Missing option '--redis' / '--url'` | Pass the [URL](../redis.md#urls), or set `RAFTPLUG_REDIS` or `RAFTPLUG_CONFIG`. |
| `connection refused: is the server running`, `waiting for Redis` | Start Redis, or correct the URL's host and port. A node keeps trying by itself. |
| `the server requires a password` (Redis's `NOAUTH`) | Put Redis's password into the [URL](../redis.md#urls): `redis://:PASSWORD@HOST`, or `unix://:PASSWORD@/PATH`. |
| `the server refuses the user name or password` (`WRONGPASS`) | Correct them in the URL. If Redis has just restarted, check that it still has [the user](../redis.md#acl). |
| `permission denied` (`NOPERM`) | Give the Redis user the commands and key patterns of [raftplug's ACL](../redis.md#acl). |
| `the server is out of memory and refuses writes` (`OOM`) | Raise Redis's `maxmemory`, or [free memory](../redis.md#memory). |
| `the server is a read-only replica` (`READONLY`) | Put the primary's address into the URL, or use [Sentinel](../redis.md#urls). |
| `the server is part of a Redis Cluster` (`MOVED`) | Begin the URL with [`redis+cluster://`](settings.md#redis-cluster). |
| `the TLS client certificate in ssl_certfile` | Redis refuses that certificate, usually because it has expired. Renew it. |
| `invalid Redis URL` | Percent-encode special characters in the password, for example `/` as `%2F` and `@` as `%40`. |
| `does the server require a TLS client certificate` | Redis has closed the connection without a reason. Check [`ssl_certfile` and `ssl_keyfile`](../redis.md#urls), that the port uses TLS, and Redis's `maxclients`. |
| `the server has reached its connection limit` | Raise Redis's `maxclients`, or [open fewer connections](../redis.md#how-many-connections). |
| `no node of group … was found` | Start the nodes, or use the same Redis, prefix and group as they do. `raftplug status` lists the groups under your prefix. |
| `no node is reachable` | The cause follows in the message. Over Redis, see [Redis fails](../troubleshooting.md#redis-fails). Over TCP, no seed responds: check that the nodes run, and check the [addresses](../tcp.md#url) and [ports](settings.md#ports-and-firewall). |
| `is served by the cluster …, not …` | Correct the [cluster name](../membership.md#cluster-name), the URL or the prefix. |
| `the group runs the state machine …, not …` | Name the right group, such as `--group primitives` or `Client(url, group="primitives")` for locks. |
| `have a cluster key, and none was given here`, `needs a cluster key` | Pass the [cluster key](../security.md#cluster-key) with `--key-file`, in `RAFTPLUG_KEY_FILE`, or in `RAFTPLUG_CLUSTER_KEY`. |
| `have another cluster key, or none`, `the two ends share no cluster key`, `a frame that our cluster key did not sign` | [Compare the keys](settings.md#nodes-cannot-authenticate-or-decrypt-each-others-messages). |
| `not a valid key` | Give [the key itself](../security.md#cluster-key), without [quotes](settings.md#quotes-in-environment-variables) or other text. A file's name belongs in `RAFTPLUG_KEY_FILE` or `--key-file`. |
| `but a client with a URL would use` | Pass `prefix=`, or [leave out the URL](../operations.md#connect-a-program). |
| `No such transport: raftplug` | Import `raftplug_queue.celery` before you [create the Celery application](../celery.md#quick-start). Give commands such as `celery inspect ping` that application with `-A`; the broker URL alone is not enough. |

### A request fails

| Message | What to do |
|---|---|
| `no leader answered`, `waiting for quorum` | Bring a majority of the nodes back: see [There is no leader](../troubleshooting.md#there-is-no-leader). |
| `the transition may have been executed, or may be executed later` | The write has timed out. Check `raftplug status`, and read [when a retry is safe](../client.md#errors-and-retries). |
| `send less at a time, or raise max_transition_bytes`, `bytes at most (max_transition_bytes)` | The write is too large. Split it, or [raise the limit](../sizing.md#large-values) on the nodes and the client. |
| `so the group has skipped it`, `exhausted the stack or the memory` | A call has [raised `RecursionError` or `MemoryError`](../plugins/machines.md#a-call-that-exhausts-the-stack-or-the-memory). [Validate its arguments](../replicated.md#validate-untrusted-input). |
| `takes no new name beyond` | [Remove named sessions](client.md#exactly-once-writes-across-restarts) that are no longer needed. |
| `too many operations in txn request` | [Change the keys in another way](../kv.md#change-many-keys-atomically). |
| `database space exceeded`, `database is full` | The group is out of space. [Delete data, or raise the quota](../sizing.md#a-state-that-reaches-its-quota). SQL has [other size limits](limits.md#raftplug-sqlite) too. |
| `the client key … lacks the right` | Create a [client key](../security.md#client-keys) that has the right. |
| `key must be bytes, not str` | Pass bytes to `KV`, or use a [`DistributedDict`](../kv.md#distributeddict). |
| `requested lease not found` | The [lease](../kv.md#leases) has expired or was revoked. Grant a new one. |
| `required revision has been compacted` | Read the keys again, and [watch from that revision plus one](../kv.md#watches). |
| `was lost while it was held`, `this process has lost lock` | The lock has expired or was broken. See [When the holder crashes or loses the lock](../primitives.md#when-the-holder-crashes-or-loses-the-lock). |
| `… is held by … since` | Another process has the lock. [Wait longer](../primitives.md#wait-with-a-timeout-or-not-at-all), or [force-release it](../primitives.md#force-release-a-stuck-lock). |
| `database is locked` | Find the [transaction that blocks yours](../sqlite.md#a-transaction-blocks-others). If you have opened a node's file with another tool, [use a dump](../sqlite.md#reading-a-nodes-database-file-directly). |
| SQLAlchemy's `DBAPIError` or `OperationalError` | Look up the exception in its attribute `orig` under [SQL failures](../sqlite.md#failures). |
| `kombu.exceptions.OperationalError` | Celery cannot reach the cluster. See [When `delay()` fails](../celery.md#when-delay-fails). |
| `the client was closed` | You have used the client after its `with` block or its `close()`. Keep it open for as long as you need it. |

### A node does not start, or logs an error

| Message | What to do |
|---|---|
| `is new: start with --bootstrap` | For a new cluster, add `--bootstrap`. For an additional node, see [Add a node](../membership.md#add-a-node). If the node has run before, check the path of its data directory, and that its volume is mounted. |
| `Directory … is not readable`, `could not be read (Permission denied)`, `could not be opened (Permission denied)`, `could not be written (Permission denied)` | Give the data directory to the node's user, which is 10001 in the container image. See [Owner and mode](commands.md#owner-and-mode-of-the-data-directory). An [SMB share](../sizing.md#nfs-and-other-network-storage) cannot hold a data directory. |
| `was written to by another process` | [Stop that process](../damage.md#when-you-have-to-act). If there is none, check that the data directory is not on an [SMB share](../sizing.md#nfs-and-other-network-storage). |
| `raftplug.journal is missing`, `raftplug.journal.… is missing` | If the file was moved, move it back, but never use an older copy. Otherwise, [replace the data directory](../membership.md#replace-a-data-directory). See [what deleting the log costs](../damage.md#can-i-delete-a-corrupt-raft-log). |
| `is in use by the process with pid` | The data directory is locked. Stop that process, or use another directory. There is no lock file to delete: the lock ends with the process, even after a crash. |
| `belongs to node …, not …` | Correct `--id` or `--data-dir`. Each node needs its own directory. |
| `is running with another data directory` | A node with this id is already running. Stop it, or choose another id. |
| `itself is missing in --peers` | For a new cluster, list all initial nodes, including this one. To join an existing cluster, see [Add a node](../membership.md#add-a-node). |
| `already serves` | Another cluster uses this prefix. A new node can [join it](#the-node-belongs-to-a-different-cluster), or use another `--prefix`. If the node already has data, check its URL and prefix, and then see [conflicting clusters](../recovery.md#conflicting-clusters). |
| `the others know … by another data directory` | Check the path. If the data is lost, [replace the data directory](../membership.md#replace-a-data-directory). |
| `no plugin provides a state machine` | Correct the name, or [install the plugin](../install.md) in the node's Python environment. `raftplug plugins` lists the installed ones. |
| `has no state machine` | Name one, for example with `--machine kv`. |
| `holds data of the state machine` | Configure the [state machine](../membership.md#machines) that the group ran before. |
| `cannot listen on` | Over TCP, the port is in use, or the address does not belong to this host. Correct [`listen=`](../tcp.md#url). |
| `no space left on the disk`, `disk full`, `nothing was changed, make room for it` | [Free some disk space](../sizing.md#a-disk-that-fills). Do not delete files in the data directory. |
| `the disk is slow: recent syncs took about` | Each `fsync` takes too long. No data is at risk, but see [Slow disks](../failover.md#slow-disks). |

### Lost connections in the log

A node logs each lost connection with its reason, but repeats the same line at most every 10 seconds. A client logs the
same lines at level INFO.

```text
WARNING n1: redis 10.0.0.5:6379: lost the connection: the server does not answer
INFO n1: redis 10.0.0.5:6379: reconnected after 0.1 s
```

| Reason | What has happened |
|---|---|
| `the server does not answer` | A reply was overdue by the [reply timeout](settings.md#timeouts-for-a-distant-redis-server). Redis has stalled, or a firewall or NAT gateway has dropped the connection silently. |
| `the server closed the connection` | Redis or a proxy has restarted, or has disconnected the node. Read that server's log. |
| `another server is the primary now` | Sentinel, Redis Cluster or DNS now names another server, and the node follows it. |

With the TCP transport, a node logs `no connection to ADDRESS: REASON` at level INFO, since a peer's restart causes that
too.

### Warnings about a missing leader

An ordinary failover or a rolling restart of three or more voters logs no `has had no leader` warning. Groups that fail
together share one line, and a node with many groups waits longer while a quorum is reachable, since their elections
take turns.

### While a replica is stopped

After a [full disk](../plugins/machines.md#a-full-disk) that the state machine reports as such, the replica resumes by
itself once there is space. If the problem says `this replica has paused`, the replica is
[reloading its state](../plugins/machines.md#a-call-that-exhausts-the-stack-or-the-memory), and needs no restart either.

While the replica is stopped, the group tolerates one failure fewer. Clients switch to the other replicas, but calls to
this group through this node's services get `Unavailable`. The node's other groups keep working. If it has no working
group left, the node exits with code 1, unless the cause is a full disk.

### Find the entry that stops a replica

If an error names a range of entries, restart the node, and the next error names the exact one.

If the entry crashes the process, start the node once more. `raftplug log DIR` then marks the entry
`not applied from here on`. A state machine with `apply_batch` or `applied_index` still applies entries in batches, so
**any of the 1,024 entries from the mark on may then be the cause.**
