"""Plain classes as state machines: `Replicated`, and classes with bare `@replicated` methods.

The state of a `Replicated` object consists of tracked containers and records.  Each refuses a change outside a call,
and during one logs how to undo it.  New values stay ordinary objects until the call ends, so that local variables and
the state refer to the same ones; then they are checked, and replaced by tracked copies.  The same pass computes a
checksum of the changes, by which replicas and replays are compared.

replicated_class.py  `replicated`
decorators.py        other decorators of a replicated method; scratch.py keeps their locks out of the state
base.py              `Replicated`
bare.py              classes without the base class
definition.py        what is known of a class: methods, types, version
state.py             attributes and timers of one object, and its snapshots; atomic.py has its calls
shaper.py            changes a state by the logged shapes and versions of its class; evolving.py chooses when
rules.py             what an entry does, as far as releases differ in it
ambient.py           the context in which each call begins
timers.py            calls at a later logged time
retries.py           retries and discards those that failed; failed_timer_calls.py has the caller's side
snapshots.py         the objects of a state as a stream, and its reader
capture.py           writes that stream while calls go on
names.py             the names of factories and frozen constants in a snapshot
machine.py           the adapter that a replica drives; execution.py has its calls, reads and timers
local.py             drives an object without a replica, as in a unit test; local_keys.py has its key
calls.py             the requests that stand for calls
proxies.py           the caller's side; workers.py has that of messages
store.py             rows in sqlite3, for keyed/ and ledger/; changes.py notes which have changed
tracking/            makes calls atomic
scan/                finds clocks, randomness, I/O and untracked changes in a class
evolution/           takes a stored state to an edited class
keyed/               one object per key
ledger/              idempotency keys, emitted messages and failed timers
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
