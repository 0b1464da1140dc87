"""The state machine, which runs on the replicas.  Start with machine.py.

fields.py validates its transitions and queries, and items.py holds its maps.
"""
