"""Agreement on outcomes: what a caller was told stays true, whichever code the members run afterwards.

Raft agrees on the entries of the log.  The *outcome* of an entry, its result and its effect on the state, also depends
on the state machine's code, and that differs between the members during a rollout.  So the leader logs checksums of
its outcomes (a *seal*), and a replica that computes other outcomes copies the state of one that has the sealed ones.
While all members run one code, a logged *grant* lets that code answer callers without waiting for the seal.

docs/internals/agreement.md follows one rollout, and states the rules whose names the comments cite ("Rule Guard").

entries.py      the format of SEAL entries: seals, grants and revocations
seals.py        what the committed SEAL entries say
verifier.py     compares this replica's outcomes with the seals: what it may execute, and whether it may show its state
reports.py      what members tell each other about their code and their state
sealer.py       the leader's part: it seals, grants, revokes and hands over
resync.py       resynchronization: a replica that differs copies another member's state
retraction.py   when a healthy majority overrules the seal of a replica whose files were damaged
migration.py    keeps new code from deciding anything before its `migrate` has run
departure.py    what a voter does before a clean stop, so that the others can go on with any code
divergences.py  the replicas that are known to differ
agreement.py    runs these parts in the driver's turn, and reports on them in `status`
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
