"""The state machine, which runs on the replicas.  Start with machine.py."""
