"""One `Replicated` object per key, on disk.  One instance, the carrier, runs each object in turn.

No outcome depends on the cache: a loaded object is a function of its row, the code and the group's logged upgrades,
and only a log entry changes a row's content.

execution.py        takes the object of a request from the cache or the table, and keeps its changes
editions.py         turns rows into objects and back, and checks edited code against the stored ones
edit_check.py       refuses edited code at its first start
migration_steps.py  tells whether edited code has kept the steps of `migrate` that objects still need
cache.py            the objects in memory, and when they are written
machine.py          the adapter that a replica drives, and its factory
proxies.py          the caller's side
"""
