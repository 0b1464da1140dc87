### How corruption is repaired

A leader that finds a corrupt file of a state machine transfers the leadership. During the repair, reads from the node's
own process, such as those of its services, wait. A backup that was reading a corrupt snapshot may fail; repeat it.

If calls hit corruption again right after a repair, the replica waits up to a minute between attempts.

A file lock or a missing permission does not count as corruption, so the file is left in place. A scrub tries again
later. A node that needs the file stops, with an error that names the file.

### Corrupt files that a node keeps

Because a repair can fail, the node keeps the corrupt files under `DATA_DIR/machines/` until the repair has succeeded,
even across restarts.

| State machine | Kept as |
|---|---|
| keyed objects | `group-NAME/raftplug-objects.db.damaged` and its `-wal` file, which SQLite can open |
| SQL, and other plugins | the folder `damaged-group-NAME/` |

Only one set of files is kept, so a repair needs disk space for two copies of the state's files. If the disk is too
small for that and another member is healthy, delete the kept files. `raftplug snapshot --erase` does not report success
while any member still has kept files.

A corrupt journal file or snapshot is removed only once its replacement is durable.

### A repair that does not end

| Situation | What to do |
|---|---|
| The group reports `code_needed` because a leader gave a wrong response, and was lost before it found its corrupt file. | Start the nodes once with [`accept_changed_outcomes`](../deploying-code.md#when-the-group-needs-other-code). |
| The only node, or every node, reports `code_needed` during a repair. | Start the node with the code and the environment in which the log entries first ran. If neither has changed, a response came from the corrupt file: start the node once with `accept_changed_outcomes`. |
| A node shows `snapshot_failed` after a repair, because a plugin's file check rejects the rebuilt files. | The files have never passed the check, so the check itself may be wrong. The node keeps serving, but makes no snapshots. If all nodes show this, fix the plugin. If only one does, replace its disk. |

A majority overrules a leader's earlier response only if it includes a voter whose files were not corrupt. Replaying the
log is not enough, because the environment may have changed since the entries first ran. If replicas disagree although
no file is corrupt, the cause is [nondeterministic code](../deploying-code.md#code-that-is-not-deterministic), and the
leader's responses remain valid.

### How corruption is detected

| Files | Detected before it affects a response | Possibly detected only afterwards |
|---|---|---|
| the journal, with the log and the snapshots | all corruption that a running node encounters, and nearly all at startup | [a few cases in which the newest records are lost](../internals/formats.md#journal-corruption) |
| [an SQL database](#corruption-in-an-sql-database) | flipped bits, zeroed blocks, lost writes, truncation, failed reads | faulty memory |
| [keyed objects](#corruption-in-keyed-objects) | flipped bits in an object, a key, or a deadline in the index of timers; zeroed blocks, truncation, failed reads | lost writes; flipped bits in the header of an SQLite page or record, or in the size, schema version or deadline that is stored with an object |
| [the files of another plugin](../plugins/machines.md#corrupt-files) | whatever the plugin checks when it reads | whatever its `verify_state_files` checks |

A node verifies its whole state before it makes a snapshot or a backup of it, and before a replica with the same code
copies it.

### Corruption in an SQL database

A node that runs [replicated SQLite](../sqlite.md) keeps a CRC-32 checksum of each page that it writes, and verifies it
whenever it reads the page. This covers the database, its write-ahead log, its copies and temporary files. The checksums
take 1 MiB of memory per GiB with the default page size, and do not change the file format.

The checksums do not cover faulty memory, or the `-shm` file, which exists only on Windows or if your program replaces
`apsw`'s default VFS. Such corruption shows only **afterwards**, if replicas write different rows or SQLite finds the
database malformed.

### Corruption in keyed objects

If the SQLite file of a group's [keyed objects](../objects.md) is missing or corrupt, the replica
[rebuilds](../damage.md#repair) it from its snapshot and its log. The faults in the last column of
[the table](#how-corruption-is-detected) may be found only when replicas disagree, or by a scrub or `raftplug verify`.
Even so, a snapshot, backup or export never completes with a wrong or missing row.

The file of the [indexes](objects.md#when-indexes-are-built) is verified on every read and in every scrub. If it is
corrupt, the node builds it again from its own objects.

At startup, a node checks the whole SQLite file if it has at most 8 MiB. For a larger file, it checks only the metadata
of the last commit. On Linux, scrubs read the file directly from the disk. On other systems, they read it through the
operating system's cache.
