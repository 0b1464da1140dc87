"""What a node reports to observers and operators.

diagnostics.py   keeps errors in code that only warns or measures from stopping the node
events.py        events, with a queue and a thread for each observer
footprint.py     the size of the data that the node holds in memory
hangs.py         detects a state machine call that does not return, and logs its line
health.py        the state of the node's disk, certificates and listeners
measurements.py  counters and histograms of the node's work
outages.py       the log lines about groups that have no leader
overview.py      the node's summary of all groups
refused_keys.py  the peers that refuse this node's cluster key
stacks.py        reads the stack of another thread
"""
