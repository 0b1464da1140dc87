### Indexed values

| indexed value | how it is searched |
|---|---|
| `bool`, `int`, `float`, `Decimal` | in one exact order, so `10.1` does not find `Decimal("10.1")` |
| `str`, `bytes`, `date`, `datetime`, `timedelta`, `UUID` | in Python's order; up to 2,000 bytes |
| a tuple | as one value of up to 2,000 encoded bytes, in Python's order; items that Python cannot compare are ordered by type, with `None` first |
| an Enum member | by its value |
| a list or a set | by each of up to 10,000 elements; an object is listed once |
| `None` | not at all |
| types that Python cannot compare, in one index | equality works, and a range raises `InvalidArgument` |

A datetime without a time zone equals none that has one. A search needs only a client key with the right `read`.

### An object that cannot be indexed

If a value is NaN, is too large or has another type, or if its property raises, searches of that index fail and name the
object. So does `raftplug status`, under the problem `index_incomplete`. Writes and other indexes keep working. Correct
the code or the object, or pass `skip_failed=True` to leave such objects out. `raftplug rehearse` finds them in a
backup, and `raftplug plugins check` tries each index.

An indexed property must not change its object: `heapq.heapify(self.items)` in an `@unchecked` property would go
unnoticed, and make replicas differ. **A property that never returns stops every replica** until you deploy corrected
code. The nodes' logs name its line.

### When indexes are built

Each node keeps the indexes in a file under `DATA_DIR/machines/`, which is in no snapshot, backup or quota. A node
builds them in the background after an upgrade of raftplug, a crash or a snapshot install, or if it finds the file
corrupt. After a clean restart, the index of an attribute is reused, unless it lacks an object or an Enum's member has
changed. That also holds for edited code, if the values are of built-in types or Enums. The index of a property is
built again, since it may use a changed setting.

During a build, calls continue, and a client sends its searches to the other nodes. If none of them can answer, or if
you search through a `Node`, the search waits, and raises `Unavailable` at its timeout. A node that builds is not ready,
so a rolling deployment builds on one node at a time. The problem `index_building` and the metric
`raftplug_machine_index_progress` show the progress.

[Unique names](../objects.md#unique-names) are part of the replicated state, so `owner` never waits for a build.

### The cache of keyed objects

Each group of keyed objects has a separate cache on each node, whose size may differ between nodes. At the default
`cache_bytes` of 16 MiB, the cache holds up to 65,536 small objects, which take 100 to 130 MB of actual memory. In
addition, up to 32 MiB of changes wait in memory to be written to disk. If memory is short, lower `cache_bytes`, or
limit the number of objects with `cache_objects`: 10,000 objects take about 20 MB.

If the objects' SQLite file is missing or [corrupt](problems.md#corruption-in-keyed-objects), the node rebuilds it.
Except on Windows, a running node locks the file, so other SQLite programs cannot open it.

### Checks and sweeps after a code change

- If a code change could lose a stored value, a node checks every object, and rejects the new code if one does not fit.
  Meanwhile it votes, and serves its other groups. See
  [how long that takes](../../benchmarks/results/results.md#passes-over-all-objects).
- **The group first [tries `migrate`](../migrations.md#convert-the-state) on up to 50 objects.** If it fails for one of
  them, the group stays at the earlier version. The group tries again once you [correct](../inspecting.md#corrections)
  or delete that object.
- The sweep that migrates the unused objects runs in the time that calls leave. A timer that the new code adds may have
  to wait for the sweep.
- You can fix a faulty step of `migrate` without raising the version, but objects that the faulty step has already
  converted are not migrated again.

### A client with an unrelated class

Before its first write, a client compares its class with the group's class by name, methods and attributes. If they are
unrelated, it raises `InvalidArgument`, such as `the group runs the class Cart, not Order`. Subclasses, changed or
renamed classes, and stubs with some of the methods are accepted.
