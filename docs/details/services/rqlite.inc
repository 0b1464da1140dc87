### Value conversions in rqlite's API

As in rqlite, three kinds of values are converted:

- A statement parameter such as `"x'00ff'"` becomes a blob.
- Columns declared as DATE, DATETIME or TIMESTAMP are returned in RFC 3339 format.
- Columns declared as BOOLEAN are returned as `true` or `false`.

The URL parameter `verbatim` turns these conversions off for one request.

### Differences from rqlite

These differences of [the service](../rqlite.md) have not been verified against a running rqlite. Statements and results
differ as follows:

| Subject | In raftplug |
|---|---|
| Foreign keys | They are [enforced](../sqlite.md#foreign-keys), but by DROP TABLE only after `PRAGMA foreign_keys=ON`. That pragma lasts for one request. |
| EXPLAIN | Works only on `/db/query`. |
| Time and randomness | The values are always the same on all nodes. `norwrandom`, `norwtime` and `noparse` are ignored. |
| BEGIN, COMMIT, ROLLBACK | BEGIN and COMMIT may only enclose a whole request, and then mean the same as `transaction`. Anywhere else they get status 400, as ROLLBACK always does. |
| Several statements in one string | Allowed only without parameters; otherwise send separate elements. In a request that writes, the string stops at its first error. Without `transaction`, its earlier statements stay committed, and the request's other elements still run. After an error, such a request takes several commits. |
| Results of such a string | A request that writes returns the first error, or else the last result. A request of only queries returns one result per statement, even after an error. |
| Values | A DATE, DATETIME or TIMESTAMP value that is not a valid time is returned as stored. A result that contains infinity is an error. But its statement has run, and the error neither stops a string nor rolls back a transaction. |
| `last_insert_id` | It is never left over from another request. |
| Large results | They are streamed in pages. If a later page fails, the result has both rows and an `error`. |
| Queries in a request that writes | They go through the log, and may return at most 4 MiB. |
| Several queries in a `transaction` | They read one snapshot, and may also return at most 4 MiB. |

These request parameters differ:

| Parameter | In raftplug |
|---|---|
| `freshness` | A [quiesced](../groups.md) group (an idle one that sends no heartbeats) is read as with `level=weak`. With `freshness_strict`, so is a lagging node. |
| `db_timeout`, `linearizable_timeout` | They limit how long a read waits. Only the [step limit](../sqlite.md#connecting) interrupts a running statement. |
| `timings` | The response has one `time` for the whole request, and none for the individual results. |
| `raft_index` | It is returned only for writes, and is the write's log index or a later one. It is omitted if the node stops at that moment. |
| `redirect`, `retries` | They are ignored. A node always forwards the request, and retries until `timeout`. |

Queued writes work as follows:

- The node keeps requests with `queue` in memory, and responds with status 503 when the queue is full.
- It executes them in batches, but does not wait for a batch to fill up. Each request has the same outcome and the same
  limits as if it ran alone, and `transaction` applies to each request separately.
- Queued requests wait until an outage or an open transaction has ended.
- Errors are logged. With `wait`, they are also returned to the client.

The administrative routes differ too:

| Subject | In raftplug |
|---|---|
| `/db/backup` | The file is always in DELETE journal mode. |
| `/db/load`, `/boot` | Both do the same, and work with any number of nodes. They return no results for individual statements. |
| Backups and loads | Each needs up to three times its size in `TMPDIR`. |
| `/status` | It has only the section `store`, with the leader, the members, Raft's indexes and SQLite's version. |
| `/nodes`, `/leader` | `addr` is the node's id. If a node's address is unknown, its `api_addr` is that of the node that received the request. |
| `X-RQLITE-SERVED-BY` | This header has the id of the node that received the request. |
| Users | There are tokens with three rights (read, write, admin) instead of a file of users and permissions. Cross-origin requests get status 403. |
| Not supported | `qualify_columns` (status 400), `/db/sql`, POST `/leader`, `/debug`, automatic backups, change data capture |
