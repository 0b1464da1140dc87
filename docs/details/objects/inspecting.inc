### Values in JSON

`raftplug objects` and [`export_objects`](#raftplugexport_objects) write stored values as follows:

| stored | in `show` and `export` |
|---|---|
| `Decimal`, an int beyond 64 bits | a string with every digit, such as `"20.00"` |
| NaN and infinities | `"NaN"`, `"Infinity"`, `"-Infinity"` |
| `datetime`, `date`, `time` | an ISO 8601 string, with the UTC offset but not the name of the time zone |
| `UUID` | a string |
| `timedelta` | a number of seconds, or a string if a float would lose microseconds |
| `bytes` | `{"base64": "AP8="}` |
| tuple, set, deque | an array |
| dict | an object. A key that is not a string is written as its JSON text. If that would make two keys equal, the dict becomes an array of `[key, value]` pairs. |
| dataclass, model, named tuple, other declared class | an object of its fields |
| Enum | the member's name |
| Flag | its number |
| a class with `StoredAs` | the value that `dump` returns |
| `SecretStr`, `StoredAs(secret=True)` | `"**********"`, unless you pass `--show-secrets` |
| an object with several references | a copy for each reference |
| a reference cycle | `{"$ref": "#/orders/0"}`, a JSON Pointer relative to `state` |

In `show`, a timer's `"due"` is exact for `call_at`, and an estimate for `call_later`.

### Type tags

Without an annotation or a stored value, as for the first item of an empty list, the node cannot know
whether `"1.50"` is a `str` or a `Decimal`. Then name the type with a *tag*. A tag can also change the type of a stored
value, unless an annotation forbids that.

| tag | example |
|---|---|
| `~str`, `~int`, `~float`, `~bool`, `~bytes`, `~none` | `{"~str": "1.50"}`, `{"~int": 5}`, `{"~none": null}` |
| `~decimal`, `~uuid`, `~date`, `~time`, `~datetime` | `{"~decimal": "1.50"}`. A Decimal that is NaN or infinite needs its tag. |
| `~list`, `~tuple`, `~set`, `~frozenset`, `~dict` | `{"~set": [{"~int": 5}]}` |
| `~enum`, `~object` | `{"~enum": ["Tier", "GOLD"]}`, `{"~object": ["Deposit", {"cents": 5}]}` |

### Arguments of calls from the shell

For `raftplug propose` and `raftplug read`, the node converts each argument to the type in its parameter's annotation,
or to the type that its [tag](#type-tags) names. Without either, the JSON value is passed unchanged. If a value does not
match the annotation:

- `propose` rejects a mismatch such as `5.0` for an `int`, or `null` where the default is not `None`, unless it has a
  tag. `read` only warns.
- A value that cannot be converted to the expected `Decimal`, date or other class is rejected, unless it has a tag.

In a terminal, the result is printed in the format of `show`. In a pipe or with `--json`, the result has tags, and
secrets are not hidden.

### Special cases of a correction

- **An object with several references stays shared,** and the diff lists every path that leads to it. Anything that you
  add to a container is a new object. If `set` cannot tell whether you edited or replaced a shared item of a list, it
  asks you to `edit, remove, add and move its items in separate corrections`.
- **A time keeps its time zone** if the UTC offset that you give is valid for that zone.
- **An object whose [migration fails](../objects.md#an-object-that-does-not-fit)** is shown and corrected in its stored,
  unmigrated form. The correction is accepted only if the migration then succeeds, so fix all values in one command.
- **To set a secret,** pass `-` instead of the JSON, and send the JSON on standard input. That keeps it out of your
  shell's history.
- **To see a correction's log entry,** you can also run `raftplug log` on an [archive](../archive.md). In a data
  directory, the snapshot of a graceful shutdown may already have replaced the entry.

### Special cases of export and import

An export omits two kinds of obsolete values that are still stored. `show` includes both. So does `--as-stored`, which
also exports unmigrated objects, and adds each object's `"version"`.

- The old attribute or field after a [rename](../migrations.md#rename-or-remove-something), that is, one that a
  `migrate` has used and that you have since removed from the class.
- An attribute or field that you have replaced with a read-only property of the same name.

DuckDB infers types from the first rows. If later objects hold other types, pass it `sample_size = -1`.

For an import:

- An attribute without an annotation is taken to have the type of its initial value. If that is `None` or an empty
  container, pass `--as-is`. If a value fits two types of a union, give it a [tag](#type-tags).
- The line of an object that had timers is refused. Pass `--then METHOD` to set them again, or `--without-timers`.
- To carry secrets, export with `--show-secrets`.
- A value that was shared between attributes becomes separate copies.
- Running the command again also brings back an object that a program has deleted in between.

### Copies that remain after an erasure

If [`raftplug snapshot --erase`](../inspecting.md#erase-a-deleted-object) lists a remaining copy, remove it as follows,
and run the command again:

| where the data remains | how to remove it |
|---|---|
| a member that does not answer | Start or [remove](../membership.md) the member. |
| another object, or the single instance | Change or delete it. |
| an [idempotency record](../side-effects.md#idempotency-keys), which holds a call's key and result | Wait until it expires after its `ttl`, by default a day. |
| a message in the outbox | Let a worker acknowledge it. |
| the name of a session | [Remove the session](client.md#exactly-once-writes-across-restarts). |

If the cached results of an anonymous session contain one of the strings, the command closes that session. The client
opens a new one, but a call whose response was lost at just that moment raises `OutcomeUnknown`. A named session
stays and only loses its results, so a retry of one of those writes raises `ResultEvicted`.

To remove the data from the [archive](../archive.md) immediately, empty the group's folder under every cluster in each
archive, take a new backup, and delete the older backups. You can then no longer restore to any earlier point.

Entries that [wait in a data directory](../archive.md#when-the-archive-fails) for a failed archive are erased, which
leaves an `archive_gap`.

A node's temporary directory, which needs room for a copy of the objects, is the first writable one of `SQLITE_TMPDIR`,
`TMPDIR`, `/var/tmp`, `/usr/tmp`, `/tmp` and the working directory. If it is full, or none is writable, the command
fails and names the directory.
