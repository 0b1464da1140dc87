"""The *ledger*: what the group of a `Replicated` class keeps beside its objects.

It is replicated like the objects, but can grow far beyond the memory.  So it consists of rows in a `Store`, and of a
few counters that each part returns from its method `plain` for the head of a snapshot.

ledger.py                `Ledger` holds the parts below, executes the requests of workers, and reports
idempotency_records.py   idempotency records: the outcomes of calls with idempotency keys
once.py                  a request with such a key, as a node reads it
request_fingerprints.py  request fingerprints, which tell the retry of a call from another call with the same key
backlog.py               the outbox: messages that calls have emitted, until a worker acknowledges them
kept_classes.py          whether a message or an outcome has a value of some class
history.py               the defaults of the fields that edits have added since those outcomes and messages were stored
description.py           describes this code's classes for that history
alarms.py                the index of the keyed objects that have timers on the wall clock
failed_timers.py         the index of the timers that raised, and are kept

The stored names are older than these terms: idempotency records are in the table "receipts", and a request carries its
fingerprints as "raftplug.marks".
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
