"""Runs the state machine on committed entries.

applier.py            applies each entry once, in log order.  Its helpers:
  transition_applier.py passes transitions to the state machine, singly or in batches
  tick_applier.py       advances the logged time and the state machine's version, and fires due timers
  schema_applier.py     decides at which entry a `Replicated` class's state gets new attributes
  outcome_checksums.py  collects the checksum of each outcome
  run_length.py         chooses how many entries to apply between two readings of the clock
  digester.py           takes the digests that replicas use to compare their states
  state_listener.py     notifies the state machine of each transition's progress
  machine_snapshots.py  captures and restores the state machine's state
  guard.py              creates the errors for a state machine that fails outside a transition
results.py            converts a return value or an exception to a result; checksums.py computes its checksum
trail.py              keeps the checksums since the last seal that this replica matched
replay.py             compares the checksums with the outcome record after a restart
job.py                runs one state machine job at a time; pace.py decides whether jobs need a dedicated thread
headroom.py           gives the replay of a sealed entry more stack
transition_states.py  collects transition states (queued, committed, abandoned) for the state machine and the hooks
"""
