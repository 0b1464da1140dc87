"""What the group of a `Replicated` class keeps beside its objects.

receipts.py  the results of calls with idempotency keys
once.py      such a call, as the nodes read it
marks.py     what tells the repetition of such a call from another call
backlog.py   the messages that calls have emitted
history.py   the defaults of the fields that edits have added since those results and messages were stored;
             description.py logs them
alarms.py    the keyed objects that have timers on the wall clock
failed_timers.py  the index of the timers that raised, and are kept
ledger.py    all of these: their requests, deadlines and reports
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
