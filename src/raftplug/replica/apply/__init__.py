"""Runs the state machine on committed entries.

applier.py            applies each entry once, in the order of the log.  Its helpers:
  transition_applier.py calls the machine with transitions, singly or in batches
  tick_applier.py       advances the logged time and the machine's version, and fires what is due
  schema_applier.py     decides at which entry a `Replicated` class's state gets new attributes
  outcome_checksums.py  collects the checksum of each outcome
  run_length.py         how many entries it applies between two readings of the clock
  digester.py           takes the digests by which replicas compare their states
  state_listener.py     tells the machine how far each transition has got
  machine_snapshots.py  captures the machine's state, and restores it
  guard.py              words the errors of a machine that fails outside a transition
results.py            turns a return value or an exception into a result; checksums.py has its checksum
trail.py              those checksums, since the last seal that this replica matched
replay.py             compares them with the record of outcomes after a restart
job.py                one job of the machine at a time; pace.py says whether it needs a thread of its own
transition_states.py  collects the states of transitions (queued, committed, abandoned) for the machine and the hooks
"""
