"""The requests that wait for a replica's state machine.

proposals.py         entries that wait for their outcome
reads.py             queries, by each consistency
concurrent_reads.py  queries for a machine that is in a long job
waits.py             queries that are parked until the state changes
"""

from raftplug._compat.aliases import forwarded

__getattr__ = forwarded(__name__)
