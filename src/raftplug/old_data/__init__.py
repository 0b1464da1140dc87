"""Reads the files of earlier releases, and replays their log entries with the meaning that they had.

Each module is used by the layer that it supports.

format2.py          reads data directory format 2; migration.py converts it
class_rules.py      how earlier releases apply log entries to a `Replicated` object
earlier_types.py    the subset of `Types` that release 0.3.0 accepted
filling.py          how loading a state added new attributes, fields and timers before schemas were logged
inner_defaults.py   the defaults of a nested class's attributes in the schemas of release 0.5.0
schema_entries.py   hides extra bytes in a logged schema where release 0.5.0 ignores them
unmigrated_calls.py which calls releases 0.6.0 and 0.7.0 refuse before a new class version takes effect
exemptions.py       which classes release 0.8.0 lets run before `migrate`; version_tests.py analyzes their source
nested.py           a `Replicated` object inside another, from before it became a record in the outer state
dropped_timers.py   timers that failed before failed timers were kept
digests.py          the call digests in the idempotency records of release 0.4.0
marks.py            how release 0.5.0 charges request fingerprints against the quota
libraries.py        what releases 0.4.0 and 0.5.0 treat as a library, in the hazard scan and the code fingerprint
bare_state.py       the state of a class from before it gained the base class `Replicated`
"""
