"""The state machine, which runs on the replicas.  Start with machine.py.

Its rules:     machine, reads, quota, snapshots, background
Its state:     values, store, blocks, records, traces, formats
Earlier data:  old_data
"""
