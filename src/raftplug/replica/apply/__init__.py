"""Runs the state machine on committed entries.

applier.py            applies each entry once, in the order of the log
results.py            encodes what came of it, and checksums.py sums that up
trail.py              the checksums since the last seal that this replica matched
replay.py             compares them with the record of outcomes after a restart
job.py                one job of the machine at a time; pace.py says whether it needs a thread of its own
transition_states.py  passes the state of each transition to the machine and the hooks
"""
