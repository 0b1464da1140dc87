"""Plain classes as state machines: `Replicated`, and classes with bare `@replicated` methods.

The state of a `Replicated` object consists of tracked containers and records.  Each refuses a change outside a call,
and during one logs how to undo it.  New values stay ordinary objects until the call ends, so that local variables and
the state refer to the same ones; then they are checked, and replaced by tracked copies.  The same pass computes a
checksum of the changes, by which replicas and replays are compared.

calls.py       the requests that stand for calls
current.py     the call that is under way in a thread, and its undo log
containers.py  tracked dicts, lists, deques and sets
records.py     tracked dataclasses, pydantic models and other declared classes
commit.py      the end of a call: tracks new values, and computes the checksum
sizes.py       the bytes that a state counts for against the quota
names.py       the names of factories and frozen constants in a snapshot
additions.py   gives stored objects the fields that their classes have gained
sharing.py     keeps objects shared in plain snapshots, and between old and new attributes
carried.py     stand-ins for stored values whose classes this code lacks
aside.py       stored fields of a later version that code must not see
snapshots.py   writes the objects of a state as a stream while calls go on, and reads them
timers.py      calls at a later logged time
scan.py        finds clocks, randomness, I/O and untracked changes in a class's bytecode
bytecode.py    reads one code object for the scan; hazards.py lists what it refuses, set_order.py follows sets
steps.py       the instructions of a code object, alike on every Python
safety.py      refuses a class for the findings of the scan, or warns
constants.py   notices changes of containers outside the state
edits.py       refuses an edit of a class that would lose stored data
state.py       attributes and timers of one object: atomic calls, snapshots, versions
definition.py  what is known of a class: methods, types, version
machine.py     the adapter that a replica drives
local.py       drives an object without a replica, as in a unit test
base.py        `Replicated`
collector.py   keeps garbage collections short beside a large state
bare.py        classes without the base class
proxies.py     the caller's side
store.py       rows in sqlite3, for the two packages below
keyed/         one object per key
ledger/        idempotency keys, emitted messages and failed timers
"""
