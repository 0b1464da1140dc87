"""Schema evolution: lets changed code take over the state that an earlier form of its class has stored.

**The problem.**  A `Replicated` state outlives the code that wrote it, and during a rollout the replicas run different
code.  If each replica added new attributes whenever it loaded a snapshot, they would add them at different indexes,
perhaps with different values.  And a code change that renames an attribute would silently leave its data behind.

**The solution.**  The leader logs the schema of its class: the attributes, fields and timers that a new state has,
with their initial values.  Every replica applies that entry, whatever code it runs; nothing else adds to the state
(`classes/shaper.py`).  In addition, each load compares the code with the stored state, and rejects a code change that
would lose data.  Stored keys and some identifiers say "shape" for schema, and "edit" for a code change.

**Terms.**

interface    the class description that is stored with a state: names of attributes, fields, methods and timers
record       an instance of a declared class, such as a dataclass, in the state; a `Shape` is its field *layout*
version      the class's `version`.  Once all members run a higher one, it takes effect (the *upgrade*): `migrate` runs
early        added by the schema of a version that is not in effect yet.  It is stored, but not returned to callers
provisional  only in this replica's code, and in no logged schema.  It holds its initial value, and is never stored
held         said of a timer whose method exists only in a later version.  The timer waits for that version
place        where values are stored: an attribute of the root object (the `Replicated` instance), or a class's field

**Describing the code.**

schemas.py         the schema, and how it changes the interface of a state; read this first
own_code.py        computes the schema of the running code
usage.py           finds the attribute names that the methods mention
pending.py         decides whether the methods must wait for `migrate`
migration_steps.py finds what `migrate` does for each version
plain.py           finds the attributes of a class without declared fields
inner.py           finds the attributes of a nested `Replicated` class, and their defaults
unknown.py         runs `__init__` with placeholder arguments, to find those defaults
other_classes.py   compares schemas, ignoring the classes of other packages

**Rejecting unsafe code changes.**

guard.py           checks the code against a state as it loads, and reports all problems (*obstacles*) together
obstacles.py       the types and error messages for those problems
edits.py           the checks that compare declarations
losses.py          the checks that depend on the values actually stored
stored_types.py    checks stored values against changed annotations
moved_flags.py     detects a renumbered Flag in a state that records only the order of its members
history.py         the history of earlier code changes that a state keeps
parameters.py      checks that stored timers still pass their arguments to the same parameters

**Changing the state.**

plan.py            remembers the decisions of a conversion, for all keyed objects of a schema version
fills.py           adds a schema's defaults to stored objects
additions.py       adds the running code's defaults instead, during an upgrade or before the first schema
aside.py           preserves the stored fields that the running code must not see
undeclared.py      handles stored values whose names the class does not declare yet, or no longer declares
provisional.py     prevents calls and reads from depending on provisional values
completeness.py    fails a migration that leaves an object without a new field
timer_matching.py  matches the timers that `__init__` sets across code changes
timer_edits.py     starts, cancels and holds those timers
periodic_timers.py starts a periodic timer that is not running; stopped_timers.py warns where that is in doubt
"""
