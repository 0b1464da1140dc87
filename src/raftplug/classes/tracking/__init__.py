"""Makes the calls of a `Replicated` object atomic, and notices what they change.

Users write ordinary methods on ordinary dicts and lists.  Yet a call that raises must change nothing, and replicas must
compare their changes without reading the whole state.  So the state holds *tracked* subclasses of these containers and
of the user's own classes, which record each change in the call's *undo log*.  A failed call is rolled back from that
log.  After a successful one, the log tells which values are new, what to checksum, and how the size has changed.

current.py     the call that is under way in a thread, and its undo log
containers.py  tracked dicts, lists, deques and sets
records.py     tracked dataclasses, pydantic models and other declared classes
comparisons.py lets those compare as ordinary instances do
class_defaults.py  gives each of them its own copy of a list in the class body
nested.py      a `Replicated` object inside another
carried.py     stand-ins for stored values whose classes this code lacks
commit.py      the end of a call: tracks new values, and computes the checksum
sizes.py       the bytes that a state counts for against the quota
constants.py   notices changes of containers outside the state
sharing.py     keeps objects shared in plain snapshots, and between old and new attributes
collector.py   keeps garbage collections short beside a large state
"""
