"""Runs one `Replicated` object per key, and keeps the objects on disk, so that a group can hold millions of them.

Each object is a row in SQLite.  A replica has only one instance of the user's class, the *flyweight*, which takes the
state of each object in turn.  An edit of the class does not rewrite all rows at once: a row is converted when it is
loaded, and a background *sweep* visits the rest.

Replicas cache different objects, so no outcome may depend on the cache.  A loaded object is a function of its row, the
code and the group's logged upgrades, and only a log entry changes a row's content.

machine.py          the state machine that a replica drives, and its factory
execution.py        takes the object of a request from the cache or the table, and records its changes
cache.py            the objects in memory, and when they are written
transactions.py     calls to several objects in one entry
group.py            the group's state beside its rows
schema_versions.py  turns rows into objects and back
schema_changes.py   applies a new schema or version of the class to the group
steps.py            the schemas and upgrades that some rows have yet to go through
sweep.py            takes all rows through these in the background
edit_check.py       refuses edited code at its first start
inspected.py        loads and migrates copies of objects, to rehearse an edit
patches.py          resynchronizes a replica by the rows that changed

The caller's side is ../calling/keyed_proxies.py.
"""
