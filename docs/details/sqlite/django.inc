### Concurrent atomic blocks in Django

By default, [`atomic()` blocks](../django.md#transactions) run one at a time. Two `OPTIONS` allow more concurrency:

- With `"postpone_turn": True`, a block waits for the others at its first statement instead of on entry, which often
  saves a commit. The code before that statement then runs concurrently with other blocks. For example, a timestamp
  taken there can be older than the timestamp of a row that was committed earlier.
- `"transaction_mode": "DEFERRED"`, in place of the default `"IMMEDIATE"`, selects the driver's
  [isolation level](../sqlite.md#isolation-levels) `SERIALIZABLE`, or `SNAPSHOT` with `"isolation_level": "SNAPSHOT"`. A
  block that reads and then writes can then raise `OperationalError`, unless its first read is a `select_for_update()`
  that finds rows. Django drops the lock from aggregates such as `count()`. With `"IMMEDIATE"`, the level has no effect.

### Django's SQL functions

The nodes provide the SQL functions that Django needs for `Trunc`, `Extract`, `__regex` and the like. Any statement can
use them. Time zones come from [the nodes' `tzdata` package](#upgrading-python-or-tzdata).

The test database has the newest installed version of each [function library](../sqlite.md#user-defined-functions). To
select the libraries and versions yourself, set `"TEST": {"FUNCTIONS": {"shop": 1}}`. In the test database, a library's
aggregate function always returns NULL for zero rows.
