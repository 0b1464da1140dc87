"""Agreement on outcomes: what a caller was told stays true, whichever code the members run afterwards.

docs/internals/agreement.md states the rules, whose names the comments use.

entries.py      the SEAL entries: seals, grants, and their ends
seals.py        what the committed ones say
verifier.py     compares them with this replica's trail: what it may execute, and whether it may show its state
reports.py      what members tell each other about their code and their state
sealer.py       the leader's part: it seals, grants, releases and hands over
healing.py      copies another member's state into a replica that differs
departure.py    what a voter owes the others before it stops
agreement.py    the driver's view of these
divergences.py  the replicas that are known to differ
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
