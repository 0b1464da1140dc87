### Lease TTLs after a failover or a restart

A lease's countdown does not start over when the leader changes or the cluster restarts. It pauses while the group has
no leader, and then continues. Keys therefore outlive their TTL by about the length of the outage, and by
[somewhat more](../internals/concepts.md#logged-time) if the leader crashed. A jump of a node's wall clock has no effect
on leases. Locks expire by the same rules.

### Editing a dict from the shell or another language

For keys under a dict's prefix, `raftplug kv` accepts and prints values as JSON, unless you pass `--raw`. `KV`, HTTP and
gRPC always transfer raw bytes, so encode a value as msgpack before you write it through them.

Input that is not valid JSON is stored as a string, such as `dark` or `02134`. Write `false` to turn a flag off.
`raftplug kv put` and `raftplug kv txn` refuse `False`, `off`, `no` and `None`, which would be true as strings, and
lists and dicts in Python's syntax. To store such a word, quote it as JSON: `'"off"'`. In a transaction, that JSON goes
inside the value's string: `"value": "false"`. On a terminal, a dict's strings are shown in quotes.

`raftplug kv put` and `raftplug kv txn` work even if no program has used the dict yet, but they then only warn of such
words. To refuse them, and for [imports from etcd or Consul](../kv.md#dump-and-load), the store must know the prefix. If
the dict has never been used, run `raftplug kv dicts --add PREFIX` first.

### Mirrors after a fork or a restore

With [defaults](../kv.md#start-while-the-cluster-is-down), you can call `mirror()` at import time. If the keys do not
arrive, the mirror logs the cause, and look-ups do not wait. A forked worker inherits the keys, and starts to follow
changes at its first look-up, which waits up to 2 seconds. To move that wait to the worker's startup, call
`mirror.load()` or `await mirror.load_async()` there. Neither raises an error during an outage.

After a [restore or recovery](../backup.md#clients-after-a-restore), the mirror
[normally](#raftplug_kvmirroredprefix) shows the restored keys. It never switches to a cluster with a
different name, or to a cluster that was bootstrapped again from scratch.

### How much history is kept

If `history_bytes` is above its default, the store keeps up to `history_bytes` divided by 128 revisions, instead of
100,000. `kv.scan` and `raftplug kv dump` fail if their revision is compacted while they run. An event at or before the
compacted revision can have None as its `prev_kv`, as in etcd.

### Reading a large range in pages

A node holds the GIL while it encodes a large response, and a large range inside a transaction delays other writes. So
use [`scan`](#kvscan) or a `limit`.

To paginate yourself, call `kv.range(start, prefix_end(b"jobs/"), limit=100)`. Begin with `start = b"jobs/"`, and
continue with `start = page[-1].key + b"\0"` until a page is empty.

### The format of a kv dump

[`raftplug kv dump`](commands.md#raftplug-kv-dump) writes to a regular file, or with `-` to standard output. The lines
are sorted by key. The last line counts the keys, and shows that the dump is complete. After the
[guide's examples](../kv.md), the dump is:

```
$ raftplug kv dump -
{"format": "raftplug-kv", "version": 2, "revision": 12}
{"key": "a", "value": "one", "typed": true}
{"key": "b", "value": "two", "typed": true}
{"key": "colour", "value": "blue", "typed": true}
{"key": "settings/theme", "value": {"base64": "gaZjb2xvdXKlZ3JlZW4="}}
{"key": "settings/visits", "value": "\u0001"}
{"dict": "settings/"}
{"keys": 5}
```

`"typed"` marks a value that was entered as text with `raftplug kv`, so that a `DistributedDict` does not mistake it for
msgpack after a load.

If the [text keys](#text-keys) exceed 1 MiB or 20,000 keys, they are not all read at the same instant.
`raftplug kv load` refuses an etcd export in which no key has a value, as from `--keys-only`.

### Text keys

Besides the byte keys, the store has a separate key space that maps strings to plain data. These *text keys* have no
revisions, leases or watches. `KV`, the REST API and `raftplug kv` do not see them, except in dumps. Send the following
requests with `raftplug propose` and `raftplug read`, or with `Client.propose` and `Client.read`.

| Request | Effect | Result |
|---|---|---|
| `{"op":"put","key":k,"value":v}` | Stores `v` | null |
| `{"op":"delete","key":k}` | Deletes the key | Whether it existed |
| `{"op":"append","key":k,"value":s}` | Appends to a string; null counts as `""` | The new value |
| `{"op":"cas","key":k,"expect":a,"value":b}` | Stores `b` if the value is `a` | Whether it did |
| `{"op":"get","key":k}` | Query | The value |
| `{"op":"texts","prefix":p,"start":k}` | Query | `items`: a sorted page of `[key, value]` |

A missing key reads as null, so `cas` with `"expect":null` creates a key. `cas` also compares types: `true`, `1` and
`1.0` are three different values.

### Differences from etcd

These differences apply to every interface. Those of the [JSON gateway](#differences-from-etcds-json-gateway) and of the
[gRPC API](#differences-from-etcds-grpc-api) follow.

| | etcd | raftplug-kv |
|---|---|---|
| Old revisions | Kept until a compaction | [Compacted automatically](../kv.md#compaction) |
| A transaction that puts a key and deletes an unbounded range containing that key | Executed | Refused, as with a bounded range |
| Remaining TTL of a lease | Measured at the time of the request | As in etcd over HTTP and gRPC; `KV` reports it as of the last write or renewal |
| Time without a leader | The next leader restarts each lease's full TTL | Pauses each TTL, which then continues |
| `serializable` ranges | Read the member's local state, which has the writes that the member has acknowledged | The same over HTTP and gRPC, but a follower waits up to 1 s for those writes, and then answers without them. `KV` reads are always linearizable |
| A follower's `Status`, watch progress and compactions | Include what that member has acknowledged | May lag briefly |
| Creating a watch; a transaction of only `serializable` ranges | Need no quorum | Need a quorum; every transaction is written to the log |
| Largest request | 1.5 MiB | `max_transition_bytes`, by default 1,600 KiB, so that etcd's largest request fits |
| Largest response | Unbounded | 8 MiB; `KV` and the commands read larger ranges in pages, as do [HTTP](services.md#large-http-requests-and-responses) and [gRPC](services.md#url-options-of-the-services) |
| Users, roles, membership | etcd's API | [Tokens](../http.md#tokens) and `raftplug members`; see the [supported methods](../grpc.md#methods) |
| Keys and history | On disk | Also in memory on every node; see [the size of a key](../../benchmarks/results/results.md#memory-of-the-key-value-store) |

### Differences from etcd's JSON gateway

Under `/v3` and `/v3beta`, the [gateway](../http.md#etcd-gateway) has etcd's routes for keys, leases, watches, locks and
elections. It also has `cluster/member/list`, `auth/authenticate`, `maintenance/status`, `maintenance/hash` and
`maintenance/alarm`. As in etcd, a client's offer to upgrade to HTTP/2 is ignored.

- There are no routes for users, roles, snapshots, defragmentation or membership changes.
- `GET /version` reports etcd 3.6.8. `GET /health` reports whether the group can acknowledge a write and answer a read.
- `watch` and `lease/keepalive` accept up to 1,000 requests in one request body, and respond only once they have
  received the whole body.
- `progress_notify` reports every 5 seconds (the URL option `progress_interval`) instead of every 10 minutes.
- Every watch requires a leader. In etcd, only a watch with the header `Grpc-Metadata-Hasleader: true` does.
- A request with an unknown field is refused; etcd ignores the field.
- The `raft_term` in a response header may be up to two seconds old. Both `raft_term` and `cluster_id` change
  [after a restore](../backup.md#after-a-restore).
- The alarm for a full store (`NOSPACE`) clears automatically: writes succeed again as soon as keys are deleted.

### Differences from etcd's gRPC API

With `tokens=`, renewing a lease over [gRPC](../grpc.md) also needs a token. These methods differ from etcd's:

| Method | Notes |
|---|---|
| MemberList | Returns no peer URLs |
| Status | Reports version 3.6.8. `dbSizeInUse` is the size that counts towards the quota; `dbSize` also includes the history |
| Hash, HashKV | Hash the current revision. You can compare hashes between nodes, but not with etcd's |
| Alarm | `NOSPACE` clears automatically; `disarm` does not clear it |
| Snapshot | Needs the right `admin`. Returns a backup for [`raftplug restore`](../backup.md#restore), not for `etcdutl`. It [counts](../backup.md#notice-a-missing-backup) only after `raftplug backup FILE --record-only`. The node needs enough free space in `TMPDIR` to hold the backup |
| Defragment | Needs the right `admin`. Takes a snapshot on this node, like `raftplug snapshot` |
| `grpc.health.v1.Health` | Reports `SERVING` even without a quorum, and `NOT_SERVING` while the node's [event loop hangs](../monitoring.md#a-node-hangs) |
| GET `/health`, `/readyz` | Both fail while the group [cannot write](../monitoring.md#when-a-group-cannot-write). `/health` also fails during a `NOSPACE` alarm, unless you add `?exclude=NOSPACE` |

These are not supported, and return `UNIMPLEMENTED`:

| Method | Use instead |
|---|---|
| MemberAdd, MemberRemove, MemberPromote, MoveLeader | `raftplug members add`, `remove`, `promote`, `transfer` |
| MemberUpdate | `advertise=` |
| Downgrade | `raftplug restore` |
| Users, roles, AuthEnable, AuthDisable | `tokens=` |
| Activating an alarm; HashKV of an earlier revision | `raftplug status` reports the quota and diverged replicas |
| The JSON gateway and `/metrics` on the same port | [raftplug-http](../http.md) |
