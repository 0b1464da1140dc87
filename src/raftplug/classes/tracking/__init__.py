"""Makes the calls of a `Replicated` object atomic, and notices what they change.

current.py     the call that is under way in a thread, and its undo log
containers.py  tracked dicts, lists, deques and sets
records.py     tracked dataclasses, pydantic models and other declared classes
carried.py     stand-ins for stored values whose classes this code lacks
commit.py      the end of a call: tracks new values, and computes the checksum
sizes.py       the bytes that a state counts for against the quota
constants.py   notices changes of containers outside the state
sharing.py     keeps objects shared in plain snapshots, and between old and new attributes
collector.py   keeps garbage collections short beside a large state
"""
