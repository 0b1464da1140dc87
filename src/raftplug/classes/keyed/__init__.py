"""Runs one `Replicated` object per key, and keeps the objects on disk, so that a group can hold millions of them.

Each object is a row in SQLite.  A replica has only one instance of the user's class, the *flyweight*, which holds the
state of each object in turn.  A code change does not rewrite all rows at once: a row is converted when it is loaded,
and a background *sweep* converts the rest.

Replicas cache different objects, so no outcome may depend on the cache.  A loaded object is a function of its row, the
code and the group's logged upgrades, and only a log entry changes a row's content.

machine.py          the state machine that a replica drives, and its factory
execution.py        loads a request's object from the cache or the table, and records its changes
flyweight.py        converts a loaded object, and loads rows for checks, trial migrations and corrections
cache.py            the write-back cache of decoded objects
due_timers.py       shares a tick among the objects whose timers are due
transactions.py     atomic calls to several objects in one log entry
group.py            the group's replicated state apart from its rows
schema_versions.py  decodes rows into objects, and encodes objects into rows
schema_changes.py   applies a new schema or version of the class to the group
class_changes.py    the schemas and upgrades that have not been applied to all rows yet
sweep.py            applies those to all rows in the background
edit_check.py       checks changed code against the stored objects when it first starts
object_check.py     continues that check after the startup
indexed_class.py    tells which indexes outlast a restart, an edit or a migration
inspected.py        loads and migrates copies of objects, to rehearse a code change
unmigrated.py       corrects an object whose migration fails
patches.py          resynchronizes a replica by copying only the changed rows

The caller's side is in ../calling/keyed_proxies.py.
"""
