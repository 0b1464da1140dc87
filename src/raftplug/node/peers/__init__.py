"""Which nodes are alive, and who leads the groups.

The modules exchange *notes*: small lists that travel with the heartbeats between nodes.  A node ignores a note that it
does not know, so releases can be mixed.

peers.py       when each node was last heard
probes.py      alive, suspect or dead
lateness.py    when to check on a leader
rest.py        fewer heartbeats while all nodes are idle
succession.py  elections after a loss; campaigns.py says how many at once
balance.py     spreads the leaders
slow_leader.py hands over the groups of a node whose disk is slow
clocks.py      how far the peers' wall clocks are from this node's
timekeeper.py  keeps a wrong wall clock out of the log
"""

from raftplug._compat.aliases import forwarded

__getattr__ = forwarded(__name__)
