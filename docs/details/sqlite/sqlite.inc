### Where a transaction begins and ends

These rules add to [When to commit](../sqlite.md#when-to-commit):

- By default, `PRAGMA user_version = 2` and `WITH … INSERT` commit by themselves, like a schema change. If a query has
  opened a transaction, such a write ends it, and raises `TransactionEnded` if the query's result has changed.
- In SQLAlchemy, and if you name an isolation level such as `"SERIALIZABLE"`, all writes begin a transaction.
- So do all writes in `with db:`, unless autocommit is on. `BEGIN` and `VACUUM` then fail after a schema change.
- `commit()` and `COMMIT` do the same in every mode, as do `rollback()` and `ROLLBACK`. Without a transaction, they do
  nothing. With `autocommit=False`, the next write always begins a new one, and `BEGIN` and `VACUUM` work until then.
- If a `SAVEPOINT` has begun the transaction, its `RELEASE` commits.
- `PRAGMA defer_foreign_keys=ON` begins a transaction unless autocommit is on, so run it just before the writes.
- `autocommit` and `isolation_level=None` are one setting: assigning `None` or `"AUTOCOMMIT"` turns autocommit on, and
  any other level turns it off. If you pass both `autocommit=True` and a level to `connect`, the level applies to
  transactions that start with `BEGIN`.

Each write and each `COMMIT` costs one log entry. A savepoint usually costs none.

### Isolation levels and the turn

The *turn* is the right to write, which [one transaction](../sqlite.md#transactions) has at a time. At the default
level, a transaction that has only read yields the turn after 1 s if another is waiting, and a read waits at most 5 s
for the turn. In both cases the transaction continues without the turn, and its first write checks its earlier reads.

In SQLAlchemy, choose a level in the URL, with `create_engine(isolation_level=…)`, or with `execution_options`. An
explicit `BEGIN` starts a `SERIALIZABLE` transaction unless the level is `SNAPSHOT`. So SQLAlchemy's recipe for SQLite,
a listener that sets `isolation_level = None` and sends `BEGIN`, overrides your level. Keep that listener if a write
depends on an earlier read, or if it sends `BEGIN IMMEDIATE`.

DB-API, SQLAlchemy and Django ask a quorum for every query, even with `lease_ms` or a learner. But a `SERIALIZABLE` or
`SNAPSHOT` transaction that has only read needs a quorum only to begin. For faster
[lease or stale reads](../client.md#read-consistency), pass `consistency=` to [`Database.query`](#databasequery).

`SNAPSHOT` is serializable too. Both levels, and `READ COMMITTED` with locking reads, are tested with a list-append
check (Kingsbury and Alvaro, 2020) while nodes are killed and paused.

### Read snapshots

With `SNAPSHOT` or `SERIALIZABLE`, all reads of a transaction see one state of the database, or the transaction fails.
Every replica keeps that read snapshot, so it survives a failover or a rolling restart. With a
[client key](../security.md#client-keys) that may only read, only the leader keeps it, so a change of leader loses it.

The snapshot can be lost after crashes, or when a [limit](limits.md#raftplug-sqlite) is reached. The
transaction then repeats its reads, and raises `TransactionEnded` if a result has changed.

### Variants of locking reads

- The comment of a [locking read](../sqlite.md#locking-reads) may have any of PostgreSQL's locking clauses, in any case.
  With `NOWAIT`, `SKIP LOCKED` or `FOR SHARE`, the read still waits for the turn.
- If an earlier read of a `SERIALIZABLE` or `SNAPSHOT` transaction has changed, the locking read raises
  `TransactionEnded`, as a write would.
- In a transaction, a locking read needs a [client key](../security.md#client-keys) that may write.

### Failed and interrupted statements

To find out whether a failed statement ran, pass the error to
[`raftplug.was_executed`](../client.md#errors-and-retries), which also accepts SQLAlchemy's and Django's wrappers. It
returns `True` for a write that SQLite ran and rejected. It returns `None` (unknown) if `executemany` or `executescript`
failed after a part had run. Inside a transaction, the result says only whether the statement ran: nothing is stored
until the commit.

- Once a transaction has been rolled back, as by `OR ROLLBACK`, statements and `commit` raise `TransactionEnded` until
  you call `rollback`. But if `commit` has raised that error, the next statement begins a new transaction. After an
  `IntegrityError` from `commit`, writes raise `TransactionEnded` until you roll back.
- Outside a transaction, a failed statement is undone even with `OR FAIL`.
- If a transaction's first statement times out in an outage, it can block other writers for 10 s afterwards, so keep
  their `timeout` above that.
- If a [signal](../client.md#signals-and-time-limits) interrupts a call, the call takes effect completely or not at all.
  Its transaction may end.

### How long statements delay others

Other writes and `BEGIN IMMEDIATE` wait behind a long statement for up to their own `timeout`; a write outside a
transaction may wait twice that. If a transaction's first statement is an `INSERT`, `UPDATE` or `DELETE` that takes over
10 s, it is undone and run again, which doubles their wait. To avoid that, start with `BEGIN IMMEDIATE`.

Once a transaction has written, its queries run in the leader's state machine. All other queries run in separate
threads, on the committed state. Apart from the wait for the turn, they wait for another connection's running statement
only if another replica may already have shown a client the effect of that statement, or of a later commit.

A node runs short queries one after another, and up to eight slow ones in parallel. A slow query holds up the queries
behind it for about 3 ms, unless eight are running. Pass values as parameters, because a node
[caches prepared queries](limits.md#raftplug-sqlite) by their text.

`steps` limits neither the duration of a single step nor the time to compile a statement, so a write with large values
or very deeply nested expressions can delay other writes.

### Large query results

`execute` copies up to 128 MiB of a result to the client before it returns, mostly into a temporary file. Node restarts
and later writes then cannot affect the cursor.

Rows beyond 128 MiB, and rows that the client cannot write to a temporary file, stay on the node for 10 minutes after
each fetch. If the node loses them, the query runs again. The cursor continues if the result is the same, and otherwise
raises `OperationalError`.

### Files for sql load and sql dump

An SQLite file loads faster than SQL text, and another program may be using it during the load. It must be encoded in
UTF-8, its rows must be at most 2 MiB, and it may have no virtual tables other than FTS5 and R-tree.

SQL text must be UTF-8, and runs with foreign keys turned off. The output of the sqlite3 shell's `.dump` cannot be
loaded if it contains a virtual table. Load the database file instead.

Before the load, remove the date modifiers `localtime` and `utc` from column defaults, triggers and views. A table with
`DEFAULT (datetime('now', 'localtime'))` loads with a warning, and every insert that needs the default fails. For
rqlite's `/db/load`, the warning is in the node's log.

A dump as SQL text omits implicit rowids, and cannot hold an FTS5 table with `content=''`. Dump to a `.db` file if you
need either.

### Function libraries

These rules apply to [user-defined functions](../sqlite.md#user-defined-functions):

- The `steps` limit cannot interrupt a running call.
- Each write takes [two commits](../deploying-code.md#the-second-commit), so that a function whose result
  depends on the host cannot undo a committed row.
- An exception fails the statement, even `ZoneInfoNotFoundError`, or the `OSError` for a timestamp out of range. An
  `ImportError` or any other operating system error stops the replica instead.
- If a node lacks an active library, its replica stops. Install the package, and restart the node.
- If the methods of an [aggregate](#raftplug_sqlitelibrariesfunction) are recursive, limit their depth yourself. The
  available stack varies, so a `RecursionError` might occur on only some replicas.
- To change a function's results, add a version and activate it with `install_functions`. That rebuilds the indexes that
  use the library, but stored generated columns keep their values. Keep the old version in the package as long as a log,
  snapshot or backup refers to it.
- Dumps do not record libraries, so activate them before you load a dump.

`REGEXP` is built in. It has the syntax of Python's `re`, without atomic groups, possessive quantifiers and conditional
groups. A pattern may have at most 4,000 characters and 100 opening parentheses, and about 100,000 items once counted
repetitions such as `a{50}` are expanded.

### Other differences from sqlite3

The guide has the [main differences](../sqlite.md#differences-from-a-local-sqlite). These concern the driver:

- A connection passes `isinstance(db, sqlite3.Connection)`, but the functions of `sqlite3` reject it. So it cannot be
  the target of a local `backup`: use `raftplug sql load`. The methods that it lacks, such as `blobopen` and
  `create_collation`, raise `NotSupportedError`.
- `connect` refuses arguments that are unknown or contradict each other. `PRAGMA busy_timeout` can raise `timeout`, but
  not lower it.
- A forked child can use its parent's connections, but cannot continue an open transaction.
- While a thread or task has written in an open transaction, its reads through a second connection see the committed
  data, without waiting. A write there fails with `database is locked`: immediately in a task or the main thread, and
  after 1 s in other threads, since those may serve a pool. A child task, as of `asyncio.gather`, waits as usual.
- SQLAlchemy combines up to 1,000 inserts into one call, which may send at most 16 MiB and return at most 4 MiB. Lower
  `insertmanyvalues_page_size` for rows above 16 KiB, or above 4 KiB if the insert returns whole rows.
- Entries of a parameter mapping that the statement does not name are not sent to the nodes.
- Text that is not valid UTF-8 can be read with `text_factory`, but not from a `RETURNING` clause. `raftplug sql`,
  rqlite's API and `Database` show U+FFFD for the invalid bytes. `CAST(… AS BLOB)` and dumps return the exact bytes.

These concern SQL:

- `VACUUM INTO`, `total_changes()`, `rtreecheck()` and the rowid 2^63 - 1 are rejected. So is a
  `CREATE TABLE … AS SELECT` with six columns of the same name.
- The only pragmas that you can set are `foreign_keys`, `defer_foreign_keys`, `user_version` and `application_id`. The
  driver and `raftplug sql` ignore those that tune a local file.
- A connection's choice of foreign keys is replicated with each write, so every node stores the same rows.
- Times and random values come from the log even in column defaults and triggers.
- The check for `localtime` and `utc` makes a date function ten times slower if a modifier is computed and does not
  begin with a literal, so prefer `'+' || n || ' days'` to `n || ' days'`.

The [limit on SQLite's memory](limits.md#raftplug-sqlite) also applies to any other code that uses `apsw` in a node's
process.

### Disk space and temporary files of a database

[Six times the database's size](../sqlite.md#disk-space) covers the database, two snapshots, and the Raft log with the
unused parts of its files. While a snapshot is being made, it also covers either SQLite's write-ahead log (WAL), which
can outgrow the database, or a copy. `raftplug status --details` shows the pages in use.

A large write also needs space for temporary files while it runs: about the size of the pages that it changes, or of the
rows that it sorts, as `CREATE INDEX` does. These files are in the data directory, unless the node's `SQLITE_TMPDIR`
names another writable directory. They never survive a crash.

A query that sorts more than about 2 MB uses the node's temporary directory: `SQLITE_TMPDIR`, `TMPDIR`, or else
`/var/tmp` or `/tmp`. If that directory is full, or none is writable, only the query fails, and the error names the
directory. In a container with a read-only root file system, mount a volume for `TMPDIR`. A query that follows a write
in one transaction sorts where writes do: on the data disk, not in `TMPDIR`.

Readers that keep overlapping make the WAL grow. Once it exceeds both 256 MiB and the database's size, the node switches
to a copy of the database, and writes wait while that copy is made. For such a workload, add space for one more copy and
for two WALs, each of 256 MiB or the database's size, whichever is larger.

A full disk [stops only that node's replica](../troubleshooting.md#a-state-machine-fails) until there is space. A node
detects and repairs [corruption of its database](problems.md#corruption-in-an-sql-database) by itself.

At [every startup](../performance.md#restarts), a node rebuilds the database from its snapshot and log. A snapshot of a
[large database](../../benchmarks/results/results.md#sqlite) can delay a write by a second. On an overloaded host, raise
`election_timeout_ms`.

### Upgrading Python or tzdata

The results of some SQL functions depend on the node's `tzdata`, its minor version of Python, or its C library. Once a
write or the schema has used such a function, that dependency counts as part of the state machine's code. Upgrade it in
the same way as you [deploy code](../deploying-code.md).

While the nodes have different versions, each write takes a second commit, and a replica that computes a different row
copies the leader's database. If a new leader cannot reproduce the rows of an open transaction, the commit raises
`TransactionEnded`.

As with a local SQLite, run `REINDEX` afterwards if an index calls a function whose results have changed.

### Upgrading SQLite

SQLite comes with the package `apsw`, and each release of the plugin requires one exact version of that package. The
log records the group's SQLite version before the first statement runs. A node with a different version stops instead of
applying entries. For a rolling upgrade, here from SQLite 3.55.0:

1. Stop the writers, and take a snapshot on every node with `raftplug snapshot`, so that no statement runs under two
   versions.
2. On one node at a time, install the new version, and start the node with `--machine-option accept_sqlite=3.55.0`. If
   the database is not the node's first group, write `GROUP:accept_sqlite=3.55.0`.
3. Resume the writers. The group's SQLite version rises once all members are upgraded, and cannot be lowered again.
4. Remove the option from each node after its next snapshot.
