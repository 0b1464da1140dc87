"""The parts of a replica that serve only `Replicated` classes.  The rest of `replica/` can be read without them.

interface.py       what a class's state machine offers beyond a `StateMachine`

For every class, besides `apply/schema_applier.py`, which is a part of the applier:

migration.py       keeps new code from determining any outcome before its `migrate` has run
trial.py           tests new code's `migrate` on a copy of the state
abort_log.py       logs the calls, timers and migrations that have exhausted the stack or the memory

For keyed objects:

checkpoints.py     lets a replica restart from a later state than the snapshot
patch_source.py    sends only the changed rows to a member whose state has diverged
code_check.py      finishes a long check of edited code against the objects, after the node has started
indexing.py        gives the indexes short jobs between the replica's other work
"""
