"""What the group of a `Replicated` class keeps beside its objects.

receipts.py  the results of calls with idempotency keys
backlog.py   the messages that calls have emitted
ledger.py    both, and the timers that failed: their requests, deadlines and reports
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
