### Format of a key file

| key | each message is | needs |
|---|---|---|
| `encrypt:` followed by at least 16 characters of hex or base64 | encrypted and authenticated with AES-256-GCM | the package `cryptography` (the extra `encryption`); without it, the process does not start |
| at least 32 hex digits | signed with keyed BLAKE2b | |

Lines that begin with `#` are ignored. Apart from a second key for a [rotation](../security.md#rotation), and
[revocations](../security.md#revocation), any other text is refused. That includes a path, a label, quotes, a comment
after a key, and a key that is wrapped over two lines. In Python, `key=` may also be at least 16 binary bytes, with or
without `b"encrypt:"` in front.

With a key that only signs, transitions, results and snapshots pass through Redis in clear text. TLS protects them on
the network, but not from the Redis server or its other users. A node with an encrypting key cannot talk to a node
without that key.

Setting both `RAFTPLUG_KEY_FILE` and `RAFTPLUG_CLUSTER_KEY` is an error, unless an option or an argument overrides them.
Without a key, a node on another plugin's transport only logs a warning.

### What a key does not prevent

If an attacker replays a request, it still takes effect only once. One
[replay attack](../internals/departures.md#cluster-id) remains possible during bootstrap, before anything is
acknowledged.

Over TCP, each end proves that it has a key by sending an HMAC of a random challenge. Someone who connects without a key
learns only the node's id, and digests of the cluster's names and prefix.

Anything that Redis stored before you turned on encryption stays readable. A client that keeps running with only the old
signing key still sends its requests in clear text, and gets no response.

### Check a key rotation

During a [rotation](../security.md#rotation), `raftplug status` shows `frames_refused` for a node that lacks the key
with which the others send. If a node has missed step 1, you therefore see this only after step 2. Until the last step,
`raftplug status --details` and `raftplug doctor` show the ids of each node's keys.

If a node cannot use the new key file, for example because `cryptography` is not installed, it keeps its current keys
and logs the reason. It logs a warning if the new file turns off encryption, lifts a
[revocation](../security.md#revocation), or contains none of its current keys.

### Nodes cannot authenticate or decrypt each other's messages

If a node logs `refused a frame that our cluster key did not sign`, or over TCP `the two ends share no cluster key`,
then two processes have different keys. `raftplug status` shows the node with the other key as down, although it runs.
Compare the keys on both hosts:

- `RAFTPLUG_CLUSTER_KEY` overrides the `key_file` in the configuration file. Look for an old value in the environment.
- `encrypt:` is part of the key. The same characters without it are a different key.
- Each run of `raftplug key` creates a different key. Create one file, and copy it to the other hosts.
- A node keeps its old key until you send it SIGHUP or restart it. Finish any interrupted
  [rotation](../security.md#rotation).

### Limits of client keys

- Anyone with a client key can cause a denial of service, even after the key is revoked, until they lose access to the
  transport.
- The names and rights of keys are visible in Redis. Keys do not expire.
- If a class does not inherit from `Replicated`, its queries need the right `write`, since they could change its state.
- If you write your own state machine, the right `read` is only as safe as its `query` method.
- If a key lacks the right `write`, a failover can [end its SQL transaction](sqlite.md#read-snapshots).
- When a key is revoked, its watches end with `PermissionDenied`, and its mirrors and locks log that error. A write in
  flight may raise `OutcomeUnknown`.

### File modes on network shares

An SMB share or a FUSE mount may refuse or ignore `chmod`, and give every file the mode in its mount options. raftplug
still writes backups, archives and exports there, and warns `other users can read …` once if that mode allows it.
`raftplug key` fails on a file system that refuses `chmod`, or that leaves the key readable by others. On Windows, a key
file gets its folder's permissions.

`raftplug doctor` looks only at the mode of a secret file, and does not consider its directory.
