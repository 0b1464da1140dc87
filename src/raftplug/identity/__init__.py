"""Decides to which cluster a node belongs, and whether it may run.

Nodes announce themselves with *records* in the transport's discovery directory, and renew them every few seconds.
This package turns those records, the node's disk and its options into a verdict.  Nothing here has a clock, a file or
a transport; `node/start/` gathers the inputs, and carries out the verdict.

facts.py     the inputs
verdicts.py  the results
observer.py  finds out which records are those of running nodes
decision.py  `decide`, for a start and for a running node
rivalry.py   which of two clusters that serve the same group goes on
lineage.py   whether one cluster is a copy of the other, and what each has done since
"""
